//! Keeps the containers on internal networks from using a neighbour as a router, or from making a
//! neighbour reply to an external address.
//!
//! Every such port is *confined* to its network's subnets and to the gateway, from before its
//! container has the interface until the kernel has deleted it. That depends on no label and on no
//! state file. Only a router's own label [`ADDRESSES`] lifts it, and never under outbound policy.

mod rules;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use parking_lot::Mutex;
use thiserror::Error;
use tracing::debug;
use weave_common::types::EndpointId;
use weave_common::warnings::{Code, Warning};
use weave_datapath::{host_name, port_name};
use weave_linux::netns::NetNs;
use weave_linux::offload;
use weave_network::Networks;

use self::table::{Port, PortTable};
use super::workload::{ADDRESSES, EGRESS, Workload};

/// Maximum number of addresses that a warning lists.
const MAX_LISTED: usize = 4;

const KERNEL_REMEDY: &str = "the kernel needs CONFIG_NF_TABLES_NETDEV";

/// The reason why a container with outbound policy must not start.
#[derive(Debug, Error)]
pub enum ConfinementError {
    /// The kernel has rejected the rules.
    #[error("cannot confine the container to its network: {0}; {KERNEL_REMEDY}")]
    Rules(String),
    /// The interface would keep its offloads.
    #[error("cannot disable checksum offload on the container's interface: {0}; try again")]
    Offload(#[from] io::Error),
    /// The endpoint was removed in the meantime.
    #[error("cannot confine endpoint {0}: it has left its network")]
    Left(EndpointId),
}

/// The confined ports of this host. All methods block.
#[derive(Debug)]
pub(super) struct Confinement {
    networks: Networks,
    namespace: NetNs,
    table: Mutex<PortTable>,
}

impl Confinement {
    /// Adopts the ports that a previous daemon has confined in the `namespace` of the bridges.
    pub(super) fn open(networks: Networks, namespace: NetNs) -> Self {
        let mut subnets = BTreeMap::new();
        for (endpoint, joined) in networks.joined().borrow().iter() {
            subnets.insert(port_name(endpoint), joined.subnets.clone());
        }

        let table = Mutex::new(PortTable::open(namespace.clone(), subnets));
        Self {
            networks,
            namespace,
            table,
        }
    }

    /// Confines a new port if it must be, while its interface is still in the host's namespace.
    ///
    /// # Errors
    /// Fails only for a container with outbound policy. For others, the status warns.
    pub(super) fn admit(
        &self,
        endpoint: &EndpointId,
        workload: &Workload,
    ) -> Result<(), ConfinementError> {
        let (port, must_confine) = match self.port(endpoint, workload) {
            Some(found) => found,
            None if workload.has_egress => return Err(ConfinementError::Left(endpoint.clone())),
            None => return Ok(()),
        };
        if !must_confine {
            return Ok(());
        }

        let mut table = self.table.lock();
        table.add(port_name(endpoint), port);
        if !workload.has_egress {
            return Ok(());
        }
        if let Some(failure) = table.failure() {
            return Err(ConfinementError::Rules(failure.to_owned()));
        }
        drop(table);

        // An offload changes a packet after all rules have accepted it.
        offload::disable_transmit_checksums(&host_name(endpoint))?;

        // The container now sends single segments. The port merges them before any rule sees them,
        // which recovers much of the throughput.
        let merge = || offload::enable_receive_offload(&port_name(endpoint));
        if let Err(error) = self.namespace.run(merge).flatten() {
            debug!(%error, %endpoint, "failed to enable receive offload");
        }
        Ok(())
    }

    /// Applies the labels that Docker has reported for running containers.
    pub(super) fn identify(&self, workloads: &BTreeMap<EndpointId, Workload>) {
        for (endpoint, workload) in workloads {
            match self.port(endpoint, workload) {
                Some((port, true)) => self.table.lock().ensure(port_name(endpoint), port),
                Some((_, false)) => self.table.lock().remove(&[port_name(endpoint)]),
                None => {}
            }
        }
    }

    /// Removes the rules of deleted ports, and undoes the changes of other programs.
    pub(super) fn maintain(&self) {
        let joined = self.networks.joined();
        let in_use = joined.borrow().keys().map(port_name).collect();
        self.table.lock().maintain(&in_use);
    }

    /// Returns the warnings about missing rules, and about the packets that were dropped recently.
    pub(super) fn warnings(&self) -> Vec<Warning> {
        let table = self.table.lock();
        if let Some(failure) = table.failure() {
            let message = format!(
                "failed to confine the containers on internal networks, so they can route through \
                 their neighbours: {failure}"
            );
            return vec![
                Warning::new(Code::POLICY_NOT_ENFORCED, message, KERNEL_REMEDY)
                    .about("internal networks"),
            ];
        }

        let blocked = table.blocked().unwrap_or_else(|error| {
            debug!(%error, "failed to read the addresses that confined ports have used");
            Vec::new()
        });
        let blocked = blocked.iter();
        blocked
            .map(|(port, addresses)| blocked_warning(port, addresses))
            .collect()
    }

    /// Returns a container's port and whether to confine it, or `None` if no container has it.
    fn port(&self, endpoint: &EndpointId, workload: &Workload) -> Option<(Port, bool)> {
        let joined = self.networks.joined().borrow().get(endpoint).cloned()?;
        let is_internal = self.networks.is_internal(&joined.network)?;
        let must_confine = workload.has_egress || (is_internal && !workload.is_router());

        let port = Port {
            subnets: joined.subnets,
            container: workload.identity.as_ref().map(|own| own.name.clone()),
            has_egress: workload.has_egress,
        };
        Some((port, must_confine))
    }
}

fn blocked_warning(port: &Port, addresses: &BTreeSet<IpAddr>) -> Warning {
    let listed = addresses.iter().take(MAX_LISTED).map(IpAddr::to_string);
    let mut examples = Vec::from_iter(listed).join(", ");
    if addresses.len() > MAX_LISTED {
        examples += " and others";
    }

    let message = format!(
        "dropped packets that {} sent to a neighbour with addresses outside its internal network \
         ({examples})",
        port.container.as_deref().unwrap_or("a container")
    );
    let remedy = if port.has_egress {
        format!("if it is a router or uses one, replace its label {EGRESS} with {ADDRESSES}")
    } else {
        format!("if it is a router or uses one, list the addresses in its label {ADDRESSES}")
    };
    Warning::new(Code::POLICY_DROPPED, message, remedy).about(format!(
        "{} routed",
        port.container.as_deref().unwrap_or_default()
    ))
}
