//! Attaches containers and the host to networks outside Docker: `weave attach` and `weave expose`.
//!
//! Each attached address is an ordinary endpoint on the segment of its subnet, which it shares with
//! any Docker network that has the same subnet. The host can also join the segment of a Docker
//! network by its name. The daemon, rather than Docker, moves the veth into the container. When the
//! container's namespace is destroyed, the veth disappears and the endpoint is removed. The address
//! stays allocated until the container is removed, so that the container gets the same address when
//! it is attached again.

mod add;
mod command;
mod endpoints;
mod ensure;
pub mod expose;
mod gc;
mod host;
mod interface;
mod pool_conflict;
mod reconciler;
mod record;
mod status;
mod target;
mod wrong_subnet;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ipnet::IpNet;
use tokio::sync::{Mutex, RwLock, watch};
use tracing::debug;
use weave_common::lookup;
use weave_common::paths::Paths;
use weave_common::store::{Discard, Document, Store};
use weave_common::task::blocking;
use weave_common::text::printable;
use weave_common::warnings::{Code, Warning, WarningSource, Warnings};
use weave_datapath::HostDatapath;
use weave_docker::engine::{ContainerDetail, Engine};
use weave_docker::runtime;
use weave_ipam::Ipam;
use weave_network::{AddressSpec, Networks};
use weave_policy::Enforcer;

pub use self::command::{AttachCommand, AttachError};
pub use self::endpoints::{Attached, AttachedEndpoints};
use self::gc::Intents;
pub use self::record::is_attachment_network;
use self::record::{Attachment, HOST, Naming, attached_endpoints};
pub use self::status::AttachmentReport;
use weave_labels::keys;
use weave_labels::workloads::Workloads;

/// The attachments, in the durable store.
const DOCUMENT: Document<Vec<Attachment>, Discard> = Document::new(ATTACHMENTS_DOCUMENT).holding(
    "its attachments",
    "repeat `weave attach` and `weave expose`",
);

/// The name of the document that an [`AttachCommand`] changes.
pub const ATTACHMENTS_DOCUMENT: &str = "attachments";

/// The copy of the attachments in the runtime store.
const RUNTIME_COPY: Document<Vec<Attachment>, Discard> = Document::new("attachments");

/// Manages all attachments on this host. Clones share the same state.
#[derive(Debug, Clone)]
pub struct Attachments {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    deps: Dependencies,
    run_dir: PathBuf,
    /// Holds a copy of the stored attachments that lasts as long as their interfaces do.
    runtime_store: Store,
    /// Locked while interfaces or addresses are being changed.
    all: Mutex<Vec<Attachment>>,
    /// The last saved attachments, for readers that must not wait for the lock.
    saved: watch::Sender<Vec<Attachment>>,
    endpoints: watch::Sender<AttachedEndpoints>,
    /// Whether [`Shared::commit`] failed and must be retried.
    needs_commit: AtomicBool,
    /// Held for reading by each command and for writing by the garbage collector, which must not
    /// mistake a command in progress for an interrupted one.
    commands: RwLock<()>,
    intents: Intents,
    /// Whether the stored attachments could not be read, so that any endpoint may be in use.
    is_incomplete: bool,
    failed_commit: WarningSource,
    failed_repairs: WarningSource,
}

/// The subsystems and settings that attachments depend on.
#[derive(Debug)]
pub struct Dependencies {
    /// The client for Docker.
    pub engine: Engine,
    /// Allocates the addresses.
    pub ipam: Ipam,
    /// Creates the endpoints.
    pub networks: Networks,
    /// Admits each endpoint.
    pub policy: Enforcer,
    /// Reads the containers' labels.
    pub workloads: Workloads,
    /// Moves the interfaces into the containers.
    pub datapath: Arc<HostDatapath>,
    /// Keeps the attachments across restarts.
    pub store: Store,
    /// The subnet of a request that names none.
    pub default_subnet: IpNet,
    /// Receives the warnings.
    pub warnings: Warnings,
}

impl Attachments {
    /// Loads the attachments stored by a previous run of the daemon.
    pub fn load(deps: Dependencies, paths: &Paths) -> Self {
        let stored = DOCUMENT.try_load(&deps.store);
        let is_incomplete = stored.is_err();
        let stored = stored.ok().flatten().unwrap_or_default();

        // The durable store is out of date if it was lost, or restored from an older backup.
        let runtime_store = deps.store.beside(paths.run().join("weave"));
        let current = RUNTIME_COPY.load_if_present(&runtime_store);
        let needs_commit = current.is_some();
        let all = current.unwrap_or(stored);

        let shared = Shared {
            runtime_store,
            commands: RwLock::new(()),
            intents: Intents::load(deps.store.clone()),
            is_incomplete,
            failed_commit: deps.warnings.source("unfinished attachments"),
            failed_repairs: deps.warnings.source("exposed addresses"),
            deps,
            run_dir: paths.run(),
            endpoints: watch::channel(attached_endpoints(&all)).0,
            saved: watch::channel(all.clone()).0,
            all: Mutex::new(all),
            needs_commit: AtomicBool::new(needs_commit),
        };
        Self {
            shared: Arc::new(shared),
        }
    }

    /// Returns a receiver for the attached endpoints.
    pub fn endpoints(&self) -> watch::Receiver<AttachedEndpoints> {
        self.shared.endpoints.subscribe()
    }

    /// Returns the IPAM holder names of all attachments.
    pub fn holders(&self) -> BTreeSet<String> {
        let saved = self.shared.saved.borrow();
        saved.iter().map(|a| a.holder.clone()).collect()
    }

    /// Returns the active attachments for the status report.
    pub async fn report(&self) -> Vec<AttachmentReport> {
        let ports = self.shared.ports().await;
        let endpoints = self.shared.deps.networks.ports().borrow().clone();

        let mut reports = Vec::new();
        for attachment in self.shared.saved.borrow().iter() {
            // The kernel knows best, since the record lags behind a container's exit.
            let is_active = attachment
                .has_port(ports.as_ref())
                .unwrap_or(attachment.attached);
            if is_active && let Some(endpoint) = endpoints.get(&attachment.endpoint()) {
                reports.push(attachment.report(endpoint.mac));
            }
        }
        reports
    }

    /// Returns the names of the host interfaces created by `weave expose`.
    pub fn host_interfaces(&self) -> BTreeSet<String> {
        let saved = self.shared.saved.borrow();
        let on_host = saved.iter().filter(|a| a.is_host());
        on_host.map(|a| a.interface.clone()).collect()
    }

    /// Runs a command and returns the addresses that it added or removed.
    pub async fn command(&self, command: AttachCommand) -> Result<Vec<IpNet>, AttachError> {
        // Spawn a task, so that the command completes even if the caller disconnects.
        let shared = Arc::clone(&self.shared);
        let task = tokio::spawn(async move {
            let _in_progress = shared.commands.read().await;
            shared.execute(command).await
        });
        task.await.map_err(|_| AttachError::Stopped)?
    }
}

impl Shared {
    async fn execute(&self, command: AttachCommand) -> Result<Vec<IpNet>, AttachError> {
        match command {
            AttachCommand::Attach {
                container,
                addresses,
                multicast_route,
                without_dns,
            } => {
                let request = Attachment {
                    multicast: multicast_route,
                    naming: Naming {
                        without_dns,
                        ..Naming::default()
                    },
                    ..Attachment::default()
                };
                self.attach(&container, request, addresses).await
            }
            AttachCommand::Detach {
                container,
                addresses,
            } => self.detach(&container, &addresses).await,

            // The host is treated as a container with a reserved name and no sandbox.
            AttachCommand::Expose {
                addresses,
                masquerade,
                name,
            } => {
                let request = Attachment {
                    container: HOST.to_owned(),
                    name: HOST.to_owned(),
                    masquerade,
                    naming: Naming {
                        names: name.into_iter().collect(),
                        ..Naming::default()
                    },
                    ..Attachment::default()
                };
                self.expose(&request, addresses).await
            }
            AttachCommand::Hide { addresses } => self.hide(addresses).await,
        }
    }

    /// Attaches a container, with the options in `request`.
    async fn attach(
        &self,
        name: &str,
        request: Attachment,
        specs: Vec<AddressSpec>,
    ) -> Result<Vec<IpNet>, AttachError> {
        let Some(container) = self.resolve_container(name).await? else {
            return Err(no_such_container(name));
        };
        check_attachable(name, &container)?;

        let image = container.source_image();
        let labels = self
            .deps
            .workloads
            .resolve(&container.config.labels, &image);
        keys::check_container(&labels.await.map_err(refused)?).map_err(refused)?;

        let request = Attachment {
            name: container.name.trim_start_matches('/').to_owned(),
            container: container.id,
            sandbox: Some(container.network_settings.sandbox_key.into()),
            ..request
        };
        self.add(&request, specs).await
    }

    async fn detach(&self, name: &str, specs: &[AddressSpec]) -> Result<Vec<IpNet>, AttachError> {
        let id = match self.resolve_container(name).await? {
            Some(container) => container.id,
            // A removed container may still hold addresses.
            None => self.resolve_recorded(name).await?,
        };
        self.remove_addresses(&id, specs).await
    }

    async fn resolve_container(&self, name: &str) -> Result<Option<ContainerDetail>, AttachError> {
        let found = self.deps.engine.resolve_container(name).await;
        found.map_err(refused)
    }

    /// Returns the ID of the container that `name` refers to, among those that have attachments.
    async fn resolve_recorded(&self, name: &str) -> Result<String, AttachError> {
        let all = self.all.lock().await;
        let containers = all.iter().filter(|a| !a.is_host());
        let known = containers.map(|a| (a.container.as_str(), a.name.as_str()));

        let id = lookup::resolve(name, known).map_err(refused)?;
        id.map(str::to_owned).ok_or_else(|| no_such_container(name))
    }

    /// Removes a container's or the host's addresses that match `specs`, or all if it is empty.
    async fn remove_addresses(
        &self,
        container: &str,
        specs: &[AddressSpec],
    ) -> Result<Vec<IpNet>, AttachError> {
        let mut all = self.all.lock().await;
        let default = self.deps.default_subnet;
        let is_selected = |a: &Attachment| {
            a.container == container
                && (specs.is_empty() || specs.iter().any(|spec| spec.matches(a.address, default)))
        };
        let (gone, mut left): (Vec<_>, Vec<_>) = all.drain(..).partition(is_selected);

        for attachment in &gone {
            debug!(container = attachment.name, address = %attachment.address, "detaching");

            // The intent lets the garbage collector finish the release if it fails here.
            let scope = attachment.address.addr().into();
            self.intents.add(&attachment.holder, scope);
            self.disconnect(attachment).await;
            self.release(attachment).await;
        }
        self.delete_unused_networks(&gone, &left).await;

        all.append(&mut left);
        self.commit(&all).await?;
        Ok(gone.into_iter().map(|a| a.address).collect())
    }

    async fn release(&self, attachment: &Attachment) {
        let address = attachment.address.addr();
        let ipam = &self.deps.ipam;
        if let Err(error) = ipam.release(&attachment.holder, Some(address)).await {
            let _entered = attachment.span().entered();
            tracing::warn!(%error, %address, "failed to release an address");
        }
    }

    /// Saves the attachments and updates the NAT rules. A failure raises a warning, and the
    /// reconciler retries until it succeeds.
    async fn commit(&self, all: &[Attachment]) -> Result<(), AttachError> {
        // The rules must follow the interfaces even if saving fails.
        let saved = self.save(all);
        let translated = self.sync_nat(all).await;
        let done = saved.and(translated);

        self.needs_commit.store(done.is_err(), Ordering::Relaxed);
        match &done {
            Ok(()) => self.failed_commit.clear(),
            Err(error) => {
                let message = error.to_string();
                let remedy = "the daemon retries every second";
                let warning = Warning::new(Code::ATTACH_FAILED, message, remedy);
                self.failed_commit.set(warning);
            }
        }
        done
    }

    fn save(&self, all: &[Attachment]) -> Result<(), AttachError> {
        self.endpoints.send_replace(attached_endpoints(all));
        let all = all.to_vec();
        self.saved.send_replace(all.clone());

        // The runtime copy wins after a restart, so a command counts as done once that is written.
        // It must follow the interfaces even if the disk is full.
        let durable = DOCUMENT.save(&self.deps.store, &all);
        let runtime = RUNTIME_COPY.save(&self.runtime_store, &all);
        durable
            .and(runtime)
            .map_err(|error| AttachError::Store(error.to_string()))
    }

    /// Updates the masquerading and isolation rules to match the host's exposed addresses.
    async fn sync_nat(&self, all: &[Attachment]) -> Result<(), AttachError> {
        let addresses = masqueraded(all);
        let isolated = isolated(all);
        let translated = blocking(move || expose::set_rules(&addresses, &isolated)).await;
        translated.map_err(refused)
    }
}

/// Checks that an interface can be added to a container, which the user has called `name`.
fn check_attachable(name: &str, container: &ContainerDetail) -> Result<(), AttachError> {
    if let Some(reason) = shares_network(name, &container.host_config.network_mode) {
        return Err(refused(reason));
    }

    if runtime::is_gvisor(&container.host_config.runtime, container.state.pid) {
        return Err(refused(format!(
            "cannot attach container {name}: it runs under gVisor, which ignores interfaces added \
             after the start; start it with `--network` instead"
        )));
    }

    if !container.state.running || container.network_settings.sandbox_key.is_empty() {
        return Err(refused(format!(
            "cannot attach container {name}: it is not running"
        )));
    }
    Ok(())
}

/// Returns an error message if the network mode shares another network namespace.
fn shares_network(name: &str, mode: &str) -> Option<String> {
    if mode == "host" {
        let reason =
            format!("container {name} uses the host's network: use `weave expose` instead");
        return Some(reason);
    }

    // Shorten a full ID as `docker ps` does.
    let reference = mode.strip_prefix("container:")?;
    let other = if reference.len() == 64 {
        lookup::short_id(reference)
    } else {
        reference
    };
    Some(format!(
        "container {name} shares the network of container {other}: attach that container instead"
    ))
}

/// Returns the exposed addresses for whose subnets this host does source NAT.
fn masqueraded(all: &[Attachment]) -> BTreeSet<IpNet> {
    let on_host = all.iter().filter(|a| a.is_host() && a.masquerade);
    on_host.map(|a| a.address).collect()
}

/// Returns the interfaces that only the host itself may use: those not exposed by an address.
fn isolated(all: &[Attachment]) -> BTreeSet<String> {
    all.iter()
        .filter(|a| a.is_for_host_only || (a.docker_network.is_some() && !a.masquerade))
        .map(|a| a.interface.clone())
        .collect()
}

fn no_such_container(name: &str) -> AttachError {
    refused(format!("Docker has no container named {name}"))
}

fn refused(reason: impl ToString) -> AttachError {
    AttachError::Refused(printable(reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_with_a_shared_network_namespace_is_rejected() {
        let reason = |mode: &str| shares_network("web", mode).unwrap_or_default();
        assert!(reason("host").contains("`weave expose`"));
        let id = "3f70e96fa3bd".to_owned() + &"0".repeat(52);
        for (other, called) in [("front", "front"), (&id, "3f70e96fa3bd")] {
            let message = reason(&format!("container:{other}"));
            let expected = format!("of container {called}: attach that container");
            assert!(message.contains(&expected), "{message}");
        }
        assert_eq!([reason("none"), reason("shop")], ["", ""]);
    }
}
