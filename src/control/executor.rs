//! Executes the commands that arrive on the control socket.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::timeout;
use weave_attach::{AttachCommand, AttachError};
use weave_common::peer_address::{MAX_LISTED_PEERS, PeerAddress};
use weave_common::store::StoreError;
use weave_common::task::run_blocking;
use weave_common::types::{PeerId, Secret};
use weave_dns::Dns;
use weave_ipam::IpamError;
use weave_mesh::password::PasswordKey;
use weave_mesh::{Candidate, RotateError};

use super::command::{
    AddressCommand, Command, Component, Control, ControlError, PasswordCommand, PolicyCommand,
};
use super::names::{self, dns_error};
use super::reload::Reloader;
use super::reset::Departure;
use super::targets::Targets;
use super::toggles::Toggles;
use crate::status::render::Section;
use crate::status::{Collector, Report, ReportSource};
use crate::subsystems::Subsystems;

/// How long to wait until a new password is on disk. Less than the timeout of a command, so that
/// the operator learns that it is in effect nevertheless.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);

/// Executes commands by calling the subsystems.
#[derive(Debug)]
pub(crate) struct Executor {
    pub(crate) daemon: Arc<Subsystems>,
    pub(crate) status: Arc<Collector>,
    pub(crate) reloader: Reloader,
    pub(crate) departure: Departure,
    /// Makes the daemon exit for a restart. `None` if there is no supervisor to start it again.
    pub(crate) restart: Option<Arc<Notify>>,
    pub(crate) toggles: Arc<Toggles>,
    /// Serialises updates to the stored targets.
    pub(crate) targets: Mutex<()>,
}

impl ReportSource for Executor {
    async fn report(&self, sections: &[Section]) -> Report {
        self.status.report(sections).await
    }
}

impl Control for Executor {
    async fn command(&self, command: Command) -> Result<Vec<String>, ControlError> {
        match command {
            Command::Connect { peers, replace } => self.connect(peers, replace),
            Command::Forget { peers } => self.forget(peers),
            Command::Ipam(command) => self.addresses(command).await,
            Command::Rmpeer { peer } => {
                self.daemon
                    .ipam
                    .remove_peer(peer)
                    .await
                    .map_err(ipam_error)?;
                self.daemon.mesh.forget(peer);
                self.daemon.free_names_of([peer]);
                Ok(Vec::new())
            }
            Command::Prime => {
                self.daemon.ipam.prime().await.map_err(ipam_error)?;
                Ok(Vec::new())
            }
            Command::Reset => {
                self.departure.start().await?;
                Ok(Vec::new())
            }
            Command::Attachments(command) => self.attach(command).await,
            Command::DnsAdd(args) => names::add(&self.daemon, self.dns()?, args),
            Command::DnsRemove(args) => names::remove(&self.daemon, self.dns()?, args),
            Command::DnsLookup { name } => self.look_up(&name).await.map(to_strings),
            Command::DnsServe => {
                if let Some(dns) = &self.daemon.dns {
                    let refuse = |error| {
                        ControlError::Refused(format!("weaveDNS is not listening: {error}"))
                    };
                    dns.request_server().await.map_err(refuse)?;
                }
                Ok(Vec::new())
            }
            Command::Policy(command) => {
                let json = self.policy(command).await?;
                Ok(vec![json.to_string()])
            }
            Command::Password(command) => self.password(command).await,
            Command::Reload => self.reload().await,
            Command::Restart => self.restart().await,
            Command::Toggle { component, on } => {
                let is_on = self.toggle(component, on)?;
                Ok(vec![is_on.to_string()])
            }
        }
    }
}

fn to_strings<T: ToString>(items: impl IntoIterator<Item = T>) -> Vec<String> {
    items.into_iter().map(|item| item.to_string()).collect()
}

fn ipam_error(error: IpamError) -> ControlError {
    match error {
        IpamError::Stopped => ControlError::Stopped,
        error => ControlError::Refused(error.to_string()),
    }
}

fn attach_error(error: AttachError) -> ControlError {
    match error {
        AttachError::Store(reason) => ControlError::Store(reason),
        AttachError::Refused(reason) => ControlError::Refused(reason),
        AttachError::Stopped => ControlError::Stopped,
    }
}

fn rotate_error(error: RotateError) -> ControlError {
    ControlError::Refused(error.to_string())
}

impl Executor {
    fn connect(&self, peers: Vec<PeerAddress>, replace: bool) -> Result<Vec<String>, ControlError> {
        let configured = self.daemon.loaded.borrow().settings.peers.clone();
        let mut future = run_blocking(|| Targets::load(&self.daemon.store));
        future.connect(peers.clone(), replace, &configured);
        if future.added().count() > MAX_LISTED_PEERS {
            return Err(ControlError::Refused(format!(
                "cannot list more than {MAX_LISTED_PEERS} hosts; a few are enough, because the others \
                 are discovered"
            )));
        }

        // A stranger can generate an identity with a given short ID.
        let status = self.daemon.mesh.status();
        for host in &status.waiting {
            let id = host.id.to_string();
            let is_short_id = |name: String| name.len() >= 8 && name != id && id.starts_with(&name);
            if peers.iter().map(ToString::to_string).any(is_short_id) {
                let text = "cannot admit a host by a part of its ID; use the whole ID that its \
                            `weave launch` has printed";
                return Err(ControlError::Refused(text.to_owned()));
            }
        }

        self.change_targets(|targets, configured| {
            targets.connect(peers.clone(), replace, configured);
            Vec::new()
        })?;

        // Unlike a list in the settings, this command also admits a host that has been replaced.
        self.daemon.mesh.trust_again(&peers);

        // The list does not change if it has had the address of such a host.
        let names = to_strings(peers.iter());
        let listed = status
            .targets
            .iter()
            .filter(|one| names.contains(&one.target));
        let addresses = Vec::from_iter(listed.flat_map(|one| &one.addresses).map(|one| one.ip()));
        let mut admitted = status.waiting;
        admitted.retain(|host| addresses.contains(&host.address));
        Ok(to_strings(admitted.iter().map(|host| &host.nickname)))
    }

    /// Removes `peers` from the targets, and returns those that were not among them.
    fn forget(&self, peers: Vec<PeerAddress>) -> Result<Vec<String>, ControlError> {
        self.change_targets(|targets, configured| {
            let unknown = to_strings(peers.iter().filter(|p| !targets.contains(p, configured)));
            targets.forget(peers, configured);
            unknown
        })
    }

    async fn addresses(&self, command: AddressCommand) -> Result<Vec<String>, ControlError> {
        let result = match command {
            AddressCommand::Allocate { container, subnet } => {
                let allocated = self.daemon.ipam.allocate(container, subnet).await;
                allocated.map(|address| vec![address])
            }
            AddressCommand::Claim { container, address } => {
                let claimed = self.daemon.ipam.claim(container, address, false).await;
                claimed.map(|()| vec![address])
            }
            AddressCommand::Lookup { container } => self.daemon.ipam.lookup(&container),
            AddressCommand::Release { container, address } => {
                let released = self.daemon.ipam.release(&container, address).await;
                released.map(|()| Vec::new())
            }
        };

        result.map(to_strings).map_err(ipam_error)
    }

    async fn policy(&self, command: PolicyCommand) -> Result<Value, ControlError> {
        match command {
            PolicyCommand::Monitor => match self.daemon.policy.monitor().await {
                Ok(is_new) => Ok(is_new.into()),
                Err(error) => Err(ControlError::Refused(error.to_string())),
            },
            PolicyCommand::Locate(service) => Ok(json!(self.daemon.policy.locate(&service).await)),
            PolicyCommand::Identify(service) => {
                let cached = self.daemon.docker.containers.borrow().clone();
                match self.daemon.workloads.of_service(&service, &cached).await {
                    Ok(members) => Ok(json!(members)),
                    Err(error) => Err(ControlError::Refused(error.to_string())),
                }
            }
            PolicyCommand::Violations => Ok(json!(self.daemon.policy.violation_warnings().await)),
            PolicyCommand::Survey => {
                let names = self.daemon.mesh.status().nicknames();
                let mut survey = self.daemon.policy.survey(|peer| names.unique(peer)).await;
                survey.swarm_services = self.daemon.workloads.services().names();
                Ok(json!(survey))
            }
            PolicyCommand::Decide {
                segment,
                from,
                to,
                traffic,
            } => Ok(json!(
                self.daemon.policy.decide(&segment, from, to, traffic)
            )),
            PolicyCommand::AnnounceTrace { sandbox, name } => {
                let container = self.daemon.egress.container(&sandbox);
                if let (Some(container), Some(name)) = (&container, name) {
                    container.announce_lookup(name);
                }
                Ok(container.is_some().into())
            }
            PolicyCommand::AnnounceProbe {
                sandbox,
                name,
                probe,
            } => {
                let Some(container) = self.daemon.egress.container(&sandbox) else {
                    return Ok(Value::Null);
                };
                match container.announce_probe(name, probe).await {
                    Ok(explanation) => Ok(json!(explanation)),
                    Err(error) => Err(ControlError::Refused(format!(
                        "cannot prepare the container's gateway for a probe: {error}; see `weave \
                         status`, and try again"
                    ))),
                }
            }
            PolicyCommand::DecideLookup { sandbox, name } => {
                let container = self.daemon.egress.container(&sandbox);
                Ok(json!(
                    container.map(|one| one.allowlist().decide_name(&name))
                ))
            }
        }
    }

    async fn password(&self, command: PasswordCommand) -> Result<Vec<String>, ControlError> {
        match command {
            PasswordCommand::Show => {
                let password = self.daemon.mesh.password().map_err(rotate_error)?;
                Ok(vec![password.reveal().to_owned()])
            }
            PasswordCommand::Knows(password) => {
                let is_known = run_blocking(|| self.daemon.mesh.knows_password(&password));
                Ok(vec![is_known.to_string()])
            }
            PasswordCommand::Candidates => Ok(vec![json!(self.candidates()).to_string()]),
            PasswordCommand::Removals => Ok(vec![json!(self.daemon.mesh.removals()).to_string()]),
            PasswordCommand::Rotate {
                keep,
                remove,
                password,
            } => {
                self.rotate(&keep, &remove, password.as_ref()).await?;
                Ok(Vec::new())
            }
            PasswordCommand::Evict(peers) => {
                let ipam = &self.daemon.ipam;
                ipam.remove_peers(&peers).await.map_err(ipam_error)?;
                for peer in &peers {
                    self.daemon.mesh.remove_without_password(*peer);
                }
                self.daemon.free_names_of(peers);
                Ok(Vec::new())
            }
            PasswordCommand::Reclaim(peers) => {
                let removed = &peers & &self.daemon.mesh.removed();
                self.daemon
                    .ipam
                    .remove_peers(&removed)
                    .await
                    .map_err(ipam_error)?;
                Ok(Vec::new())
            }
        }
    }

    /// Returns the mesh's peers, and those of which only their IP ranges remain.
    fn candidates(&self) -> Vec<Candidate> {
        let mut candidates = self.daemon.mesh.candidates();
        let mut listed = self.daemon.mesh.removed();
        listed.extend(candidates.iter().map(|candidate| candidate.peer.id));

        let Ok(ipam) = self.daemon.ipam.status() else {
            return candidates;
        };
        for owner in ipam.subnets.into_iter().flat_map(|status| status.peers) {
            if listed.insert(owner.peer) {
                candidates.push(Candidate::without_records(owner.peer, owner.nickname));
                continue;
            }

            // Only the ring remembers the name of a peer that has been offline since this boot.
            for Candidate { peer, .. } in &mut candidates {
                if peer.id == owner.peer && peer.nickname.is_empty() {
                    peer.nickname.clone_from(&owner.nickname);
                }
            }
        }
        candidates
    }

    async fn rotate(
        &self,
        keep: &BTreeSet<PeerId>,
        remove: &BTreeSet<PeerId>,
        password: Option<&Secret>,
    ) -> Result<(), ControlError> {
        let key = match password {
            Some(password) => run_blocking(|| PasswordKey::derive(password)).map_err(|error| {
                ControlError::Refused(format!("failed to derive a key from the password: {error}"))
            })?,
            None => self.daemon.mesh.random_key().map_err(rotate_error)?,
        };

        // Unlike other commands, this one takes effect first: a full disk must not keep a thief in.
        self.daemon
            .mesh
            .rotate(key, keep, remove)
            .map_err(rotate_error)?;
        self.daemon.free_names_of(remove.iter().copied());
        if timeout(STORE_TIMEOUT, self.daemon.mesh.stored())
            .await
            .is_err()
        {
            return Err(ControlError::Refused(
                "the change is in effect, but this host has not stored it, and would have to learn \
                 of it from another host after a restart; see `weave status` for the cause"
                    .to_owned(),
            ));
        }
        Ok(())
    }

    async fn attach(&self, mut command: AttachCommand) -> Result<Vec<String>, ControlError> {
        if let AttachCommand::Expose {
            name: Some(name), ..
        } = &mut command
        {
            *name = self.dns()?.qualify(name).map_err(dns_error)?;
        }

        let addresses = self.daemon.attachments.command(command).await;
        addresses.map(to_strings).map_err(attach_error)
    }

    async fn reload(&self) -> Result<Vec<String>, ControlError> {
        self.reloader.reload().await?;

        // `weave launch` may also have deleted the stored targets.
        self.change_targets(|_, _| Vec::new())
    }

    async fn restart(&self) -> Result<Vec<String>, ControlError> {
        let Some(restart) = &self.restart else {
            let reason = "cannot restart the daemon: it is not the plugin".to_owned();
            return Err(ControlError::Refused(reason));
        };

        restart.notify_one();
        std::future::pending().await
    }

    /// Resolves a name in weaveDNS, or else as that of a service on an exposed swarm network.
    ///
    /// weaveDNS lacks a service whose tasks are not healthy yet, or run only on hosts that register
    /// no names for them. The host then gets the addresses of the tasks.
    async fn look_up(&self, name: &str) -> Result<Vec<IpAddr>, ControlError> {
        let mut addresses = super::lookup::resolve(&self.daemon, self.dns()?, name)?;

        let mut exposed = BTreeSet::new();
        for attached in self.daemon.attachments.endpoints().borrow().values() {
            if attached.segment.is_swarm() {
                exposed.insert(attached.segment.clone());
            }
        }
        if !addresses.is_empty() || exposed.is_empty() {
            return Ok(addresses);
        }

        let tasks = self.daemon.policy.locate(name).await;
        for endpoint in self.status.report(&[Section::Endpoints]).await.endpoints {
            if exposed.contains(&endpoint.segment) && tasks.contains_key(endpoint.endpoint.short())
            {
                addresses.extend(endpoint.addresses);
            }
        }
        Ok(addresses)
    }

    fn toggle(&self, component: Component, on: Option<bool>) -> Result<bool, ControlError> {
        self.toggles.switch(component, on)
    }

    fn dns(&self) -> Result<&Dns, ControlError> {
        let reason = "weaveDNS is disabled: set WEAVE_DNS=true to enable it";
        let off = || ControlError::Refused(reason.to_owned());
        self.daemon.dns.as_ref().ok_or_else(off)
    }

    /// Applies `change` to the stored targets and passes the result to the mesh.
    fn change_targets(
        &self,
        change: impl FnOnce(&mut Targets, &[PeerAddress]) -> Vec<String>,
    ) -> Result<Vec<String>, ControlError> {
        let write = || -> Result<_, StoreError> {
            let _guard = self.targets.lock();
            let configured = self.daemon.loaded.borrow().settings.peers.clone();
            let stored = Targets::load(&self.daemon.store);
            let mut overrides = stored.clone();
            let output = change(&mut overrides, &configured);
            if overrides != stored {
                overrides.save(&self.daemon.store)?;
            }

            // The mesh is told only after saving, so that a failed command changes nothing.
            for (source, targets) in overrides.by_source(&configured) {
                self.daemon.mesh.set_targets(source, targets);
            }
            Ok(output)
        };

        run_blocking(write).map_err(|error| ControlError::Store(error.to_string()))
    }
}
