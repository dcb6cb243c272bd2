//! Building blocks for the anti-spoofing rules on bridges.
//!
//! Network policy, the gateways and the shield on `docker_gwbridge` each decide which port may use
//! which address. This module says where a frame claims an address, so that all three check the
//! same places.

use std::net::IpAddr;

use weave_linux::ip_version::IpVersion::{self, V4, V6};
use weave_linux::nftables::{Element, Field, KeyType, Rule, octets};

/// The target of a neighbour solicitation or advertisement (RFC 4861, sections 4.3 and 4.4).
pub const NEIGHBOUR_TARGET: Field = Field::transport(8, KeyType::Ipv6);

/// A kind of frame, and the field in which it names the address of its sender.
#[derive(Debug)]
pub struct Claim {
    /// A rule that matches this kind of frame.
    pub frames: Rule,
    /// The field that holds the claimed address.
    pub address: Field,
    /// The IP version of that address.
    pub version: IpVersion,
}

/// Returns the claims in the headers of IP packets and in ARP.
pub fn claims() -> [Claim; 3] {
    let claim = |frames, address, version| Claim {
        frames,
        address,
        version,
    };
    [
        claim(V4.packets(), V4.source(), V4),
        claim(Rule::arp(), Field::ARP_SENDER_ADDRESS, V4),
        claim(V6.packets(), V6.source(), V6),
    ]
}

/// Returns the rules that copy a frame up to its last address. That of neighbour discovery is at
/// `target`.
///
/// A frame can refer to memory that its sender still writes to, so these must precede the checks.
pub fn copy_addresses(target: &Field) -> [Rule; 4] {
    [
        V4.packets().store_back(&V4.destination()),
        Rule::arp().store_back(&Field::ARP_TARGET_ADDRESS),
        V6.packets().store_back(&V6.destination()),
        V6.icmp().store_back(target),
    ]
}

/// Returns the name of the set that pairs each port with its addresses.
pub fn owners_set(version: IpVersion) -> &'static str {
    match version {
        V4 => "owners4",
        V6 => "owners6",
    }
}

/// Returns the type of that set's keys.
pub fn owner_type(version: IpVersion) -> KeyType {
    KeyType::concat([KeyType::Interface, version.key_type()])
}

/// Returns the element of that set which lets `port` use `address`.
pub fn owner(port: &str, address: IpAddr) -> Element {
    let mut element = Element::interface(port);
    element.key.extend(octets(address));
    element
}
