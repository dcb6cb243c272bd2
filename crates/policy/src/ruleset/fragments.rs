//! Drops fragments in which the rules and the receiver could see different transport headers.
//!
//! The receiver reassembles a packet before it reads the header, whereas the rules see only the
//! first fragment. The whole header must therefore be in that one (RFC 1858 and RFC 7112). The
//! length in the IP header decides this, because the rules can also read the frame's padding.

use weave_linux::ip_version::IpVersion::{self, V4, V6};
use weave_linux::nftables::packet::{TCP, UDP};
use weave_linux::nftables::{Field, KeyType, Rule, Verdict};

use super::chains::Chains;
use super::count;
use super::headers::{IPV6_FRAGMENT, IPV6_OPTIONS};
use super::packet::{Direction, IPV4_WITHOUT_OPTIONS, IPV6_FRAGMENT_HEADER_LEN, port_name};

/// The bytes of the transport layer that a first fragment must contain. Fragments are multiples of
/// 8 bytes long, so the 20 bytes of a TCP header take 24.
const UDP_LEN: u16 = 8;
const TCP_LEN: u16 = 24;
/// The minimum for all other protocols. It covers an ICMPv6 error up to the ports of a quoted
/// fragment.
const OTHER_LEN: u16 = 64;

/// Lengths of the IPv4 header without options and with the most (RFC 791).
const IPV4_MIN_HEADER_LEN: u16 = 20;
const IPV4_MAX_HEADER_LEN: u16 = 60;

/// Returns the rule that drops a malformed fragment, and lets all other packets continue.
pub(super) fn check(ip: IpVersion, direction: Direction) -> Rule {
    ip.fragment().jump(&chain(ip, direction))
}

pub(super) fn add_chains(chains: &mut Chains) {
    for direction in Direction::BOTH {
        let malformed = count::malformed_chain(direction);
        for ip in IpVersion::BOTH {
            let mut rules = Vec::new();
            for rule in forbidden(ip) {
                rules.push(rule.goto(&malformed));
            }
            for rule in well_formed(ip) {
                rules.push(rule.then(Verdict::Return));
            }
            rules.push(Rule::new().goto(&malformed));
            chains.add(chain(ip, direction), rules);
        }
    }
}

fn chain(ip: IpVersion, direction: Direction) -> String {
    port_name(ip, "fragment", direction.name())
}

/// Matches the fragments that are malformed whatever their length.
fn forbidden(ip: IpVersion) -> Vec<Rule> {
    let mut rules = Vec::new();

    // An offset of 8 bytes would overlap the flags of a TCP header (RFC 1858, section 3.2). The
    // field's unit is the lowest bit of the mask.
    let mask = ip.fragment_offset_mask();
    let one_unit = 1_u16 << u16::from_be_bytes(mask).trailing_zeros();
    let tcp = ip.packets().protocol(TCP);
    rules.push(tcp.bits_equal(&ip.fragment_field(), &mask, &one_unit.to_be_bytes()));

    // Other extension headers would put the transport header at an unknown offset.
    if ip == V6 {
        rules.push(ip.packets().differs(&ip.next_header(), [IPV6_FRAGMENT]));

        let after_fragment_header = Field::network(40, KeyType::Protocol);
        for extension in IPV6_OPTIONS.into_iter().chain([IPV6_FRAGMENT]) {
            rules.push(ip.packets().equals(&after_fragment_header, [extension]));
        }
    }
    rules
}

/// Matches the later fragments, and the first ones that are long enough.
fn well_formed(ip: IpVersion) -> Vec<Rule> {
    let mut rules = vec![ip.later_fragment()];
    let minimums = [
        (Rule::new().protocol(UDP), UDP_LEN),
        (Rule::new().protocol(TCP), TCP_LEN),
        (Rule::new(), OTHER_LEN),
    ];

    if ip == V4 {
        let total_length = Field::network(2, KeyType::Integer(2));
        let first_byte = Field::network(0, KeyType::Integer(1));
        for (protocol, minimum) in minimums {
            let plain = ip.packets().equals(&first_byte, [IPV4_WITHOUT_OPTIONS]);
            let minimum = IPV4_MIN_HEADER_LEN + minimum;
            rules.push(
                plain
                    .and(&protocol)
                    .at_least(&total_length, minimum.to_be_bytes()),
            );
        }
        let with_options = IPV4_MAX_HEADER_LEN + OTHER_LEN;
        rules.push(
            ip.packets()
                .at_least(&total_length, with_options.to_be_bytes()),
        );
        return rules;
    }

    // An atomic fragment (RFC 6946) has neither an offset nor the M flag, and is a whole packet.
    rules.push(
        ip.packets()
            .bits_equal(&ip.fragment_field(), &[0xff, 0xf9], &[0, 0]),
    );

    let payload_length = Field::network(4, KeyType::Integer(2));
    for (protocol, minimum) in minimums {
        let minimum = IPV6_FRAGMENT_HEADER_LEN + minimum;
        rules.push(
            ip.packets()
                .and(&protocol)
                .at_least(&payload_length, minimum.to_be_bytes()),
        );
    }
    rules
}
