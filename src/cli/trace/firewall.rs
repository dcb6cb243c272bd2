//! Finds the administrator's rules that have dropped forwarded packets on this host.
//!
//! No probe shows whether such a rule affects a client outside, and it may well be deliberate. The
//! trace therefore only quotes it.

use std::process::{Command, Stdio};

use weave_gateway::iptables;
use weave_linux::ip_version::IpVersion;

/// The chain that Docker leaves to the administrator.
const CHAIN: &str = "DOCKER-USER";

/// The most rules that are quoted. A block list can have thousands.
const MAX_RULES: usize = 3;

/// Describes the rules that have dropped the most packets. Returns nothing if the host lacks the
/// chain or the program, as with Docker's nftables backend.
pub(super) fn dropping_rules(version: IpVersion) -> Vec<String> {
    for program in iptables::programs(&[version]) {
        let output = Command::new(program)
            .args(["-w", iptables::LOCK_TIMEOUT, "-v", "-S", CHAIN])
            .stdin(Stdio::null())
            .output();
        let Ok(output) = output else {
            continue;
        };

        let rules = describe(&String::from_utf8_lossy(&output.stdout));
        if !rules.is_empty() {
            return rules;
        }
    }
    Vec::new()
}

/// Interprets the output of `iptables -v -S`, in which each rule has `-c PACKETS BYTES`.
fn describe(listing: &str) -> Vec<String> {
    let mut rules = Vec::new();
    for line in listing.lines() {
        let mut words: Vec<_> = line.split_whitespace().collect();
        let drops = |pair: &[&str]| matches!(pair, ["-j", "DROP" | "REJECT"]);
        let counters = words.windows(3).rposition(|words| words[0] == "-c");

        if words.windows(2).any(drops)
            && let Some(at) = counters
            && let Ok(packets @ 1..) = words[at + 1].parse::<u64>()
        {
            words.drain(at..at + 3);
            rules.push((packets, words.join(" ")));
        }
    }

    rules.sort_by(|a, b| b.cmp(a));
    let rules = rules.into_iter().take(MAX_RULES);
    rules
        .map(|(packets, rule)| format!("this host's rule `{rule}` has dropped packets ({packets})"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rules_that_have_dropped_something_are_quoted() {
        let listing = "-N DOCKER-USER\n\
                       -A DOCKER-USER -s 192.0.2.1/32 -c 0 0 -j DROP\n\
                       -A DOCKER-USER -s 192.0.2.2/32 -j REJECT --reject-with tcp-reset -c 2 120\n\
                       -A DOCKER-USER -i eth0 -c 57 3420 -j DROP\n\
                       -A DOCKER-USER -c 900 54000 -j RETURN\n";
        assert_eq!(
            describe(listing),
            [
                "this host's rule `-A DOCKER-USER -i eth0 -j DROP` has dropped packets (57)",
                "this host's rule `-A DOCKER-USER -s 192.0.2.2/32 -j REJECT --reject-with \
                 tcp-reset` has dropped packets (2)",
            ]
        );
    }
}
