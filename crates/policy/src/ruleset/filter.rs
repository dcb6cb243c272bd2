//! Decides on the frames for a container.
//!
//! Denied packets are dropped rather than rejected. No way to reject them works on all kernels, and
//! a client whose grant arrives late succeeds with its retransmission.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use weave_linux::ip_version::IpVersion::{self, V6};
use weave_linux::ip_version::{NEIGHBOUR_ADVERTISEMENT, NEIGHBOUR_SOLICITATION};
use weave_linux::nftables::packet::TCP;
use weave_linux::nftables::{Field, Rule, Verdict, octets};

use super::chains::Chains;
use super::count;
use super::headers::IPV6_FRAGMENT;
use super::packet::{Direction, IcmpTypes, View, port_name, to_group, versions};
use super::peers::Peers;
use super::replies::Replies;
use crate::compiler::{Filter, PortRules};
use crate::counters::{FlowSet, Reason};

/// The multicast addresses (RFC 5771 and RFC 4291).
const MULTICAST: [IpNet; 2] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(224, 0, 0, 0)), 4),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0)), 8),
];

/// The filter of one protected port, for one IP version.
struct IpFilter<'a> {
    name: &'a str,
    port: &'a PortRules,
    filter: &'a Filter,
    ip: IpVersion,
    peers: Peers,
    replies: Replies<'a>,
    /// The chains that count the packet and apply the verdict.
    allowed: &'a str,
    denied: &'a str,
}

/// Adds the chains that decide on the frames for a port, and returns the rules that enter them.
pub(super) fn add_chains(chains: &mut Chains, name: &str, port: &PortRules) -> Vec<Rule> {
    let Some(filter) = &port.filter else {
        return allow(port);
    };
    let allowed = chains.add(format!("allowed-{name}"), allow(port));
    let denied = chains.add(format!("denied-{name}"), deny(port, filter));

    let mut rules = Vec::new();
    for ip in versions(port) {
        let ip_filter = IpFilter {
            name,
            port,
            filter,
            ip,
            peers: Peers { tag: port.tag, ip },
            replies: Replies::new(name, port, ip),
            allowed: &allowed,
            denied: &denied,
        };
        let decide = ip_filter.add_chains(chains);

        for destination in ip_filter.destinations() {
            rules.push(destination.goto(&decide));
        }
    }

    // Accept ARP, whose addresses the source check has already validated.
    rules.push(Rule::new().ether_type(libc::ETH_P_ARP).accept());
    rules.push(Rule::new().goto(&denied));
    rules
}

impl IpFilter<'_> {
    /// Matches the packets that are addressed to the container.
    ///
    /// Containers inherit `ip_forward` from the host, and Linux accepts the addresses of all
    /// interfaces on any interface. A grant must not reach forwarded destinations or the addresses
    /// of other interfaces.
    fn destinations(&self) -> Vec<Rule> {
        let ip = self.ip;
        let destination = ip.destination();
        let mut rules = Vec::new();

        for address in self.port.addresses.iter().filter(|own| ip.has(**own)) {
            rules.push(ip.packets().equals(&destination, octets(*address)));
        }
        for range in self.port.ranges.iter().filter(|own| ip.has(own.addr())) {
            rules.push(ip.packets().in_subnet(&destination, *range));
        }

        // Linux never forwards a frame that was sent to a group.
        let mut groups = Vec::from(MULTICAST);
        groups.push(IpAddr::from(Ipv4Addr::BROADCAST).into());
        for subnet in self.port.subnets.iter().filter(|own| own.addr().is_ipv4()) {
            groups.push(subnet.broadcast().into());
        }
        for group in groups.into_iter().filter(|group| ip.has(group.addr())) {
            rules.push(ip.packets().and(&to_group()).in_subnet(&destination, group));
        }
        rules
    }

    /// Adds the chains for packets that are addressed to the container, and returns the first.
    fn add_chains(&self, chains: &mut Chains) -> String {
        let ip = self.ip;
        let received = View::of(ip, Direction::Received);
        let chain = |purpose| port_name(ip, purpose, self.name);

        let mut rules = self.replies.record_client();
        rules.push(Rule::new().goto(self.allowed));
        let granted = chains.add(chain("granted"), rules);

        let rules = vec![
            self.replies.record_first_fragment(),
            Rule::new().goto(self.allowed),
        ];
        let reply = chains.add(chain("reply"), rules);

        let rules = self.replies.datagram_replies();
        let rules = rules.into_iter().map(|rule| rule.goto(&reply));
        let datagram_replies = chains.add(chain("datagram-replies"), rules.collect());
        let later_fragments = chains.add(chain("later-fragments"), self.later_fragments());
        let remainder = chains.add(chain("remainder"), self.remainder(&chain("errors")));
        chains.add(chain("errors"), self.errors());

        // From here on, the packet has a transport header.
        let mut rules = vec![ip.later_fragment().goto(&later_fragments)];
        rules.extend(self.replies.record_close());

        // A datagram can be both a reply and granted. As a reply, it must not make its sender a
        // client, because the container's next request would then not be recorded.
        let not_tcp = Rule::new().differs(&Field::PROTOCOL, [TCP]);
        rules.push(not_tcp.jump(&datagram_replies));
        for rule in self.grants(&received) {
            rules.push(rule.goto(&granted));
        }
        for rule in self.replies.tcp_replies() {
            rules.push(rule.goto(&reply));
        }

        rules.push(Rule::new().goto(&remainder));
        chains.add(chain("decide"), rules)
    }

    /// Returns the rules for packets that are neither granted nor replies.
    fn remainder(&self, errors: &str) -> Vec<Rule> {
        let ip = self.ip;
        let mut rules = Vec::new();

        for client in self.listed_sources(&View::of(ip, Direction::Received)) {
            let ping = ip.icmp_type(IcmpTypes::of(ip).echo_request);
            rules.push(ping.and(&client).goto(self.allowed));
        }
        for types in IcmpTypes::of(ip).errors {
            rules.push(ip.icmp_types(types).jump(errors));
        }

        // Accept neighbour discovery only without a fragment header, so that it cannot occupy the
        // reassembly queue.
        if ip == V6 {
            let discovery = ip.icmp_types(&(NEIGHBOUR_SOLICITATION..=NEIGHBOUR_ADVERTISEMENT));
            rules.push(
                discovery
                    .equals(&ip.next_header(), [ip.icmp_protocol()])
                    .accept(),
            );
        }

        if self.filter.is_audited {
            // The container will reply, which must not turn the flow into an allowed one.
            rules.extend(self.replies.record_client());
        } else {
            rules.extend(self.replies.count_late());
        }
        rules.push(Rule::new().goto(self.denied));
        rules
    }

    /// Returns the rules for later fragments. They have no ports, so they pass if their sender may
    /// send any first fragment. Others could fill the container's reassembly queue.
    fn later_fragments(&self) -> Vec<Rule> {
        let received = View::of(self.ip, Direction::Received);
        let mut senders = self.listed_sources(&received);
        senders.extend(self.replies.is_reassembling(&received));

        let mut rules: Vec<_> = senders.into_iter().map(Rule::accept).collect();
        rules.push(Rule::new().goto(self.denied));
        rules
    }

    /// Returns the rules that accept an ICMP error if the packet that it quotes belongs to a grant
    /// or a request, and the error comes from where that packet was sent.
    fn errors(&self) -> Vec<Rule> {
        let quoted = View::quoted(self.ip);
        let mut rules = self.quoted_flows(&quoted);

        if self.ip == V6 {
            let is_fragment = Rule::new().equals(&quoted.protocol, [IPV6_FRAGMENT]);
            for rule in self.quoted_flows(&View::quoted_fragment()) {
                rules.push(is_fragment.clone().and(&rule));
            }
        }
        rules.into_iter().map(Rule::accept).collect()
    }

    fn quoted_flows(&self, quoted: &View) -> Vec<Rule> {
        let mut rules = self.grants(quoted);
        rules.extend(self.replies.errors(quoted));

        // The container's reply to a ping has no port.
        let is_icmp = Rule::new().equals(&quoted.protocol, [self.ip.icmp_protocol()]);
        for client in self.listed_sources(quoted) {
            rules.push(is_icmp.clone().and(&client));
        }
        rules
    }

    fn grants(&self, view: &View) -> Vec<Rule> {
        let grants = self.filter.grants.iter();
        grants
            .filter_map(|grant| self.peers.is_granted(view, *grant))
            .collect()
    }

    /// Matches the clients of all grants, whatever the port.
    fn listed_sources(&self, view: &View) -> Vec<Rule> {
        let grants = self.filter.grants.iter();
        let sources: BTreeSet<_> = grants.map(|grant| grant.clients).collect();
        sources
            .into_iter()
            .filter_map(|clients| self.peers.is_one_of(view, clients))
            .collect()
    }
}

fn allow(port: &PortRules) -> Vec<Rule> {
    let mut rules = Vec::new();
    if port.counts_flows {
        // Frames for a removed container are flooded to all ports, and are not flows of theirs.
        let count = count::allowed_chain(Direction::Received);
        rules.push(to_container(port).jump(&count));
        rules.push(to_group().jump(&count));
    }
    rules.push(Rule::new().accept());
    rules
}

fn deny(port: &PortRules, filter: &Filter) -> Vec<Rule> {
    let (set, reason, verdict) = if filter.is_audited {
        (FlowSet::Audited, Reason::Audited, Verdict::Accept)
    } else {
        (FlowSet::Denied, Reason::Denied, Verdict::Drop)
    };

    vec![
        // Discovery protocols multicast all the time, which would keep an alert firing.
        to_container(port).and(&count::total(Direction::Received, reason)),
        to_container(port).jump(set.chain()),
        to_group().jump(set.chain()),
        Rule::new().then(verdict),
    ]
}

fn to_container(port: &PortRules) -> Rule {
    Rule::new().equals(&Field::DESTINATION_MAC, port.mac.octets())
}
