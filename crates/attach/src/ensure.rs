//! Creates, repairs and removes the endpoint and interface of a single attachment.

use std::collections::BTreeSet;

use ipnet::IpNet;
use tracing::{Instrument, debug, warn};
use weave_common::task::blocking;
use weave_common::types::{EndpointId, Mac};
use weave_datapath::{Datapath, DesiredState, port_name};
use weave_docker::engine::EngineError;
use weave_linux::interfaces::is_exposed;
use weave_linux::netlink::NetlinkError;
use weave_linux::netns::NetNs;
use weave_network::{EndpointSpec, NetworkOptions, NetworkSpec, Pool, Sharing};
use weave_policy::Workload;

use super::record::Attachment;
use super::{AttachError, Shared, interface, refused};

/// The action to take if an interface exists but cannot be repaired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum IfBroken {
    Replace,
    Fail,
}

impl Shared {
    /// Creates or repairs an attachment's interface. Returns whether anything was missing.
    ///
    /// `has_port` is `None` if the bridge ports could not be listed.
    pub(super) async fn ensure(
        &self,
        attachment: &mut Attachment,
        has_port: Option<bool>,
        if_broken: IfBroken,
    ) -> Result<bool, AttachError> {
        let namespace = self.namespace(attachment)?;

        if attachment.attached {
            match has_port {
                // There is no evidence of a problem.
                None => return Ok(false),
                Some(false) => debug!(address = %attachment.address, "recreating a lost interface"),
                // The firewall knows the host's interfaces by their names.
                Some(true) if attachment.is_host() && !is_exposed(&attachment.interface) => {
                    warn!(
                        attachment.interface,
                        "renaming an exposed interface; update the rules and routes that name it"
                    );
                }
                Some(true) => match bring_up(&namespace, attachment).await {
                    Ok(was_missing) => return Ok(was_missing),
                    Err(error) if if_broken == IfBroken::Replace => {
                        debug!(%error, address = %attachment.address, "replacing an interface");
                    }
                    // The container may have renamed or moved the interface and still be using it.
                    Err(error) => {
                        return Err(refused(format!(
                            "interface {}: {error}; if it was renamed or moved, repeat `weave attach`",
                            attachment.interface
                        )));
                    }
                },
            }

            // Remove what is left of the old endpoint, because the new one has the same ID.
            self.disconnect(attachment).await;
        }

        let span = attachment.span();
        self.connect(attachment, namespace).instrument(span).await?;
        Ok(true)
    }

    /// Removes an attachment's endpoint with its interface.
    pub(super) async fn disconnect(&self, attachment: &Attachment) {
        let remove = self.remove_endpoint(attachment.endpoint());
        remove.instrument(attachment.span()).await;
    }

    /// Removes an endpoint and waits until its interface is gone.
    pub(super) async fn remove_endpoint(&self, endpoint: EndpointId) {
        let networks = &self.deps.networks;
        let port = port_name(&endpoint);
        networks.leave(endpoint.clone()).await;
        networks.delete_endpoint(endpoint).await;

        // The network subsystem removes the port asynchronously, but the interface must be gone
        // when `weave detach` returns. If this fails, the network subsystem retries.
        let _ = self.deps.datapath.apply(DesiredState::NoPort(port)).await;
    }

    /// Deletes the networks of the attachments in `gone` that no attachment in `left` uses.
    pub(super) async fn delete_unused_networks(&self, gone: &[Attachment], left: &[Attachment]) {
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
            .of_container(name, &container.config.labels, &container.source_image())
            .await
    }

    /// Creates an attachment's endpoint and moves its interface into `namespace`.
    async fn connect(
        &self,
        attachment: &mut Attachment,
        namespace: NetNs,
    ) -> Result<(), AttachError> {
        let networks = &self.deps.networks;
        let workload = self.workload(attachment).await.map_err(refused)?;

        networks
            .create(network_spec(attachment))
            .await
            .map_err(refused)?;
        networks
            .create_endpoint(endpoint_spec(attachment))
            .await
            .map_err(refused)?;

        match self.join(attachment, workload, namespace).await {
            Ok(joined) => {
                debug!(container = joined.name, address = %joined.address, "attached an address");
                *attachment = joined;
                Ok(())
            }
            Err(error) => {
                networks.delete_endpoint(attachment.endpoint()).await;
                Err(error)
            }
        }
    }

    /// Joins an attachment's endpoint and installs its interface. Returns the completed record.
    async fn join(
        &self,
        attachment: &Attachment,
        workload: Workload,
        namespace: NetNs,
    ) -> Result<Attachment, AttachError> {
        let networks = &self.deps.networks;
        let endpoint = attachment.endpoint();
        let sandbox = attachment.sandbox.clone();
        let joined = networks
            .join(attachment.network(), endpoint.clone(), sandbox)
            .await
            .map_err(refused)?;

        // Network policy must be in force before the interface comes up.
        self.deps
            .policy
            .admit(&endpoint, workload)
            .await
            .map_err(refused)?;

        let network = networks.spec(&attachment.network());
        let record = Attachment {
            attached: true,
            segment: network.map(|network| network.segment()),
            routes: joined.connected_routes,
            ..attachment.clone()
        };
        blocking(move || interface::install(&joined.interface, &namespace, record))
            .await
            .map_err(|error| refused(format!("cannot configure the interface: {error}")))
    }
}

/// Runs [`interface::bring_up`] on the blocking thread pool.
async fn bring_up(namespace: &NetNs, attachment: &Attachment) -> Result<bool, NetlinkError> {
    let namespace = namespace.clone();
    let attachment = attachment.clone();
    blocking(move || interface::bring_up(&namespace, &attachment)).await
}

/// Describes the network of an attachment's endpoint.
fn network_spec(attachment: &Attachment) -> NetworkSpec {
    if let Some(original) = &attachment.docker_network {
        let mut spec = original.spec.clone();
        spec.id = attachment.network();
        spec.options.for_attachments = true;
        spec.options.sharing = Sharing::Segment(original.spec.segment());
        return spec;
    }

    NetworkSpec {
        id: attachment.network(),
        pools: vec![Pool {
            subnet: attachment.address.trunc(),
            gateway: None,
        }],
        options: NetworkOptions {
            for_attachments: true,
            ..NetworkOptions::default()
        },
    }
}

fn endpoint_spec(attachment: &Attachment) -> EndpointSpec {
    let address = attachment.address;
    let (ipv4, ipv6) = match address {
        IpNet::V4(_) => (Some(address), None),
        IpNet::V6(_) => (None, Some(address)),
    };

    // Only the host's MAC address is derived from its IP address. Network policy distinguishes the
    // containers that successively have an IP address by their MAC addresses.
    let mac = if attachment.is_host() {
        Some(Mac::of_ip(address.addr()))
    } else {
        None
    };

    EndpointSpec {
        network: attachment.network(),
        endpoint: attachment.endpoint(),
        ipv4,
        ipv6,
        mac,
        wants_multicast: Some(attachment.multicast),
    }
}
