//! Value types shared by all layers. They are validated when parsed.

use std::borrow::Borrow;
use std::borrow::Cow;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use sha2::{Digest, Sha256};
use thiserror::Error;
use unicode_normalization::UnicodeNormalization;

/// Default time that a peer must be unreachable before its IP ranges are reclaimed. One day exceeds
/// the usual downtime for repairing a host.
pub const TAKEOVER_AFTER: Duration = Duration::from_secs(24 * 3600);

/// Placeholder container name for addresses that `weave expose` assigns to the host. It cannot
/// collide with a real name, because container names contain no colons.
pub const HOST: &str = "weave:expose";

/// Maximum number of characters of a rejected input that its error repeats.
const MAX_REPEATED_CHARS: usize = 300;

/// An error from parsing a value.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
#[error("expected {expected}, got {got:?}")]
pub struct ParseError {
    /// A description of the expected format.
    pub expected: Cow<'static, str>,
    /// The rejected input, or its start.
    pub got: String,
}

impl ParseError {
    /// Creates an error from the expected format and the rejected input.
    pub fn new(expected: impl Into<Cow<'static, str>>, got: impl Into<String>) -> Self {
        let mut got = crate::text::hide_key(&got.into()).to_owned();
        if let Some((end, _)) = got.char_indices().nth(MAX_REPEATED_CHARS) {
            got = format!("{}...", &got[..end]);
        }
        let expected = expected.into();
        Self { expected, got }
    }
}

/// Parses the value of a Boolean label or driver option.
///
/// # Errors
/// Fails unless `text` is `true`, `1`, `yes` or `on`, or their opposite, in any case.
pub fn parse_bool(text: &str) -> Result<bool, ParseError> {
    match crate::text::unquote(text).to_ascii_lowercase().as_str() {
        "true" | "1" | "yes" | "on" => Ok(true),
        "false" | "0" | "no" | "off" => Ok(false),
        _ => Err(ParseError::new("true or false", text)),
    }
}

/// Implements `Serialize` and `Deserialize` in terms of `Display` and `FromStr`.
#[macro_export]
macro_rules! as_text {
    ($($name:ty),+) => {$(
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let text = <String as serde::Deserialize>::deserialize(deserializer)?;
                text.parse().map_err(serde::de::Error::custom)
            }
        }
    )+};
}

pub use as_text;

/// Serialises an identifier as text in human-readable formats, and as bytes in binary formats.
macro_rules! text_or_bytes {
    ($name:ident) => {
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                if serializer.is_human_readable() {
                    return serializer.collect_str(self);
                }
                self.0.serialize(serializer)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                if deserializer.is_human_readable() {
                    let text = String::deserialize(deserializer)?;
                    return text.parse().map_err(de::Error::custom);
                }
                Deserialize::deserialize(deserializer).map(Self)
            }
        }
    };
}

/// A peer's identity: the first 16 bytes of the SHA-256 hash of its public key.
///
/// Only the holder of the corresponding private key can authenticate with this ID.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerId([u8; 16]);

impl PeerId {
    /// Derives the ID from an X25519 public key.
    pub fn of_public_key(key: &[u8; 32]) -> Self {
        let digest = Sha256::digest(key);
        let mut id = [0; 16];
        id.copy_from_slice(&digest[..16]);
        Self(id)
    }

    /// Creates an ID from its wire representation.
    pub const fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(bytes)
    }

    /// Returns the wire representation.
    pub const fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }

    /// Returns the first 10 hexadecimal digits, for display.
    pub fn short(&self) -> String {
        self.to_string()[..10].to_owned()
    }

    /// Returns a display name such as `host1 (3f70e96fa3)`, or only the short ID if `nickname` is
    /// empty.
    pub fn called(&self, nickname: &str) -> String {
        match nickname {
            "" => self.short(),
            _ => format!("{nickname} ({})", self.short()),
        }
    }
}

impl fmt::Display for PeerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for PeerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.short())
    }
}

impl FromStr for PeerId {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let error = || ParseError::new("a host ID of 32 hexadecimal digits", text);
        if text.len() != 32 || !text.is_ascii() {
            return Err(error());
        }

        let mut id = [0; 16];
        for (byte, digits) in id.iter_mut().zip(text.as_bytes().chunks(2)) {
            let digits = std::str::from_utf8(digits).map_err(|_| error())?;
            *byte = u8::from_str_radix(digits, 16).map_err(|_| error())?;
        }
        Ok(Self(id))
    }
}

text_or_bytes!(PeerId);

/// A VXLAN network identifier: 24 bits, never zero (RFC 7348, section 5).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "u32", try_from = "u32")]
pub struct Vni(u32);

impl Vni {
    /// The largest value that fits in 24 bits.
    pub const MAX: u32 = (1 << 24) - 1;

    /// The VNI with the value [`Self::MAX`].
    pub const LAST: Self = Self(Self::MAX);

    /// Returns the numeric value.
    pub const fn get(self) -> u32 {
        self.0
    }
}

impl fmt::Display for Vni {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl TryFrom<u32> for Vni {
    type Error = ParseError;

    fn try_from(number: u32) -> Result<Self, Self::Error> {
        match number {
            1..=Self::MAX => Ok(Self(number)),
            _ => Err(ParseError::new(
                "a VNI from 1 to 16777215",
                number.to_string(),
            )),
        }
    }
}

impl From<Vni> for u32 {
    fn from(vni: Vni) -> Self {
        vni.0
    }
}

impl FromStr for Vni {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse::<u32>()
            .map_err(|_| ParseError::new("a VNI from 1 to 16777215", text))?
            .try_into()
    }
}

/// An Ethernet MAC address.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Mac([u8; 6]);

impl Mac {
    /// Creates an address from its octets.
    pub const fn new(bytes: [u8; 6]) -> Self {
        Self(bytes)
    }

    /// Returns the octets in transmission order.
    pub const fn octets(&self) -> [u8; 6] {
        self.0
    }

    /// Returns whether the address can be assigned to an interface: it is neither multicast nor all
    /// zeros.
    pub fn is_unicast(&self) -> bool {
        self.0[0] & 1 == 0 && self.0 != [0; 6]
    }

    /// Returns the link-local IPv6 address that Linux derives from this one (RFC 4291, appendix A).
    pub fn link_local(&self) -> Ipv6Addr {
        let [a, b, c, d, e, f] = self.0;
        let interface = u64::from_be_bytes([a ^ 2, b, c, 0xff, 0xfe, d, e, f]);
        Ipv6Addr::from_bits((0xfe80 << 112) | u128::from(interface))
    }

    /// Derives the MAC address for `weave attach` and `weave expose` from an IP address.
    ///
    /// The mapping is deterministic, so ARP caches stay valid when the IP address is reused, even
    /// on another host. Docker's endpoints get a MAC address derived from the endpoint ID instead.
    pub fn of_ip(ip: IpAddr) -> Self {
        match ip {
            IpAddr::V4(ip) => Self::of_ipv4(ip),
            IpAddr::V6(ip) => {
                let digest = Sha256::digest(ip.octets());
                Self([0x06, digest[0], digest[1], digest[2], digest[3], digest[4]])
            }
        }
    }

    fn of_ipv4(ip: Ipv4Addr) -> Self {
        let [a, b, c, d] = ip.octets();
        Self([0x02, 0x77, a, b, c, d])
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

impl fmt::Debug for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for Mac {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let error = || ParseError::new("an Ethernet address like 02:77:0a:00:00:01", text);

        let mut bytes = [0; 6];
        let mut parts = text.split([':', '-']);
        for byte in &mut bytes {
            let part = parts.next().ok_or_else(error)?;
            if part.is_empty() || part.len() > 2 {
                return Err(error());
            }
            *byte = u8::from_str_radix(part, 16).map_err(|_| error())?;
        }

        match parts.next() {
            None => Ok(Self(bytes)),
            Some(_) => Err(error()),
        }
    }
}

text_or_bytes!(Mac);

/// Maximum accepted length of a Docker ID. Docker generates 25 (swarm) or 64 characters.
const MAX_DOCKER_ID: usize = 128;

macro_rules! docker_id {
    ($(#[$doc:meta])* $name:ident, $expected:literal) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(Arc<str>);

        impl $name {
            /// Returns the full ID.
            pub fn as_str(&self) -> &str {
                &self.0
            }

            /// Returns the first 12 characters, as shown by `docker ps`.
            pub fn short(&self) -> &str {
                &self.0[..self.0.len().min(12)]
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl FromStr for $name {
            type Err = ParseError;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                let valid = |c: u8| c.is_ascii_alphanumeric() || matches!(c, b'_' | b'.' | b'-');
                if text.is_empty() || text.len() > MAX_DOCKER_ID || !text.bytes().all(valid) {
                    return Err(ParseError::new($expected, text));
                }
                Ok(Self(text.into()))
            }
        }

        impl Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }

        as_text!($name);
    };
}

docker_id!(
    /// A Docker network ID: 64 hexadecimal digits, or 25 letters and digits in a swarm.
    NetworkId,
    "a network id of letters and digits"
);
docker_id!(
    /// A Docker endpoint ID, which identifies one container's attachment to one network.
    EndpointId,
    "an endpoint id of letters and digits"
);

/// The mesh-wide name of a layer 2 segment. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SegmentId(Arc<str>);

impl SegmentId {
    /// Returns the segment of a swarm-scope network.
    pub fn of_swarm_network(id: &NetworkId) -> Self {
        Self(format!("swarm:{id}").into())
    }

    /// Returns the segment of local-scope networks that set `works.weave.network` to `name`.
    pub fn of_name(name: &str) -> Self {
        Self(format!("name:{name}").into())
    }

    /// Returns the segment that these subnets select alone, as they do for `weave attach`.
    pub fn of_subnets(subnets: impl IntoIterator<Item = ipnet::IpNet>) -> Self {
        let mut subnets: Vec<_> = subnets.into_iter().map(|s| s.trunc().to_string()).collect();
        subnets.sort();
        Self(format!("subnet:{}", subnets.join("+")).into())
    }

    /// Returns the segment of local-scope networks that have these subnets, and this name in Docker.
    pub fn of_network(name: &str, subnets: impl IntoIterator<Item = ipnet::IpNet>) -> Self {
        // Docker allows any text as a name, whereas a segment appears in records and commands.
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
        let of_subnets = Self::of_subnets(subnets);
        if name.len() <= 128 && name.chars().all(is_plain) {
            return Self(format!("{of_subnets}@{name}").into());
        }

        let digest = Sha256::digest(name);
        let hex = String::from_iter(digest[..16].iter().map(|byte| format!("{byte:02x}")));
        Self(format!("{of_subnets}@+{hex}").into())
    }

    /// Returns whether this is the segment [of a network](Self::of_network) with these subnets.
    pub fn is_of_network_with(&self, subnets: impl IntoIterator<Item = ipnet::IpNet>) -> bool {
        let rest = self.0.strip_prefix(Self::of_subnets(subnets).as_str());
        rest.is_some_and(|rest| rest.starts_with('@'))
    }

    /// Returns the segment of a local-scope network that is confined to its host.
    pub fn of_host_network(id: &NetworkId) -> Self {
        Self(format!("host:{id}").into())
    }

    /// Parses a segment name received from a peer. Fails if its prefix is unknown.
    pub fn parse(text: &str) -> Result<Self, ParseError> {
        let known = ["swarm:", "name:", "subnet:", "host:"];
        if !known.iter().any(|kind| text.starts_with(kind)) {
            return Err(ParseError::new(
                "a segment name that begins with swarm:, name:, subnet: or host:",
                text,
            ));
        }
        Ok(Self(text.into()))
    }

    /// Returns whether the segment belongs to a swarm-scope network.
    pub fn is_swarm(&self) -> bool {
        self.0.starts_with("swarm:")
    }

    /// Returns the swarm-scope network to which the segment belongs, if any.
    pub fn swarm_network(&self) -> Option<NetworkId> {
        self.0.strip_prefix("swarm:")?.parse().ok()
    }

    /// Returns whether the user has named the segment.
    pub fn is_named(&self) -> bool {
        self.0.starts_with("name:")
    }

    /// Returns whether the segment is confined to one host.
    pub fn is_host_only(&self) -> bool {
        self.0.starts_with("host:")
    }

    /// Returns the name as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns a 32-bit hash of the name, from which the segment's device names and VNI are
    /// derived.
    pub fn tag(&self) -> u32 {
        let digest = Sha256::digest(self.0.as_bytes());
        u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]])
    }
}

impl Borrow<str> for SegmentId {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for SegmentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The character with which some editors begin a text file.
const BYTE_ORDER_MARK: char = '\u{feff}';

/// A password or key. Redacted in `Debug` output and zeroed on drop.
#[derive(
    Clone, PartialEq, Eq, zeroize::Zeroize, zeroize::ZeroizeOnDrop, Serialize, Deserialize,
)]
pub struct Secret(String);

impl Secret {
    /// Wraps a string as a secret.
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// Returns the secret in plaintext.
    pub fn reveal(&self) -> &str {
        &self.0
    }

    /// Returns the password as its author sees it: without a byte order mark or surrounding
    /// whitespace, and in Unicode normalisation form C (RFC 8265, section 4.2.2).
    #[must_use]
    pub fn normalised(&self) -> Self {
        let is_padding = |c: char| c.is_whitespace() || c == BYTE_ORDER_MARK;
        Self(self.0.trim_matches(is_padding).nfc().collect())
    }
}

impl From<&str> for Secret {
    fn from(text: &str) -> Self {
        Self::new(text)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// Maximum length of a DNS name in text form, without the trailing dot (RFC 1035, section 2.3.4).
const MAX_DNS_NAME: usize = 253;

/// Maximum length of a DNS label.
const MAX_DNS_LABEL: usize = 63;

/// A DNS name in lower case, without the trailing dot. Labels consist of letters, digits, `-` and
/// `_`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DnsName(Box<str>);

impl DnsName {
    /// Returns the name as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns whether this name is `domain` or a subdomain of it.
    pub fn is_within(&self, domain: &Self) -> bool {
        let above = self.0.strip_suffix(&*domain.0);
        above.is_some_and(|above| above.is_empty() || above.ends_with('.'))
    }

    /// Appends `domain` to this name. Returns `None` if the result is too long.
    pub fn below(&self, domain: &Self) -> Option<Self> {
        format!("{self}.{domain}").parse().ok()
    }

    /// Returns the labels from left to right.
    pub fn labels(&self) -> impl DoubleEndedIterator<Item = &str> {
        self.0.split('.')
    }
}

impl fmt::Display for DnsName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for DnsName {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let name = text.strip_suffix('.').unwrap_or(text);
        if name.len() > MAX_DNS_NAME || !name.split('.').all(is_dns_label) {
            return Err(ParseError::new(
                "a DNS name such as `foo.weave.local`, with labels of letters, digits, `-` and `_`",
                text,
            ));
        }
        Ok(Self(name.to_ascii_lowercase().into()))
    }
}

as_text!(DnsName);

fn is_dns_label(label: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    (1..=MAX_DNS_LABEL).contains(&label.len()) && label.chars().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn peer_ids_are_bound_to_their_keys() {
        let one = PeerId::of_public_key(&[1; 32]);
        assert_ne!(one, PeerId::of_public_key(&[2; 32]));
        assert_eq!(one.to_string().parse(), Ok(one));
    }

    #[test]
    fn a_vni_has_24_bits_and_is_never_zero() {
        assert!(Vni::try_from(0).is_err());
        assert!(Vni::try_from(Vni::MAX + 1).is_err());
        assert_eq!("4097".parse::<Vni>().unwrap().get(), 4097);
    }

    #[test]
    fn docker_ids_with_slashes_are_refused() {
        assert!("../etc".parse::<NetworkId>().is_err());
        assert!("".parse::<EndpointId>().is_err());
        assert!("ob5a0kd8tmw1ml0rdmzvnxt7l".parse::<NetworkId>().is_ok());
    }

    #[test]
    fn a_segment_of_subnets_ignores_order_and_host_bits() {
        let one = SegmentId::of_subnets(["10.1.0.1/16", "fd00::1/64"].map(|s| s.parse().unwrap()));
        let two = SegmentId::of_subnets(["fd00::/64", "10.1.0.0/16"].map(|s| s.parse().unwrap()));
        assert_eq!(one, two);
    }

    #[test]
    fn secrets_are_redacted() {
        assert_eq!(format!("{:?}", Secret::new("hunter2")), "***");
    }

    proptest! {
        #[test]
        fn macs_round_trip_through_text(bytes: [u8; 6]) {
            let mac = Mac::new(bytes);
            prop_assert_eq!(mac.to_string().parse(), Ok(mac));
        }

        #[test]
        fn peer_ids_and_macs_round_trip_through_json_and_postcard(id: [u8; 16], mac: [u8; 6]) {
            let both = (PeerId::from_bytes(id), Mac::new(mac));
            let document = serde_json::to_string(&both).unwrap();
            prop_assert_eq!(serde_json::from_str::<(PeerId, Mac)>(&document).unwrap(), both);
            let wire = postcard::to_allocvec(&both).unwrap();
            prop_assert_eq!(wire.len(), 22);
            prop_assert_eq!(postcard::from_bytes::<(PeerId, Mac)>(&wire).unwrap(), both);
        }

        #[test]
        fn macs_made_from_addresses_are_unicast(ip: IpAddr) {
            prop_assert!(Mac::of_ip(ip).is_unicast());
        }

        #[test]
        fn parsers_do_not_panic(text in ".*") {
            let _ = text.parse::<PeerId>();
            let _ = text.parse::<Mac>();
            let _ = text.parse::<Vni>();
            let _ = text.parse::<NetworkId>();
        }
    }

    #[test]
    fn dns_names_are_lower_case_and_know_their_domain() {
        let name = |text: &str| text.parse::<DnsName>();
        let domain = name("Weave.Local.").unwrap();
        assert_eq!(domain.as_str(), "weave.local");
        assert_eq!(
            name("a_b.sub").unwrap().below(&domain).unwrap().to_string(),
            "a_b.sub.weave.local"
        );
        for (text, inside) in [
            ("weave.local", true),
            ("FOO.weave.LOCAL", true),
            ("fooweave.local", false),
            ("local", false),
        ] {
            assert_eq!(name(text).unwrap().is_within(&domain), inside, "{text}");
        }
        let long = "x".repeat(64);
        for text in ["", ".", "a..b", ".a", "a b", "a/b", "\u{e4}", &long] {
            assert!(name(text).is_err(), "{text:?}");
        }
    }
}
