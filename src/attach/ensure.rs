//! Creates, repairs and removes the endpoint and interface of a single attachment.

use std::collections::BTreeSet;

use ipnet::IpNet;
use tracing::{Instrument, debug};

use super::record::Attachment;
use super::{AttachError, Shared, interface, refused};
use crate::common::task::blocking;
use crate::common::types::{EndpointId, Mac};
use crate::datapath::{Datapath, DesiredState, port_name};
use crate::docker::engine::EngineError;
use crate::linux::netns::NetNs;
use crate::network::{EndpointSpec, NetworkOptions, NetworkSpec, Pool};
use crate::policy::Workload;

impl Shared {
    /// Creates or repairs an attachment's interface. Returns whether anything was missing.
    ///
    /// An interface that cannot be repaired is recreated only if `may_replace` is set.
    pub(super) async fn ensure(
        &self,
        attachment: &mut Attachment,
        has_port: Option<bool>,
        may_replace: bool,
    ) -> Result<bool, AttachError> {
        let namespace = self.namespace(attachment)?;
        if attachment.attached {
            // The ports could not be listed, so there is no evidence of a problem.
            let Some(has_port) = has_port else {
                return Ok(false);
            };
            if has_port {
                let (inside, known) = (namespace.clone(), attachment.clone());
                match blocking(move || interface::bring_up(&inside, &known)).await {
                    // The container may have renamed or moved the interface and still be using it.
                    Err(error) if !may_replace => {
                        return Err(refused(format!(
                            "interface {}: {error}; if it was renamed or moved, repeat `weave attach`",
                            attachment.interface
                        )));
                    }
                    Err(_) => {}
                    Ok(was_missing) => return Ok(was_missing),
                }
            }
            self.unplug(attachment).await;
        }
        let span = attachment.span();
        self.plug(attachment, namespace).instrument(span).await?;
        Ok(true)
    }

    /// Removes an attachment's endpoint with its interface.
    pub(super) async fn unplug(&self, attachment: &Attachment) {
        let remove = self.remove_endpoint(attachment.endpoint());
        remove.instrument(attachment.span()).await;
    }

    /// Removes an endpoint and waits until its interface is gone.
    pub(super) async fn remove_endpoint(&self, endpoint: EndpointId) {
        let (networks, port) = (&self.deps.networks, port_name(&endpoint));
        networks.leave(endpoint.clone()).await;
        networks.delete_endpoint(endpoint).await;
        // The network subsystem removes the port asynchronously, but the interface must be gone
        // when `weave detach` returns. If this fails, the network subsystem retries.
        let _ = self.deps.datapath.apply(DesiredState::NoPort(port)).await;
    }

    /// Deletes the networks of the attachments in `gone` that no attachment in `left` uses.
    pub(super) async fn drop_networks(&self, gone: &[Attachment], left: &[Attachment]) {
        for network in gone.iter().map(Attachment::network) {
            if !left.iter().any(|a| a.attached && a.network() == network) {
                self.deps.networks.delete(network).await;
            }
        }
    }

    /// Returns the existing bridge ports, or `None` if they cannot be listed.
    pub(super) async fn ports(&self) -> Option<BTreeSet<String>> {
        let inventory = self.deps.datapath.inventory().await.ok()?;
        Some(inventory.ports)
    }

    /// Opens the network namespace of an attachment's interface.
    fn namespace(&self, attachment: &Attachment) -> Result<NetNs, AttachError> {
        let Some(sandbox) = &attachment.sandbox else {
            return NetNs::current().map_err(refused);
        };
        NetNs::open_sandbox(&self.run_dir, sandbox).map_err(|error| {
            let sandbox = sandbox.display();
            refused(format!(
                "cannot enter the network namespace {sandbox}: {error}"
            ))
        })
    }

    /// Returns the name and labels of an attachment's container.
    async fn workload(&self, attachment: &Attachment) -> Result<Workload, EngineError> {
        if attachment.is_host() {
            return Ok(Workload::default());
        }
        let container = self.deps.engine.container(&attachment.container).await?;
        let name = container.name.trim_start_matches('/');
        self.deps
            .workloads
            .of_container(name, &container.config.labels, &container.image)
            .await
    }

    /// Creates an attachment's endpoint and moves its interface into `namespace`.
    async fn plug(&self, attachment: &mut Attachment, namespace: NetNs) -> Result<(), AttachError> {
        let networks = &self.deps.networks;
        let (network, endpoint) = (attachment.network(), attachment.endpoint());
        let workload = self.workload(attachment).await.map_err(refused)?;
        let definition = NetworkSpec {
            id: network.clone(),
            pools: vec![Pool {
                subnet: attachment.address.trunc(),
                gateway: None,
            }],
            options: NetworkOptions {
                for_attachments: true,
                ..NetworkOptions::default()
            },
        };
        networks.create(definition).await.map_err(refused)?;
        let (ipv4, ipv6) = match attachment.address {
            IpNet::V4(_) => (Some(attachment.address), None),
            IpNet::V6(_) => (None, Some(attachment.address)),
        };
        let spec = EndpointSpec {
            network: network.clone(),
            endpoint: endpoint.clone(),
            ipv4,
            ipv6,
            // Network policy distinguishes successive owners of an IP address by MAC address.
            mac: attachment
                .is_host()
                .then(|| Mac::of_ip(attachment.address.addr())),
            wants_multicast: Some(attachment.multicast),
        };
        networks.create_endpoint(spec).await.map_err(refused)?;
        let plugged = async {
            let sandbox = attachment.sandbox.clone();
            let joined = networks.join(network, endpoint.clone(), sandbox).await;
            let joined = joined.map_err(refused)?;
            self.deps
                .policy
                .admit(&endpoint, workload)
                .await
                .map_err(refused)?;
            let plugged = Attachment {
                attached: true,
                segment: Some(networks.segment_for_attachments(attachment.address)),
                routes: joined.connected_routes,
                ..attachment.clone()
            };
            let installed =
                blocking(move || interface::install(&joined.interface, &namespace, plugged)).await;
            installed.map_err(|error| refused(format!("cannot configure the interface: {error}")))
        };
        match plugged.await {
            Ok(plugged) => {
                debug!(container = plugged.name, address = %plugged.address, "attached an address");
                *attachment = plugged;
                Ok(())
            }
            Err(error) => {
                networks.delete_endpoint(endpoint).await;
                Err(error)
            }
        }
    }
}
