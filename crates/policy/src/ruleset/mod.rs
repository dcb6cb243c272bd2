//! The nftables rules of network policy.
//!
//! # Design
//!
//! A frame passes two checks, each at the bridge port of a container, which cannot change them:
//!
//! 1. As it enters the bridge, [`source`] drops it unless every address that it claims belongs to
//!    its sender. This happens before the bridge learns its MAC address, so a container cannot
//!    attract the frames of another. If the sender is protected, [`replies`] then records the
//!    request, so that its replies can pass.
//! 2. As it leaves the bridge, [`source`] checks it again, against the records of all endpoints. For
//!    a protected container, [`filter`] then drops it unless it is addressed to that container and
//!    matches a grant or a recorded request.
//!
//! The rules judge one frame at a time. That is sound because of three invariants:
//!
//! - **The rules read the ports that the receiver reads.** [`headers`] keeps the sender from
//!   changing them afterwards, and [`fragments`] drops first fragments without a whole transport
//!   header. Later fragments never reach a rule that reads ports, and cannot deliver anything
//!   without their first fragment.
//! - **Keys are complete.** A grant or a request names the peer's MAC and IP address, the
//!   container's address, the protocol and the container's port. The next holder of an IP address
//!   has another MAC address, and inherits nothing.
//! - **A container fills only its own sets.** Each protected port has its own, and only the
//!   container's requests add to those that admit packets. The shared sets in [`count`] never
//!   influence a verdict.
//!
//! Connection tracking would replace [`replies`], but many kernels lack it for bridges, and it
//! costs a third of the throughput. It would also make all containers share one table and one
//! reassembly queue, which any of them could fill, and would still let two protected containers
//! connect by sending datagrams to each other.
//!
//! Both base chains dispatch by port name, so a frame's cost does not depend on the number of ports.

mod chains;
mod count;
mod filter;
mod fragments;
mod headers;
mod packet;
mod peers;
mod replies;
mod source;

use weave_linux::nftables::{
    Batch, ChainKind, Data, Element, Field, Hook, KeyType, PRIORITY_BRIDGE_FILTER, Rule, Verdict,
};

use self::chains::Chains;
use self::packet::{Direction, versions};
pub(super) use self::peers::encode;
pub(super) use self::replies::{DATAGRAM_TIMEOUT, MAX_REQUESTS, TCP_TIMEOUT, record_sockets};
use super::compiler::PortRules;

/// The verdict maps that dispatch by input and by output port.
const INPUTS: &str = "inputs";
const OUTPUTS: &str = "outputs";

/// Adds the sets and chains that all ports share.
pub(super) fn add_shared(batch: &mut Batch) {
    peers::add_sets(batch);
    count::add_sets(batch);
    replies::add_shared_sets(batch);

    let mut chains = Chains::default();
    count::add_chains(&mut chains);
    fragments::add_chains(&mut chains);
    headers::add_chains(&mut chains);
    source::add_shared_chains(&mut chains);
    chains.create(batch);

    let base_chains = [
        (
            "prerouting",
            Hook::Prerouting,
            Field::INPUT_INTERFACE,
            INPUTS,
        ),
        ("forward", Hook::Forward, Field::OUTPUT_INTERFACE, OUTPUTS),
    ];
    for (chain, hook, port, map) in base_chains {
        batch.add_verdict_map(map, KeyType::Interface);
        batch.add_base_chain(chain, ChainKind::Filter, hook, PRIORITY_BRIDGE_FILTER);
        batch.add_rules(chain, [Rule::new().dispatch(&[port], map)]);
    }
}

/// Adds the chains of a port, its [request sets](request_sets), and its dispatch elements. A port
/// without `rules` is blocked.
pub(super) fn add_port(batch: &mut Batch, port: &str, rules: Option<&PortRules>) {
    if let Some(rules) = rules {
        for set in replies::sets(port, rules) {
            set.create(batch);
        }
        port_chains(port, rules).create(batch);
    }

    for (map, chain) in [(INPUTS, from_chain(port)), (OUTPUTS, to_chain(port))] {
        let verdict = match rules {
            Some(_) => Verdict::Goto(chain),
            None => Verdict::Drop,
        };
        batch.add_elements(map, &[Element::interface(port).to(Data::Verdict(verdict))]);
    }
}

/// Changes the rules of a port, and adds the request sets that it lacks.
pub(super) fn change_port(batch: &mut Batch, port: &str, before: &PortRules, after: &PortRules) {
    for set in replies::sets(port, after) {
        set.create(batch);
    }
    port_chains(port, after).replace(port_chains(port, before), batch);
}

/// Undoes [`add_port`], except for the request sets.
pub(super) fn remove_port(batch: &mut Batch, port: &str, rules: Option<&PortRules>) {
    for map in [INPUTS, OUTPUTS] {
        batch.delete_elements(map, &[Element::interface(port)]);
    }
    if let Some(rules) = rules {
        port_chains(port, rules).delete(batch);
    }
}

/// Returns the names of the sets that hold the requests of a port's container.
pub(super) fn request_sets(port: &str, rules: Option<&PortRules>) -> Vec<String> {
    let Some(rules) = rules else {
        return Vec::new();
    };
    let sets = replies::sets(port, rules);
    sets.into_iter().map(|set| set.name).collect()
}

fn port_chains(name: &str, port: &PortRules) -> Chains {
    let mut chains = Chains::default();

    // Frames from the container are validated, counted and recorded, in this order.
    let mut sent = Vec::new();
    if port.counts_flows {
        sent.push(Rule::new().jump(&count::allowed_chain(Direction::Sent)));
    }
    if let Some(filter) = &port.filter {
        for ip in versions(port) {
            let record = replies::Replies::new(name, port, ip).add_recording(&mut chains, filter);
            sent.push(ip.packets().goto(&record));
        }
    }
    let sent = chains.add(format!("sent-{name}"), sent);
    chains.add(
        from_chain(name),
        source::validate(port, Direction::Sent, &sent),
    );

    let received = filter::add_chains(&mut chains, name, port);
    let received = chains.add(format!("received-{name}"), received);
    chains.add(
        to_chain(name),
        source::validate(port, Direction::Received, &received),
    );
    chains
}

fn from_chain(port: &str) -> String {
    format!("from-{port}")
}

fn to_chain(port: &str) -> String {
    format!("to-{port}")
}
