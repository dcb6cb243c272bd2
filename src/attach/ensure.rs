//! The endpoint and the interface of one attachment.

use std::collections::BTreeSet;

use ipnet::IpNet;

use super::record::Attachment;
use super::{Shared, interface, refused};
use crate::control::ControlError;
use crate::datapath::{Datapath, DesiredState, port_name};
use crate::linux::netns::NetNs;
use crate::network::{EndpointSpec, NetworkOptions, NetworkSpec, Pool};
use crate::task::blocking;
use crate::types::{EndpointId, Mac};

impl Shared {
    /// Makes the interface of an attachment what it should be. Returns whether anything was missing. An interface that
    /// cannot be put in order is replaced if `may_replace`.
    pub(super) async fn ensure(
        &self,
        attachment: &mut Attachment,
        has_port: Option<bool>,
        may_replace: bool,
    ) -> Result<bool, ControlError> {
        let namespace = self.namespace(attachment)?;
        if attachment.attached {
            // Without an answer of the kernel everything may be in order.
            let Some(has_port) = has_port else {
                return Ok(false);
            };
            if has_port {
                let (inside, known) = (namespace.clone(), attachment.clone());
                match blocking(move || interface::bring_up(&inside, &known)).await {
                    // Somebody inside may use it by another name, or elsewhere: it is not taken away.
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
        self.plug(attachment, namespace).await?;
        Ok(true)
    }

    /// Removes an attachment's endpoint with its interface.
    pub(super) async fn unplug(&self, attachment: &Attachment) {
        self.remove_endpoint(attachment.endpoint()).await;
    }

    /// Removes an endpoint and waits until its interface is gone.
    pub(super) async fn remove_endpoint(&self, endpoint: EndpointId) {
        let (networks, port) = (&self.parts.networks, port_name(&endpoint));
        networks.leave(endpoint.clone()).await;
        networks.delete_endpoint(endpoint).await;
        // The networks remove the port a little later. Whoever detaches a container expects its interface to be gone
        // when the command ends. If this fails, the networks try again.
        let _ = self.parts.datapath.apply(DesiredState::NoPort(port)).await;
    }

    /// Removes the networks of attachments that are gone, where no other is left.
    pub(super) async fn drop_networks(&self, gone: &[Attachment], left: &[Attachment]) {
        for network in gone.iter().map(Attachment::network) {
            if !left.iter().any(|a| a.attached && a.network() == network) {
                self.parts.networks.delete(network).await;
            }
        }
    }

    /// The bridge ports that exist; `None` where the kernel cannot be asked.
    pub(super) async fn ports(&self) -> Option<BTreeSet<String>> {
        let inventory = self.parts.datapath.inventory().await.ok()?;
        Some(inventory.ports)
    }

    /// The network namespace of an attachment's interface.
    fn namespace(&self, attachment: &Attachment) -> Result<NetNs, ControlError> {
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

    /// Makes the endpoint of an attachment, and its interface in this namespace.
    async fn plug(
        &self,
        attachment: &mut Attachment,
        namespace: NetNs,
    ) -> Result<(), ControlError> {
        let networks = &self.parts.networks;
        let (network, endpoint) = (attachment.network(), attachment.endpoint());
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
            mac: Some(Mac::of_ip(attachment.address.addr())),
            wants_multicast: Some(attachment.multicast),
        };
        networks.create_endpoint(spec).await.map_err(refused)?;
        let plugged = async {
            let sandbox = attachment.sandbox.clone();
            let joined = networks.join(network, endpoint.clone(), sandbox).await;
            let joined = joined.map_err(refused)?;
            let plugged = Attachment {
                attached: true,
                routes: joined.connected_routes,
                ..attachment.clone()
            };
            let settled =
                blocking(move || interface::settle(&joined.interface, &namespace, plugged)).await;
            settled.map_err(|error| refused(format!("cannot set the interface up: {error}")))
        };
        match plugged.await {
            Ok(plugged) => {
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
