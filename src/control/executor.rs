//! Executes the commands that arrive on the control socket.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Value, json};

use super::command::{
    AddressCommand, Command, Component, Control, ControlError, DnsEntryArgs, PolicyCommand,
};
use super::targets::Targets;
use super::toggles::Toggles;
use crate::attach::{AttachCommand, AttachError, Attachments};
use crate::common::lookup;
use crate::common::store::{Store, StoreError};
use crate::common::task::run_blocking;
use crate::common::types::PeerId;
use crate::common::warnings::{Warning, Warnings};
use crate::config::PeerAddress;
use crate::dns::{Dns, DnsError, NameRequest};
use crate::ipam::{Ipam, IpamError};
use crate::mesh::Mesh;
use crate::policy::Enforcer;
use crate::status::render::Section;
use crate::status::{Collector, Report, ReportSource};

/// Executes commands by calling the subsystems.
#[derive(Debug)]
pub struct Executor {
    pub(crate) status: Arc<Collector>,
    /// The peers from the settings.
    pub(crate) configured_peers: Vec<PeerAddress>,
    pub(crate) store: Store,
    pub(crate) warnings: Warnings,
    pub(crate) toggles: Arc<Toggles>,
    pub(crate) mesh: Mesh,
    pub(crate) ipam: Ipam,
    pub(crate) policy: Enforcer,
    /// The weaveDNS server, if enabled.
    pub(crate) dns: Option<Dns>,
    pub(crate) attachments: Attachments,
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
            Command::Connect { peers, replace } => {
                let connect = |targets: &mut Targets, configured: &[PeerAddress]| {
                    targets.connect(peers, replace, configured);
                    Vec::new()
                };
                self.change_targets(connect)
            }
            Command::Forget { peers } => {
                let forget = |targets: &mut Targets, configured: &[PeerAddress]| {
                    let unknown = peers.iter().filter(|p| !targets.contains(p, configured));
                    let unknown = to_strings(unknown);
                    targets.forget(peers, configured);
                    unknown
                };
                self.change_targets(forget)
            }
            Command::Ipam(command) => self.addresses(command).await,
            Command::Rmpeer { peer } => self.remove_peer(&peer).await.map(no_output),
            Command::Prime => self.ipam.prime().await.map(no_output).map_err(ipam_error),
            Command::Reset => {
                self.toggles.leave();
                self.ipam.reset().await.map(no_output).map_err(ipam_error)
            }
            Command::Attachments(command) => self.attach(command).await,
            Command::DnsAdd(args) => {
                let added = self.dns()?.add(request(args)?);
                added.map(no_output).map_err(dns_error)
            }
            Command::DnsRemove(args) => {
                let removed = self.dns()?.remove(request(args)?);
                removed.map(no_output).map_err(dns_error)
            }
            Command::DnsLookup { name } => Ok(to_strings(self.dns()?.lookup(&name))),
            Command::Policy(command) => self
                .policy(command)
                .await
                .map(|json| vec![json.to_string()]),
            Command::Switch { part, on } => self.switch(part, on).map(to_strings),
        }
    }
}

fn to_strings<T: ToString>(items: impl IntoIterator<Item = T>) -> Vec<String> {
    items.into_iter().map(|item| item.to_string()).collect()
}

/// The response to a command that has no output.
fn no_output((): ()) -> Vec<String> {
    Vec::new()
}

fn ipam_error(error: IpamError) -> ControlError {
    match error {
        IpamError::Stopped => ControlError::Stopped,
        error => ControlError::Refused(error.to_string()),
    }
}

/// Splits the arguments of `dns-add` or `dns-remove` into IP addresses and a container.
fn request(args: DnsEntryArgs) -> Result<NameRequest, ControlError> {
    let mut request = NameRequest {
        name: args.name,
        ..NameRequest::default()
    };
    for arg in args.what {
        if let Ok(address) = arg.parse::<IpAddr>() {
            request.addresses.insert(address);
        } else if let Some(first) = request.container.replace(arg.clone()) {
            let reason = format!("expected one container, got {first} and {arg}");
            return Err(ControlError::Refused(reason));
        }
    }
    Ok(request)
}

fn attach_error(error: AttachError) -> ControlError {
    match error {
        AttachError::Store(reason) => ControlError::Store(reason),
        AttachError::Refused(reason) => ControlError::Refused(reason),
        AttachError::Stopped => ControlError::Stopped,
    }
}

fn dns_error(error: DnsError) -> ControlError {
    match error {
        DnsError::Store(error) => ControlError::Store(error.to_string()),
        error => ControlError::Refused(error.to_string()),
    }
}

impl Executor {
    async fn addresses(&self, command: AddressCommand) -> Result<Vec<String>, ControlError> {
        let ipam = &self.ipam;
        let result = match command {
            AddressCommand::Allocate { container, subnet } => {
                let allocated = ipam.allocate(container, subnet).await;
                allocated.map(|address| vec![address])
            }
            AddressCommand::Claim { container, address } => {
                let claimed = ipam.claim(container, address, false).await;
                claimed.map(|()| vec![address])
            }
            AddressCommand::Lookup { container } => ipam.lookup(&container),
            AddressCommand::Release { container, address } => {
                let released = ipam.release(&container, address).await;
                released.map(|()| Vec::new())
            }
        };
        result.map(to_strings).map_err(ipam_error)
    }

    async fn policy(&self, command: PolicyCommand) -> Result<Value, ControlError> {
        match command {
            PolicyCommand::Monitor => match self.policy.monitor().await {
                Ok(is_new) => Ok(is_new.into()),
                Err(error) => Err(ControlError::Refused(error.to_string())),
            },
            PolicyCommand::Locate(service) => Ok(json!(self.policy.locate(&service).await)),
            PolicyCommand::Violations => Ok(json!(self.policy.violation_warnings().await)),
            PolicyCommand::Survey => {
                let names = self.mesh.status().nicknames();
                Ok(json!(self.policy.survey(|peer| names.unique(peer)).await))
            }
            PolicyCommand::Decide {
                segment,
                from,
                to,
                traffic,
            } => Ok(json!(self.policy.decide(&segment, from, to, traffic))),
        }
    }

    async fn attach(&self, mut command: AttachCommand) -> Result<Vec<String>, ControlError> {
        if let AttachCommand::Expose {
            name: Some(name), ..
        } = &mut command
        {
            *name = self.dns()?.qualify(name).map_err(dns_error)?;
        }
        let addresses = self.attachments.command(command).await;
        addresses.map(to_strings).map_err(attach_error)
    }

    fn switch(&self, part: Component, on: Option<bool>) -> Result<[bool; 1], ControlError> {
        let is_on = self.toggles.switch(part, on)?;
        // Saving has replaced the document if it was unreadable.
        self.warnings.clear("parts");
        Ok([is_on])
    }

    fn dns(&self) -> Result<&Dns, ControlError> {
        let reason = "weaveDNS is disabled: set WEAVE_DNS=true to enable it";
        let off = || ControlError::Refused(reason.to_owned());
        self.dns.as_ref().ok_or_else(off)
    }

    async fn remove_peer(&self, name: &str) -> Result<(), ControlError> {
        let peer = self.find_dead_peer(name)?;
        self.ipam.remove_peer(peer).await.map_err(ipam_error)?;
        self.mesh.forget(peer);
        Ok(())
    }

    /// Resolves a nickname or ID to exactly one unreachable peer, searching both the mesh's peers
    /// and the owners of IP ranges.
    fn find_dead_peer(&self, name: &str) -> Result<PeerId, ControlError> {
        let refuse = |reason| Err(ControlError::Refused(reason));

        let mut known = Vec::new();
        for peer in self.mesh.status().peers {
            known.push((peer.id, peer.nickname, peer.reachable));
        }
        for space in self.ipam.status().into_iter().flat_map(|ipam| ipam.spaces) {
            for owner in space.peers {
                known.push((owner.peer, owner.nickname, owner.reachable));
            }
        }

        let mut reachable = BTreeSet::new();
        for (id, _, is_reachable) in &known {
            if *is_reachable {
                reachable.insert(*id);
            }
        }

        // A reinstalled host has the same nickname as the dead peer that it replaces.
        let is_dead_duplicate =
            |id: &PeerId, nickname: &str| nickname == name && !reachable.contains(id);
        if known
            .iter()
            .any(|(id, nickname, _)| is_dead_duplicate(id, nickname))
        {
            known.retain(|(id, nickname, _)| nickname != name || !reachable.contains(id));
        }

        let ids: Vec<_> = known.iter().map(|(id, ..)| id.to_string()).collect();
        let objects = ids
            .iter()
            .zip(&known)
            .map(|(id, (_, nickname, _))| (id.as_str(), nickname.as_str()));
        let found = lookup::resolve(name, objects)
            .map_err(|error| ControlError::Refused(error.to_string()))?;

        match found.and_then(|id| id.parse::<PeerId>().ok()) {
            None => refuse(format!(
                "no such peer: {name}; run `weave status ipam` to list the peers that own addresses"
            )),
            Some(peer) if peer == self.mesh.id() => refuse(format!(
                "cannot remove {name}: it is this host; run `weave reset` to transfer its addresses"
            )),
            Some(peer) if reachable.contains(&peer) => refuse(format!(
                "cannot remove {name}: it is still reachable; stop it first, or run `weave reset` on it"
            )),
            Some(peer) => Ok(peer),
        }
    }

    fn change_targets(
        &self,
        change: impl FnOnce(&mut Targets, &[PeerAddress]) -> Vec<String>,
    ) -> Result<Vec<String>, ControlError> {
        let (store, warnings) = (&self.store, &self.warnings);
        let write = || -> Result<_, StoreError> {
            let _guard = self.targets.lock();
            let mut overrides = Targets::load(store)?;
            let output = change(&mut overrides, &self.configured_peers);
            overrides.save(store)?;
            for (source, targets) in overrides.by_source(&self.configured_peers) {
                self.mesh.set_targets(source, targets);
            }
            Ok(output)
        };
        let output = run_blocking(write).map_err(|error| {
            let remedy = "free up disk space or repair the file, then repeat the command";
            warnings.set("targets", Warning::new(error.to_string(), remedy));
            ControlError::Store(error.to_string())
        })?;
        warnings.clear("targets");
        Ok(output)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_split_into_addresses_and_container() {
        let args = |what: &[&str]| DnsEntryArgs {
            what: what.iter().map(|arg| (*arg).to_owned()).collect(),
            name: None,
        };
        let parsed = request(args(&["10.1.0.1", "shop", "fd00::1"])).unwrap();
        assert_eq!(parsed.container.as_deref(), Some("shop"));
        assert_eq!(parsed.addresses.len(), 2);
        assert!(request(args(&["shop", "store"])).is_err());
    }
}
