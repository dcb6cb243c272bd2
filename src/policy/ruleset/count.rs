//! Counts flows and violations. No verdict depends on these sets, because they can fill up and the
//! daemon deletes from them.

use super::chains::Chains;
use super::packet::{ACK, Direction, FIRST_EPHEMERAL_PORT, Ip, SYN, TCP, UDP, VERSIONS, tcp_flags};
use crate::linux::nftables::{Batch, Field, KeyType, Rule, Verdict};
use crate::policy::counters::{CounterSet, FlowSet, Reason, TOTALS};

pub(super) fn add_sets(batch: &mut Batch) {
    batch.add_counter_set(TOTALS, KeyType::concat([KeyType::Interface, KeyType::Mark]));

    for ip in VERSIONS {
        let flow = flow_key(ip, Direction::Sent, Field::SOURCE_PORT);
        for set in FlowSet::ALL {
            batch.add_counter_set(&set.name(ip.version), Field::key_type(&flow));
        }

        let spoofed = KeyType::concat([KeyType::Interface, ip.address_type]);
        batch.add_counter_set(&CounterSet::Spoofed(ip.version).name(), spoofed);
    }
}

pub(super) fn add_chains(chains: &mut Chains) {
    for direction in Direction::BOTH {
        add_allowed_chain(chains, direction);

        let rules = vec![
            total(direction, Reason::Malformed),
            Rule::new().then(Verdict::Drop),
        ];
        chains.add(malformed_chain(direction), rules);
    }

    for set in [FlowSet::Denied, FlowSet::Audited] {
        let mut rules = skip_later_fragments();
        for ip in VERSIONS {
            let flow = flow_key(ip, Direction::Received, Field::DESTINATION_PORT);
            for protocol in [TCP, UDP] {
                rules.push(
                    ip.rule()
                        .protocol(protocol)
                        .count(&flow, &set.name(ip.version)),
                );
            }
            rules.extend(count_portless(ip, Direction::Received, set));
        }
        chains.add(set.chain().to_owned(), rules);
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

fn add_allowed_chain(chains: &mut Chains, direction: Direction) {
    let (requests, replies) = flow_sets(direction);

    let mut with_ports = Vec::new();
    for ip in VERSIONS {
        for rule in count_with_ports(ip, direction) {
            with_ports.push(rule.then(Verdict::Return));
        }
    }
    let with_ports = chains.add(format!("{}-ports", allowed_chain(direction)), with_ports);

    let mut rules = skip_later_fragments();
    for protocol in [TCP, UDP] {
        rules.push(Rule::new().protocol(protocol).goto(&with_ports));
    }
    for ip in VERSIONS {
        rules.extend(count_portless(ip, direction, requests));

        let flow = flow_key(ip, direction, Field::zero(KeyType::Port));
        let echo_reply = ip.icmp_type(ip.echo_reply);
        rules.push(echo_reply.in_set(&flow, &replies.name(ip.version)));
    }
    chains.add(allowed_chain(direction), rules);
}

/// Returns the rules of which the first that matches counts a TCP segment or UDP datagram.
fn count_with_ports(ip: &Ip, direction: Direction) -> Vec<Rule> {
    let (requests, replies) = flow_sets(direction);
    let requests = requests.name(ip.version);
    let replies = replies.name(ip.version);
    let request = flow_key(ip, direction, Field::DESTINATION_PORT);
    let reply = flow_key(ip, direction, Field::SOURCE_PORT);

    // A lookup also updates the element's counter.
    let mut rules = vec![
        ip.rule().in_set(&request, &requests),
        ip.rule().in_set(&reply, &replies),
        ip.rule()
            .and(&tcp_flags(SYN | ACK, SYN))
            .count(&request, &requests),
    ];
    if direction == Direction::Sent {
        rules.push(ip.rule().in_set(&reply, &FlowSet::Audited.name(ip.version)));
    }

    // A flow that is older than its counter has no first packet, so the ports decide.
    let to_client = ip
        .rule()
        .within(
            &Field::SOURCE_PORT,
            [0; 2]..=(FIRST_EPHEMERAL_PORT - 1).to_be_bytes(),
        )
        .at_least(&Field::DESTINATION_PORT, FIRST_EPHEMERAL_PORT.to_be_bytes());
    rules.push(to_client.count(&reply, &replies));
    rules.push(ip.rule().count(&request, &requests));
    rules
}

/// Returns the rules that count pings and protocols without ports. Other ICMP and IGMP are not
/// flows.
fn count_portless(ip: &Ip, direction: Direction, set: FlowSet) -> [Rule; 2] {
    let mut other = ip.rule();
    for known in [TCP, UDP, ip.icmp, libc::IPPROTO_IGMP as u8] {
        other = other.differs(&Field::PROTOCOL, [known]);
    }

    let flow = flow_key(ip, direction, Field::zero(KeyType::Port));
    [ip.icmp_type(ip.echo_request), other].map(|rule| rule.count(&flow, &set.name(ip.version)))
}

/// Older kernels would read their payload as ports, and every fragment would be a new flow.
fn skip_later_fragments() -> Vec<Rule> {
    Vec::from(VERSIONS.map(|ip| ip.later_fragment().then(Verdict::Return)))
}

/// Returns the sets in which the requests and the replies in this direction are counted.
fn flow_sets(direction: Direction) -> (FlowSet, FlowSet) {
    match direction {
        Direction::Sent => (FlowSet::Outbound, FlowSet::Inbound),
        Direction::Received => (FlowSet::Inbound, FlowSet::Outbound),
    }
}

/// Returns the key of a [`FlowSet`], given the field that has the server's port.
fn flow_key(ip: &Ip, direction: Direction, server_port: Field) -> [Field; 5] {
    let view = ip.view(direction);
    [
        direction.port(),
        view.peer_mac,
        view.peer_address,
        view.protocol,
        server_port,
    ]
}
