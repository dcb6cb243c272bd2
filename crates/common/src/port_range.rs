//! Ranges of TCP or UDP ports.

use std::fmt;
use std::str::FromStr;

use super::types::{ParseError, as_text};

/// Maximum number of entries in the label `works.weave.publish`. Each takes addresses on the uplink,
/// and has its own rules.
pub const MAX_PUBLISHED_ENTRIES: usize = 100;

/// Maximum number of ports in that label. A host needs at least two sockets for each open port.
pub const MAX_PUBLISHED_PORTS: usize = 1024;

/// One or more consecutive ports. The text form is `FIRST[-LAST][/tcp|udp]`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortRange {
    /// The first port, which is not zero.
    pub first: u16,
    /// The last port, which is not below the first.
    pub last: u16,
    /// Whether these are UDP ports, rather than TCP ports.
    pub is_udp: bool,
}

impl PortRange {
    /// Returns whether each of these ports is in one of the `ranges`.
    pub fn is_within(self, ranges: &[Self]) -> bool {
        (self.first..=self.last).all(|port| {
            let mut own = ranges.iter().filter(|range| range.is_udp == self.is_udp);
            own.any(|range| (range.first..=range.last).contains(&port))
        })
    }

    /// Returns the parts of this range that are in none of the `ranges`.
    pub fn without(self, ranges: &[Self]) -> Vec<Self> {
        let mut parts: Vec<Self> = Vec::new();
        for port in self.first..=self.last {
            let single = Self {
                first: port,
                last: port,
                ..self
            };
            if single.is_within(ranges) {
                continue;
            }

            match parts.last_mut() {
                Some(part) if part.last + 1 == port => part.last = port,
                _ => parts.push(single),
            }
        }
        parts
    }
}

/// Parses `FIRST[-LAST]`.
pub fn parse_numbers(text: &str) -> Option<(u16, u16)> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last) = (first.trim().parse().ok()?, last.trim().parse().ok()?);
    (first != 0 && first <= last).then_some((first, last))
}

/// Removes the optional `/tcp` or `/udp`, in any case, from the end of `text`, and returns whether it
/// was `/udp`.
pub fn split_protocol(text: &str) -> (&str, bool) {
    match text.rsplit_once('/') {
        Some((rest, protocol)) if protocol.eq_ignore_ascii_case("udp") => (rest, true),
        Some((rest, protocol)) if protocol.eq_ignore_ascii_case("tcp") => (rest, false),
        _ => (text, false),
    }
}

impl FromStr for PortRange {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let (numbers, is_udp) = split_protocol(text);
        let (first, last) = parse_numbers(numbers)
            .ok_or_else(|| ParseError::new("a port like 80, 53/udp or 8000-8099", text))?;
        Ok(Self {
            first,
            last,
            is_udp,
        })
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.first)?;
        if self.last != self.first {
            write!(f, "-{}", self.last)?;
        }
        f.write_str(if self.is_udp { "/udp" } else { "" })
    }
}

as_text!(PortRange);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_may_span_several_others_of_its_protocol() {
        let listed = ["80-85", "86/tcp", "87/udp"].map(|text| text.parse().unwrap());
        for (text, expected) in [("81-86", true), ("86-87", false), ("87/udp", true)] {
            let range: PortRange = text.parse().unwrap();
            assert_eq!(range.to_string(), text);
            assert_eq!(range.is_within(&listed), expected, "{text}");
        }
    }
}
