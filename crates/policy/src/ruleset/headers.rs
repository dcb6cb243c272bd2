//! Ensures that a sender cannot change a packet's headers after the rules have read them.
//!
//! A frame can refer to memory that its sender can still write to. The kernel copies the start of a
//! frame before a rule changes it, so these rules store a byte of the frame back into it.
//! Everything up to that byte is then private.
//!
//! The kernel locates the transport header before any rule runs, so at the sender's port its offset
//! is only known to be at least that of a plain packet. That suffices for copying. The next hook
//! locates it again, in the copy.

use weave_linux::ip_version::IpVersion::{self, V4, V6};
use weave_linux::nftables::{Field, KeyType, Rule, Verdict};

use super::chains::Chains;
use super::count;
use super::packet::{Direction, IPV4_WITHOUT_OPTIONS};

/// The chains that copy the headers of any IP packet, and that check what follows an IPv6 header.
const COPY: &str = "copy-headers";
const EXTENSIONS: &str = "extensions";

/// The most bytes that the rules read: an IPv6 header (40), an extension header (64), and an ICMP
/// error up to the quoted ports (64).
const MAX_READ_LEN: u32 = 168;

/// The "Hdr Ext Len" of an extension header of 64 bytes (RFC 8200, section 4.3).
const MAX_EXTENSION_LEN: u8 = 7;

/// The IPv6 extension headers of variable length that both the rules and the receiver skip.
pub(super) const IPV6_OPTIONS: [u8; 3] = [
    libc::IPPROTO_HOPOPTS as u8,
    libc::IPPROTO_ROUTING as u8,
    libc::IPPROTO_DSTOPTS as u8,
];
pub(super) const IPV6_FRAGMENT: u8 = libc::IPPROTO_FRAGMENT as u8;

/// The last bytes of an IPv6 fragment header, and of the TCP flags in IPv6.
const END_OF_FRAGMENT_HEADER: Field = Field::network(47, KeyType::Integer(1));
const END_OF_IPV6_FLAGS: Field = Field::network(53, KeyType::Integer(1));

/// Returns the rule that drops frames with two VLAN tags, and lets all others continue.
pub(super) fn check_tags(direction: Direction) -> Rule {
    // Bit 15 is set in the EtherTypes of both tags, but not in those of IPv4 and ARP.
    let ether_type = Field::link(12, KeyType::Integer(2));
    Rule::new()
        .any_bit(&ether_type, &[0x80, 0])
        .jump(&tags_chain(direction))
}

/// Copies a packet up to where its TCP flags would be if it has no options. Does not match if that
/// fails. This is much cheaper than [`copy`], because a packet of the kernel's own needs no copy.
pub(super) fn copy_plain(ip: IpVersion) -> Rule {
    if ip == V4 {
        return ip.packets().store_back(&Field::TCP_FLAGS);
    }
    // The packet must be long enough for `prepare_plain` to have had an effect.
    ip.packets()
        .has(&END_OF_IPV6_FLAGS)
        .store_back(&Field::TCP_FLAGS)
}

/// Returns the rule that must precede [`copy_plain`] for IPv6.
///
/// Older kernels put the transport header of what looks like a later fragment at offset 0. Newer
/// ones do not, and refuse this store.
pub(super) fn prepare_plain() -> Rule {
    V6.packets().store_back(&END_OF_IPV6_FLAGS)
}

/// Matches the packets without options, extension headers or fragmentation that are not ICMP. It
/// reads nothing but the IP header.
pub(super) fn is_plain(ip: IpVersion) -> Vec<Rule> {
    if ip == V6 {
        let protocols = [libc::IPPROTO_TCP, libc::IPPROTO_UDP];
        return Vec::from(
            protocols.map(|number| Rule::new().equals(&ip.next_header(), [number as u8])),
        );
    }

    let plain = Rule::new()
        .equals(
            &Field::network(0, KeyType::Integer(1)),
            [IPV4_WITHOUT_OPTIONS],
        )
        .bits_equal(&ip.fragment_field(), &[0x3f, 0xff], &[0, 0])
        .differs(&ip.next_header(), [ip.icmp_protocol()]);
    vec![plain]
}

/// Returns the rules that copy the headers of any frame, and drop it if that is not possible.
pub(super) fn copy() -> Vec<Rule> {
    let mut rules = vec![Rule::arp().jump(&format!("{COPY}-arp"))];
    for ip in IpVersion::BOTH {
        rules.push(ip.packets().jump(COPY));
    }
    for header in IPV6_OPTIONS {
        rules.push(
            V6.packets()
                .equals(&V6.next_header(), [header])
                .jump(EXTENSIONS),
        );
    }
    rules
}

pub(super) fn add_chains(chains: &mut Chains) {
    for direction in Direction::BOTH {
        let mut rules = Vec::new();
        for rule in Rule::tagged_twice() {
            rules.push(rule.goto(&count::malformed_chain(direction)));
        }
        chains.add(tags_chain(direction), rules);
    }

    let malformed = count::malformed_chain(Direction::Sent);
    let rules = vec![
        Rule::new()
            .store_back(&Field::ARP_TARGET_ADDRESS)
            .then(Verdict::Return),
        Rule::new().goto(&malformed),
    ];
    chains.add(format!("{COPY}-arp"), rules);
    chains.add(COPY.to_owned(), copy_ip(&malformed));
    chains.add(EXTENSIONS.to_owned(), limit_extensions(&malformed));
}

fn copy_ip(malformed: &str) -> Vec<Rule> {
    // A store fails behind the end of the frame, so the first that succeeds has copied enough or
    // everything.
    let mut rules = Vec::new();
    for offset in (0..MAX_READ_LEN).rev() {
        let byte = Field::transport(offset, KeyType::Integer(1));
        rules.push(Rule::new().store_back(&byte).then(Verdict::Return));
    }

    // Newer kernels refuse all of these stores for a later fragment, of which the rules read no
    // more than the IP header. The newest also refuse to store into a fragment header, which then
    // stays shared.
    rules.push(V6.packets().store_back(&END_OF_FRAGMENT_HEADER));
    for ip in IpVersion::BOTH {
        let copied = ip.packets().store_back(&ip.destination());
        rules.push(copied.and(&ip.later_fragment()).then(Verdict::Return));
    }
    rules.push(Rule::new().goto(malformed));
    rules
}

/// Returns the rules that keep the transport header within the bytes that have been copied.
fn limit_extensions(malformed: &str) -> Vec<Rule> {
    let next_header = Field::network(40, KeyType::Protocol);
    let length = Field::network(41, KeyType::Integer(1));

    let mut rules = vec![
        Rule::new()
            .at_least(&length, [MAX_EXTENSION_LEN + 1])
            .goto(malformed),
    ];
    for header in IPV6_OPTIONS.into_iter().chain([IPV6_FRAGMENT]) {
        rules.push(Rule::new().equals(&next_header, [header]).goto(malformed));
    }
    rules
}

fn tags_chain(direction: Direction) -> String {
    format!("tagged-{}", direction.name())
}
