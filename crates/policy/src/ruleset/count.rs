//! Counts flows and violations. No verdict depends on these sets, because they can fill up and the
//! daemon deletes from them.

use weave_datapath::GATEWAY_MAC;
use weave_linux::ip_version::IpVersion::{self, V4};
use weave_linux::nftables::packet::{ACK, SYN, TCP, UDP};
use weave_linux::nftables::{Batch, Field, KeyType, Rule, Verdict};

use super::chains::Chains;
use super::packet::{Direction, FIRST_EPHEMERAL_PORT, IcmpTypes, View};
use crate::counters::{CounterSet, FlowSet, Reason, TOTALS};

/// The frames that a chain counts.
#[derive(Debug, Clone, Copy)]
struct Frames {
    direction: Direction,
    /// Whether the frames are from or to the network's gateway.
    via_gateway: bool,
}

pub(super) fn add_sets(batch: &mut Batch) {
    batch.add_counter_set(TOTALS, KeyType::concat([KeyType::Interface, KeyType::Mark]));

    for ip in IpVersion::BOTH {
        for set in FlowSet::ALL {
            let flow = Frames::direct(Direction::Sent).key(ip, set, Field::SOURCE_PORT);
            batch.add_counter_set(&set.name(ip.number()), Field::key_type(&flow));
        }

        let spoofed = KeyType::concat([KeyType::Interface, ip.key_type()]);
        batch.add_counter_set(&CounterSet::Spoofed(ip.number()).name(), spoofed);
    }
}

pub(super) fn add_chains(chains: &mut Chains) {
    for direction in Direction::BOTH {
        add_split_chain(chains, &allowed_chain(direction), direction, count_allowed);

        let rules = vec![
            total(direction, Reason::Malformed),
            Rule::new().then(Verdict::Drop),
        ];
        chains.add(malformed_chain(direction), rules);
    }

    for set in [FlowSet::Denied, FlowSet::Audited] {
        add_split_chain(chains, set.chain(), Direction::Received, |_, _, frames| {
            count_violations(frames, set)
        });
    }
}

/// Returns the chain that counts the packets of allowed flows.
pub(super) fn allowed_chain(direction: Direction) -> String {
    format!("count-{}", direction.name())
}

/// Returns the chain that counts and drops a frame whose headers the rules cannot rely on.
pub(super) fn malformed_chain(direction: Direction) -> String {
    format!("malformed-{}", direction.name())
}

/// Returns the rule that counts a violation at the container's port.
pub(super) fn total(direction: Direction, reason: Reason) -> Rule {
    Rule::new().count(&[direction.port(), Field::number(reason as u32)], TOTALS)
}

/// Adds the chain `name`, and a second one to which it passes the gateway's frames. `rules` is
/// called for each, with its name.
fn add_split_chain(
    chains: &mut Chains,
    name: &str,
    direction: Direction,
    rules: impl Fn(&mut Chains, &str, Frames) -> Vec<Rule>,
) {
    let frames = Frames {
        direction,
        via_gateway: true,
    };
    let via_gateway = format!("{name}-via-gateway");
    let gateway_rules = rules(chains, &via_gateway, frames);
    let via_gateway = chains.add(via_gateway, gateway_rules);

    let peer_mac = View::of(V4, direction).peer_mac;
    let is_gateway = Rule::new().equals(&peer_mac, GATEWAY_MAC.octets());
    let mut direct_rules = skip_later_fragments();
    direct_rules.push(is_gateway.goto(&via_gateway));
    direct_rules.extend(rules(chains, name, Frames::direct(direction)));
    chains.add(name.to_owned(), direct_rules);
}

fn count_violations(frames: Frames, set: FlowSet) -> Vec<Rule> {
    let mut rules = Vec::new();
    for ip in IpVersion::BOTH {
        let flow = frames.key(ip, set, Field::DESTINATION_PORT);
        for protocol in [TCP, UDP] {
            let rule = ip.packets().protocol(protocol);
            rules.push(rule.count(&flow, &set.name(ip.number())));
        }
        rules.extend(count_portless(ip, frames, set));
    }
    rules
}

fn count_allowed(chains: &mut Chains, name: &str, frames: Frames) -> Vec<Rule> {
    let (requests, replies) = flow_sets(frames.direction);

    let mut with_ports = Vec::new();
    for ip in IpVersion::BOTH {
        for rule in count_with_ports(ip, frames) {
            with_ports.push(rule.then(Verdict::Return));
        }
    }
    let with_ports = chains.add(format!("{name}-ports"), with_ports);

    let mut rules = Vec::new();
    for protocol in [TCP, UDP] {
        rules.push(Rule::new().protocol(protocol).goto(&with_ports));
    }
    for ip in IpVersion::BOTH {
        rules.extend(count_portless(ip, frames, requests));

        let flow = frames.key(ip, replies, Field::zero(KeyType::Port));
        let echo_reply = ip.icmp_type(IcmpTypes::of(ip).echo_reply);
        rules.push(echo_reply.in_set(&flow, &replies.name(ip.number())));
    }
    rules
}

/// Returns the rules of which the first that matches counts a TCP segment or UDP datagram.
fn count_with_ports(ip: IpVersion, frames: Frames) -> Vec<Rule> {
    let (requests, replies) = flow_sets(frames.direction);
    let request = frames.key(ip, requests, Field::DESTINATION_PORT);
    let reply = frames.key(ip, replies, Field::SOURCE_PORT);
    let requests = requests.name(ip.number());
    let replies = replies.name(ip.number());

    // A lookup also updates the element's counter.
    let mut rules = vec![
        ip.packets().in_set(&request, &requests),
        ip.packets().in_set(&reply, &replies),
        ip.packets()
            .and(&Rule::new().tcp_flags(SYN | ACK, SYN))
            .count(&request, &requests),
    ];
    if frames.direction == Direction::Sent {
        rules.push(
            ip.packets()
                .in_set(&reply, &FlowSet::Audited.name(ip.number())),
        );
    }

    // If counting starts in the middle of a flow, infer its direction from the port numbers.
    let to_client = ip
        .packets()
        .within(
            &Field::SOURCE_PORT,
            [0; 2]..=(FIRST_EPHEMERAL_PORT - 1).to_be_bytes(),
        )
        .at_least(&Field::DESTINATION_PORT, FIRST_EPHEMERAL_PORT.to_be_bytes());
    rules.push(to_client.count(&reply, &replies));
    rules.push(ip.packets().count(&request, &requests));
    rules
}

/// Returns the rules that count pings and protocols without ports. Other ICMP and IGMP are not
/// flows.
fn count_portless(ip: IpVersion, frames: Frames, set: FlowSet) -> [Rule; 2] {
    let mut other = ip.packets();
    for known in [TCP, UDP, ip.icmp_protocol(), libc::IPPROTO_IGMP as u8] {
        other = other.differs(&Field::PROTOCOL, [known]);
    }

    let flow = frames.key(ip, set, Field::zero(KeyType::Port));
    [ip.icmp_type(IcmpTypes::of(ip).echo_request), other]
        .map(|rule| rule.count(&flow, &set.name(ip.number())))
}

/// Older kernels would read their payload as ports, and every fragment would be a new flow.
fn skip_later_fragments() -> Vec<Rule> {
    Vec::from(IpVersion::BOTH.map(|ip| ip.later_fragment().then(Verdict::Return)))
}

/// Returns the sets in which the requests and the replies in this direction are counted.
fn flow_sets(direction: Direction) -> (FlowSet, FlowSet) {
    match direction {
        Direction::Sent => (FlowSet::Outbound, FlowSet::Inbound),
        Direction::Received => (FlowSet::Inbound, FlowSet::Outbound),
    }
}

impl Frames {
    fn direct(direction: Direction) -> Self {
        Self {
            direction,
            via_gateway: false,
        }
    }

    /// Returns the key of `set`, given the field that has the server's port.
    ///
    /// The clients of a published port share one element, so that no number of them fills the set.
    fn key(self, ip: IpVersion, set: FlowSet, server_port: Field) -> [Field; 5] {
        let view = View::of(ip, self.direction);
        let peer_address = if self.via_gateway && set != FlowSet::Outbound {
            Field::zero(ip.key_type())
        } else {
            view.peer_address
        };

        [
            self.direction.port(),
            view.peer_mac,
            peer_address,
            view.protocol,
            server_port,
        ]
    }
}
