//! Adds addresses to a container or the host: the common part of `weave attach` and `weave expose`.

use ipnet::IpNet;
use tracing::debug;
use weave_common::types::NetworkId;
use weave_docker::engine::Network;
use weave_ipam::IpamError;
use weave_network::{AddressSpec, NetworkStatus};

use super::ensure::IfBroken;
use super::record::{Attachment, holder};
use super::{AttachError, Shared, pool_conflict, refused, wrong_subnet};

/// The networks that a new address may conflict with.
struct Surroundings {
    /// This host's segments.
    status: NetworkStatus,
    docker_networks: Vec<Network>,
}

impl Shared {
    /// Adds addresses to a container or the host, with the options in `request`. Addresses that it
    /// already has are kept.
    pub(super) async fn add(
        &self,
        request: &Attachment,
        mut specs: Vec<AddressSpec>,
    ) -> Result<Vec<IpNet>, AttachError> {
        if specs.is_empty() {
            specs.push(AddressSpec::Default);
        }

        // Allocation may wait for other peers, so it happens before taking the lock.
        let mut wanted = Vec::new();
        let result = match self.allocate_all(request, specs, &mut wanted).await {
            Ok(()) => self.connect_all(&wanted).await,
            Err(error) => Err(error),
        };

        // After a failure, only the addresses that have an attachment stay allocated.
        if result.is_err() {
            let all = self.all.lock().await;
            for attachment in &wanted {
                if !all.iter().any(|known| known.is_same(attachment)) {
                    self.release(attachment).await;
                }
            }
        }
        result
    }

    /// Allocates an address for each spec and appends it to `wanted`. On error, `wanted` still
    /// lists those allocated so far, for the caller to release.
    async fn allocate_all(
        &self,
        request: &Attachment,
        specs: Vec<AddressSpec>,
        wanted: &mut Vec<Attachment>,
    ) -> Result<(), AttachError> {
        // The checks are for addresses that the user has chosen.
        let surroundings = match request.docker_network {
            Some(_) => None,
            None => self.surroundings().await,
        };

        for spec in specs {
            if let Some(surroundings) = &surroundings {
                self.check_subnet(&spec, surroundings)?;
            }

            let holder = self.holder(&request.container, &spec);
            self.prepare_allocation(&holder, &spec);
            let address = self.allocate(request, &holder, &spec).await?;

            let new = Attachment {
                holder,
                address,
                ..request.clone()
            };
            let is_known = self.saved.borrow().iter().any(|known| known.is_same(&new));
            wanted.push(new);

            // This needs the address itself, so it cannot be checked before the allocation.
            if !is_known && let Some(surroundings) = &surroundings {
                self.check_pools(address, surroundings)?;
            }
        }
        Ok(())
    }

    /// Returns `None` if Docker does not respond, in which case addresses are not checked.
    async fn surroundings(&self) -> Option<Surroundings> {
        let docker_networks = self.deps.engine.all_networks().await.ok()?;

        // A network that was just created may not have its segment yet.
        for network in &docker_networks {
            if let Err(error) = self.sharing().decide_if_shared(network).await {
                tracing::warn!(%error, network = network.name, "failed to select a network's segment");
            }
        }
        Some(Surroundings {
            status: self.deps.networks.status(),
            docker_networks,
        })
    }

    /// Rejects an explicit address that would be isolated and is probably a mistake.
    fn check_subnet(
        &self,
        spec: &AddressSpec,
        surroundings: &Surroundings,
    ) -> Result<(), AttachError> {
        let (AddressSpec::Exact(given) | AddressSpec::Subnet(given)) = spec else {
            return Ok(());
        };

        // A subnet that already has an attachment has been accepted before.
        let subnet = given.trunc();
        if self
            .saved
            .borrow()
            .iter()
            .any(|known| known.address.trunc() == subnet)
        {
            return Ok(());
        }

        let Surroundings {
            status,
            docker_networks,
        } = surroundings;
        let segment = self.deps.networks.segment_for_attachments(*given);

        let name = |id: &NetworkId| {
            let network = docker_networks
                .iter()
                .find(|other| other.id == id.as_str())?;
            Some(network.name.clone())
        };
        if let Some(mistake) = wrong_subnet::find_ambiguous(subnet, &segment, status, name) {
            return Err(refused(mistake));
        }
        let default_subnet = self.deps.default_subnet;
        if let Some(mistake) = wrong_subnet::find(spec, &segment, default_subnet, status, name) {
            return Err(refused(mistake));
        }

        let remote = self.deps.networks.directory().overlapping(given);
        if let Some(mistake) = wrong_subnet::find_remote(subnet, &segment, status, &remote) {
            return Err(refused(mistake));
        }
        Ok(())
    }

    /// Rejects an address that Docker's own IPAM driver may assign to a container.
    fn check_pools(&self, address: IpNet, surroundings: &Surroundings) -> Result<(), AttachError> {
        let Surroundings {
            status,
            docker_networks,
        } = surroundings;
        let segment = self.deps.networks.segment_for_attachments(address);

        match pool_conflict::find(address, &segment, status, docker_networks) {
            Some(conflict) => Err(refused(conflict)),
            None => Ok(()),
        }
    }

    /// Returns the IPAM holder name for a container's address. An address that is requested again
    /// keeps its holder, even if it was first requested by its subnet.
    fn holder(&self, container: &str, spec: &AddressSpec) -> String {
        for known in self.saved.borrow().iter() {
            if known.container == container && *spec == AddressSpec::Exact(known.address) {
                return known.holder.clone();
            }
        }
        holder(container, spec)
    }

    async fn allocate(
        &self,
        request: &Attachment,
        holder: &str,
        spec: &AddressSpec,
    ) -> Result<IpNet, AttachError> {
        let network = request.docker_network.as_ref();
        let segment = network.map(|network| network.spec.segment());
        let ipam = self.deps.ipam.on_segment(segment);

        let subnet = match spec {
            AddressSpec::Exact(address) => {
                ipam.claim(holder.to_owned(), *address, false)
                    .await
                    .map_err(refused)?;
                return Ok(*address);
            }
            AddressSpec::Subnet(subnet) => Some(*subnet),
            AddressSpec::Default => None,
        };

        self.reclaim(holder).await;
        ipam.allocate(holder.to_owned(), subnet)
            .await
            .map_err(refused)
    }

    /// Claims the addresses that `holder` already uses. If IPAM has lost its state, it would
    /// otherwise allocate a different one.
    async fn reclaim(&self, holder: &str) {
        let saved = self.saved.borrow().clone();
        for known in saved.iter().filter(|a| a.attached && a.holder == holder) {
            if let Err(error) = self.claim_used(known).await {
                debug!(%error, address = %known.address, "failed to reclaim an address");
            }
        }
    }

    /// Claims the address that an attachment already uses.
    pub(super) async fn claim_used(&self, attachment: &Attachment) -> Result<(), IpamError> {
        let ipam = self.deps.ipam.on_segment(attachment.segment.clone());
        ipam.claim(attachment.holder.clone(), attachment.address, true)
            .await
    }

    /// Creates or repairs the interfaces of `wanted` and commits the result.
    async fn connect_all(&self, wanted: &[Attachment]) -> Result<Vec<IpNet>, AttachError> {
        let mut all = self.all.lock().await;

        // Commit partial progress even after a failure.
        let connected = self.connect_each(wanted, &mut all).await;
        self.commit(&all).await?;
        connected?;

        Ok(wanted.iter().map(|attachment| attachment.address).collect())
    }

    /// Creates or repairs the interfaces of `wanted` and records them in `all`, up to the first
    /// failure.
    async fn connect_each(
        &self,
        wanted: &[Attachment],
        all: &mut Vec<Attachment>,
    ) -> Result<(), AttachError> {
        let ports = self.ports().await;

        for request in wanted {
            let address = request.address;
            let rival = all.iter().find(|other| {
                other.attached && other.address == address && other.container != request.container
            });
            if let Some(Attachment { name, .. }) = rival {
                return Err(refused(format!("address {address} is used by {name}")));
            }

            // Work on a copy, so that a failure leaves the record unchanged.
            let index = all.iter().position(|known| known.is_same(request));
            let mut attachment = match index {
                Some(index) => all[index].updated(request),
                None => request.clone(),
            };
            let has_port = attachment.has_port(ports.as_ref());
            self.ensure(&mut attachment, has_port, IfBroken::Replace)
                .await?;

            match index {
                Some(index) => all[index] = attachment,
                None => all.push(attachment),
            }
        }
        Ok(())
    }
}
