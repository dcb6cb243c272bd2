//! What operators attach beside Docker: containers, and this host.
//!
//! Each address is an endpoint like Docker's own, on the segment of its subnet, and so on that of
//! any network with this subnet. The container's end of its veth pair is moved by us in place of
//! Docker. It goes with the container's namespace; then so does the endpoint. The container keeps
//! its address until it is removed, so that it can be attached again as it was.

mod ensure;
pub(crate) mod expose;
mod gc;
mod given_away;
mod interface;
mod keeper;
mod record;
mod runtime;
mod wrong_subnet;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ipnet::IpNet;
use tokio::sync::{Mutex, RwLock, watch};

use self::gc::Intents;
pub(super) use self::record::is_of_attachments;
use self::record::{Attachment, HOST, Naming, attached_endpoints, holder};
use crate::config::Paths;
use crate::control::report::AttachmentReport;
use crate::control::{AttachCommand, ControlError, Warning, Warnings};
use crate::datapath::HostDatapath;
use crate::docker::engine::{ContainerDetail, Engine, Network};
use crate::docker::watch::names::AttachedEndpoints;
use crate::gather::Gather;
use crate::ipam::Ipam;
use crate::network::{AddressSpec, NetworkStatus, Networks};
use crate::store::Store;
use crate::task::{self, blocking};
use crate::types::NetworkId;

/// The name of the document.
const DOCUMENT: &str = "attachments";

/// What warnings are about: what an earlier start of the daemon left, and what is tried again.
const UNREAD: &str = "stored attachments";
const UNFINISHED: &str = "unfinished attachments";

/// The attachments; cloning gives another handle.
#[derive(Debug, Clone)]
pub(super) struct Attachments {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    parts: Parts,
    run_dir: PathBuf,
    /// Held while devices or addresses change hands.
    all: Mutex<Vec<Attachment>>,
    /// The attachments as they were stored last, for readers that must not wait for the lock.
    saved: watch::Sender<Vec<Attachment>>,
    endpoints: watch::Sender<AttachedEndpoints>,
    /// Whether [`Shared::take_note`] has to be tried again.
    unfinished: AtomicBool,
    /// Held for reading by each command and for writing by the garbage collector, which must not
    /// mistake a command in progress for an interrupted one.
    commands: RwLock<()>,
    intents: Intents,
    /// Whether the stored attachments could not be read, so that any endpoint may be in use.
    is_incomplete: bool,
}

/// The other parts of the daemon that attachments work with.
#[derive(Debug)]
pub(super) struct Parts {
    pub(super) engine: Engine,
    pub(super) ipam: Ipam,
    pub(super) networks: Networks,
    pub(super) datapath: Arc<HostDatapath>,
    pub(super) store: Store,
    pub(super) default_subnet: IpNet,
    pub(super) warnings: Warnings,
}

impl Attachments {
    /// Loads the attachments that an earlier start of the daemon stored.
    pub(super) fn load(parts: Parts, paths: &Paths) -> Self {
        let stored = parts.store.load(DOCUMENT);
        let is_incomplete = stored.is_err();
        let all: Vec<Attachment> = match stored {
            Ok(all) => all.unwrap_or_default(),
            Err(error) => {
                let remedy = "remove the file and repeat `weave attach` and `weave expose`";
                parts
                    .warnings
                    .set(UNREAD, Warning::new(error.to_string(), remedy));
                Vec::new()
            }
        };
        let shared = Shared {
            commands: RwLock::new(()),
            intents: Intents::load(parts.store.clone()),
            is_incomplete,
            parts,
            run_dir: paths.run(),
            endpoints: watch::channel(attached_endpoints(&all)).0,
            saved: watch::channel(all.clone()).0,
            all: Mutex::new(all),
            unfinished: AtomicBool::new(false),
        };
        Self {
            shared: Arc::new(shared),
        }
    }

    /// What is attached, by endpoint, now and whenever that changes.
    pub(super) fn endpoints(&self) -> watch::Receiver<AttachedEndpoints> {
        self.shared.endpoints.subscribe()
    }

    /// The containers that keep addresses.
    pub(super) fn holders(&self) -> BTreeSet<String> {
        let saved = self.shared.saved.borrow();
        saved.iter().map(|a| a.holder.clone()).gather()
    }

    /// The current attachments, for status.
    pub(super) async fn report(&self) -> Vec<AttachmentReport> {
        let ports = self.shared.ports().await;
        let saved = self.shared.saved.borrow();
        saved
            .iter()
            .filter(|a| a.has_port(ports.as_ref()).unwrap_or(a.attached))
            .map(Attachment::report)
            .collect()
    }

    /// The interfaces by which this host is on networks of ours.
    pub(super) fn interfaces_of_host(&self) -> BTreeSet<String> {
        let saved = self.shared.saved.borrow();
        let of_host = saved.iter().filter(|a| a.is_of_host());
        of_host.map(|a| a.interface.clone()).gather()
    }

    /// Does what an operator asks.
    pub(super) async fn command(&self, command: AttachCommand) -> Result<Vec<IpNet>, ControlError> {
        // What was begun is finished, also when the caller gives up.
        let shared = Arc::clone(&self.shared);
        let task = task::spawn(async move {
            let _in_progress = shared.commands.read().await;
            match command {
                AttachCommand::Attach {
                    container,
                    addresses,
                    multicast_route,
                    without_dns,
                } => {
                    let asked = Attachment {
                        multicast: multicast_route,
                        naming: Naming {
                            without_dns,
                            ..Naming::default()
                        },
                        ..Attachment::default()
                    };
                    shared.attach(&container, asked, addresses).await
                }
                AttachCommand::Detach {
                    container,
                    addresses,
                } => shared.detach(&container, &addresses).await,
                AttachCommand::Expose {
                    addresses,
                    masquerade,
                    name,
                } => {
                    let asked = Attachment {
                        container: HOST.to_owned(),
                        name: HOST.to_owned(),
                        masquerade,
                        naming: Naming {
                            names: name.into_iter().gather(),
                            ..Naming::default()
                        },
                        ..Attachment::default()
                    };
                    shared.add(&asked, addresses).await
                }
                AttachCommand::Hide { addresses } => shared.remove_of(HOST, &addresses).await,
            }
        });
        task.await.map_err(|_| ControlError::Stopped)?
    }
}

impl Shared {
    /// Gives a container addresses. `asked` says how.
    async fn attach(
        &self,
        name: &str,
        asked: Attachment,
        specs: Vec<AddressSpec>,
    ) -> Result<Vec<IpNet>, ControlError> {
        let container = self.container(name).await?;
        if let Some(reason) = shares_network(name, &container.host_config.network_mode) {
            return Err(refused(reason));
        }
        if runtime::is_gvisor(&container) {
            return Err(refused(format!(
                "cannot attach container {name}: it runs under gVisor, which ignores interfaces \
                 added after the start; start it with `--network` instead"
            )));
        }
        let sandbox = container.network_settings.sandbox_key;
        if !container.state.running || sandbox.is_empty() {
            return Err(refused(format!(
                "container {name} does not run: only a running one can be attached"
            )));
        }
        let asked = Attachment {
            name: container.name.trim_start_matches('/').to_owned(),
            container: container.id,
            sandbox: Some(sandbox.into()),
            ..asked
        };
        self.add(&asked, specs).await
    }

    async fn detach(&self, name: &str, specs: &[AddressSpec]) -> Result<Vec<IpNet>, ControlError> {
        let id = match self.parts.engine.container(name).await {
            Ok(container) => container.id,
            // One that is gone may still keep addresses.
            Err(error) if error.is_not_found() => {
                let all = self.all.lock().await;
                let known = |a: &&Attachment| a.name == name || a.container.starts_with(name);
                match all.iter().find(known) {
                    Some(attachment) => attachment.container.clone(),
                    None => return Err(refused(format!("docker knows no container {name}"))),
                }
            }
            Err(error) => return Err(refused(error)),
        };
        self.remove_of(&id, specs).await
    }

    /// Gives a container, or this host, addresses; those that it has already are left as they are. `asked` says the rest.
    async fn add(
        &self,
        asked: &Attachment,
        mut specs: Vec<AddressSpec>,
    ) -> Result<Vec<IpNet>, ControlError> {
        if specs.is_empty() {
            specs.push(AddressSpec::Default);
        }
        // Getting an address may take until other peers answer. So it comes before the lock, and only this caller
        // waits.
        let mut wanted = Vec::new();
        let granted = match self.claim(asked, specs, &mut wanted).await {
            Ok(()) => self.plug_all(&wanted).await,
            Err(error) => Err(error),
        };
        if granted.is_err() {
            let all = self.all.lock().await;
            for wanted in &wanted {
                if !all.iter().any(|known| known.is_same(wanted)) {
                    self.release(wanted).await;
                }
            }
        }
        granted
    }

    /// Has the allocator hold addresses. Those that it holds are in `wanted` also when another one fails.
    async fn claim(
        &self,
        asked: &Attachment,
        specs: Vec<AddressSpec>,
        wanted: &mut Vec<Attachment>,
    ) -> Result<(), ControlError> {
        let of_docker = self.networks_of_docker().await;
        for spec in specs {
            self.check(&spec, of_docker.as_ref())?;
            let holder = self.holder(&asked.container, &spec);
            self.prepare_allocation(&holder, &spec);
            let address = self.address(&holder, &spec).await?;
            let new = Attachment {
                holder,
                address,
                ..asked.clone()
            };
            let is_known = self.saved.borrow().iter().any(|known| known.is_same(&new));
            wanted.push(new);
            if !is_known
                && let Some((status, networks)) = &of_docker
                && let Some(reason) = given_away::find(address, status, networks)
            {
                return Err(refused(reason));
            }
        }
        Ok(())
    }

    /// Makes the interfaces of these attachments what they should be.
    async fn plug_all(&self, wanted: &[Attachment]) -> Result<Vec<IpNet>, ControlError> {
        let mut all = self.all.lock().await;
        let ports = self.ports().await;
        let mut done = Ok(());
        for wanted in wanted {
            let address = wanted.address;
            let has_it = |a: &&Attachment| a.attached && a.address == address;
            let mut others = all.iter().filter(|a| a.container != wanted.container);
            if let Some(other) = others.find(has_it) {
                let name = &other.name;
                done = Err(refused(format!("address {address} is used by {name}")));
                break;
            }
            let known = all.iter().position(|known| known.is_same(wanted));
            let mut new = match known {
                Some(known) => all[known].updated(wanted),
                None => wanted.clone(),
            };
            let has_port = new.has_port(ports.as_ref());
            done = self.ensure(&mut new, has_port, true).await.map(drop);
            if done.is_err() {
                break;
            }
            match known {
                Some(known) => all[known] = new,
                None => all.push(new),
            }
        }
        // What was done before something failed is remembered as well.
        self.take_note(&all).await?;
        done?;
        self.parts.warnings.clear(UNREAD);
        Ok(wanted.iter().map(|attachment| attachment.address).collect())
    }

    /// This host's segments and Docker's networks. Without an answer, any address is accepted.
    async fn networks_of_docker(&self) -> Option<(NetworkStatus, Vec<Network>)> {
        let networks = self.parts.engine.all_networks().await.ok()?;
        Some((self.parts.networks.status(), networks))
    }

    /// Refuses a given address that reaches nobody and looks like a mistake.
    fn check(
        &self,
        spec: &AddressSpec,
        of_docker: Option<&(NetworkStatus, Vec<Network>)>,
    ) -> Result<(), ControlError> {
        let (AddressSpec::Exact(given) | AddressSpec::Subnet(given)) = spec else {
            return Ok(());
        };
        let is_known = |a: &Attachment| a.address.trunc() == given.trunc();
        if self.saved.borrow().iter().any(is_known) {
            return Ok(());
        }
        let Some((status, networks)) = of_docker else {
            return Ok(());
        };
        let name = |id: &NetworkId| {
            let network = networks.iter().find(|network| network.id == id.as_str());
            network.map(|network| network.name.clone())
        };
        match wrong_subnet::find(spec, self.parts.default_subnet, status, name) {
            None => Ok(()),
            Some(mistake) => Err(refused(mistake)),
        }
    }

    /// The name under which the allocator has the holder of such an address.
    fn holder(&self, container: &str, spec: &AddressSpec) -> String {
        let saved = self.saved.borrow();
        let same =
            |a: &&Attachment| a.container == container && *spec == AddressSpec::Exact(a.address);
        match saved.iter().find(same) {
            Some(known) => known.holder.clone(),
            None => holder(container, spec),
        }
    }

    /// Has an allocator that has begun anew know again what somebody has, who would get another address otherwise.
    async fn claim_again(&self, holder: &str) {
        let saved = self.saved.borrow().clone();
        for known in saved.iter().filter(|a| a.attached && a.holder == holder) {
            let claimed = self
                .parts
                .ipam
                .claim(holder.to_owned(), known.address, true);
            if let Err(error) = claimed.await {
                tracing::debug!(%error, address = %known.address, "not claimed again");
            }
        }
    }

    async fn address(&self, holder: &str, spec: &AddressSpec) -> Result<IpNet, ControlError> {
        let holder = holder.to_owned();
        if !matches!(spec, AddressSpec::Exact(_)) {
            self.claim_again(&holder).await;
        }
        let granted = match spec {
            AddressSpec::Exact(address) => {
                let claimed = self.parts.ipam.claim(holder, *address, false).await;
                claimed.map(|()| *address)
            }
            AddressSpec::Subnet(subnet) => self.parts.ipam.allocate(holder, Some(*subnet)).await,
            AddressSpec::Default => self.parts.ipam.allocate(holder, None).await,
        };
        granted.map_err(refused)
    }

    /// Takes the addresses that are meant from a container, or from this host.
    async fn remove_of(
        &self,
        container: &str,
        specs: &[AddressSpec],
    ) -> Result<Vec<IpNet>, ControlError> {
        let mut all = self.all.lock().await;
        let default = self.parts.default_subnet;
        let meant = |a: &Attachment| {
            a.container == container
                && (specs.is_empty() || specs.iter().any(|spec| spec.matches(a.address, default)))
        };
        let (gone, mut left): (Vec<_>, Vec<_>) = all.drain(..).partition(meant);
        for attachment in &gone {
            let scope = attachment.address.addr().into();
            self.intents.add(&attachment.holder, scope);
            self.unplug(attachment).await;
            self.release(attachment).await;
        }
        self.drop_networks(&gone, &left).await;
        all.append(&mut left);
        self.take_note(&all).await?;
        Ok(gone.into_iter().map(|a| a.address).collect())
    }

    async fn release(&self, attachment: &Attachment) {
        let address = attachment.address.addr();
        let released = self
            .parts
            .ipam
            .release(&attachment.holder, Some(address))
            .await;
        if let Err(error) = released {
            tracing::warn!(%error, %address, "an address was not given back");
        }
    }

    async fn container(&self, name: &str) -> Result<ContainerDetail, ControlError> {
        let found = self.parts.engine.container(name).await;
        found.map_err(|error| match error.is_not_found() {
            true => refused(format!("docker knows no container {name}")),
            false => refused(error),
        })
    }

    /// Remembers what is attached, and brings the translation of addresses in line with it. What
    /// fails is told, and tried again until it succeeds.
    async fn take_note(&self, all: &[Attachment]) -> Result<(), ControlError> {
        let saved = self.save(all);
        let done = saved.and(self.translate(all).await);
        self.unfinished.store(done.is_err(), Ordering::Relaxed);
        match &done {
            Ok(()) => self.parts.warnings.clear(UNFINISHED),
            Err(error) => {
                let warning = Warning::new(error.to_string(), "it is tried again every second");
                self.parts.warnings.set(UNFINISHED, warning);
            }
        }
        done
    }

    fn save(&self, all: &[Attachment]) -> Result<(), ControlError> {
        self.endpoints.send_replace(attached_endpoints(all));
        self.saved.send_replace(all.to_vec());
        let saved = self.parts.store.save(DOCUMENT, all);
        saved.map_err(|error| ControlError::Store(error.to_string()))
    }

    /// Brings the translation of addresses in line with what this host has.
    async fn translate(&self, all: &[Attachment]) -> Result<(), ControlError> {
        let subnets = masqueraded(all);
        let translated = blocking(move || expose::masquerade(&subnets)).await;
        translated.map_err(refused)
    }
}

/// Says whose network a container of this mode has, if it has none of its own.
fn shares_network(name: &str, mode: &str) -> Option<String> {
    if mode == "host" {
        let reason = format!("container {name} has this host's own network: use `weave expose`");
        return Some(reason);
    }
    let other = mode.strip_prefix("container:")?;
    // Of an identifier the part that `docker ps` shows is enough.
    let short = other.get(..12).filter(|_| other.len() == 64);
    let other = short.unwrap_or(other);
    Some(format!(
        "container {name} has the network of container {other}: attach that one"
    ))
}

/// The subnets whose addresses are translated where this host stands between them and the world.
fn masqueraded(all: &[Attachment]) -> BTreeSet<IpNet> {
    let of_host = all.iter().filter(|a| a.is_of_host() && a.masquerade);
    of_host.map(|a| a.address.trunc()).gather()
}

fn refused(reason: impl ToString) -> ControlError {
    ControlError::Refused(reason.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_without_a_network_of_its_own_is_not_attached() {
        let reason = |mode: &str| shares_network("web", mode).unwrap_or_default();
        assert!(reason("host").contains("`weave expose`"));
        let id = "3f70e96fa3bd".to_owned() + &"0".repeat(52);
        for (other, called) in [("front", "front"), (&id, "3f70e96fa3bd")] {
            let told = reason(&format!("container:{other}"));
            let expected = format!("of container {called}: attach that one");
            assert!(told.contains(&expected), "{told}");
        }
        assert_eq!([reason("none"), reason("shop")], ["", ""]);
    }
}
