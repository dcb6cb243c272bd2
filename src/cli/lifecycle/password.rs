//! The password of a launch, and how it relates to the one that the host has.

use std::collections::BTreeSet;
use std::env;
use std::net::SocketAddr;
use std::path::PathBuf;

use futures_util::future::join_all;
use weave_common::paths::Paths;
use weave_common::peer_address::Host;
use weave_common::store::{Store, StoreError};
use weave_config::{InvalidSetting, RawSettings, Settings};
use weave_docker::engine::Engine;
use weave_mesh::password::{PasswordKey, PasswordKeys};
use weave_mesh::session::probe;
use weave_resolver::Resolver;

use super::before::Before;
use super::harms::{Harm, hosts};
use super::joining::NotJoined;
use crate::cli::client::Client;
use crate::cli::error::CommandError;
use crate::control::{Command, PasswordCommand};
use crate::password::{self, HostPassword, Offer, Refusal, Sources};

/// The number of former or refused hosts that are asked whether they have a new password.
const MAX_PROBED_OUTSIDERS: usize = 32;

/// How the password of a launch relates to the one that the host has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PasswordMatch {
    /// The host has this password, or there is none to compare.
    Same,
    /// The mesh has replaced this password, so the daemon ignores it.
    Replaced,
    /// The host switches to this password, or drops its own, which takes a restart.
    Different,
}

/// What a launch asks of the password.
pub(super) struct PasswordRequest<'a> {
    /// The sources that the host has had so far.
    pub(super) previous: Sources<'a>,
    /// The settings that this launch was given.
    pub(super) given: &'a Settings,
    /// Those together with the previous ones.
    pub(super) merged: &'a Settings,
    /// Whether the launch has `--unset password`.
    pub(super) is_unset: bool,
    pub(super) before: &'a Before,
    pub(super) client: &'a Client,
    pub(super) engine: &'a Engine,
}

/// The password with which a launch leaves the host.
pub(super) struct PasswordPlan {
    state: HostPassword,
    pub(super) relation: PasswordMatch,
    /// Whether the host gets another password, or gives up its own.
    pub(super) is_changed: bool,
    /// Whether the previous password file is unusable, and this launch replaces it.
    pub(super) drops_file: bool,
    /// The file that has brought the password by itself, because someone has edited it.
    edited: Option<PathBuf>,
}

impl PasswordRequest<'_> {
    /// Reads all sources as the daemon would, and then takes the one that the launch was given.
    pub(super) async fn plan(&self) -> Result<PasswordPlan, CommandError> {
        let stored = password::DOCUMENT.load_if_present(self.previous.store)?;
        let import = self.previous.import();
        let mut state = import.state.clone();
        let had = stored.as_ref().unwrap_or(&import.state).current();

        let given = self.read_given(&state).await?;
        if given.is_none()
            && let Some(outage) = import.outage()
        {
            return Err(CommandError::Failed(format!(
                "nothing was changed: {outage}"
            )));
        }
        if self.is_unset {
            self.check_can_unset(given.as_ref()).await?;
            state.clear();
        }

        let wanted = given.as_ref().map(|offer| &offer.keys).or(state.current());
        let relation = self.compare(wanted, had).await;
        if let Some(offer) = &given {
            if offer.file.is_some() {
                state.mark_as_read(offer);
            }
            if relation != PasswordMatch::Replaced {
                state.set(offer.keys.clone());
            }
        }

        let mut edited = None;
        if import.state.current() != had {
            edited.clone_from(&self.previous.settings.password_file);
        }
        let is_file_refused = matches!(
            import.refusal,
            Some(Refusal::File { .. } | Refusal::Unfit { file: Some(_), .. })
        );
        Ok(PasswordPlan {
            is_changed: state.current() != had || relation == PasswordMatch::Different,
            relation: match relation {
                PasswordMatch::Replaced if given.is_none() => PasswordMatch::Same,
                relation => relation,
            },
            drops_file: is_file_refused && self.given.password_file.is_none(),
            edited,
            state,
        })
    }

    /// Returns the password that the launch was given. Any is fit that a listed host has.
    async fn read_given(&self, state: &HostPassword) -> Result<Option<Offer>, CommandError> {
        let sources = Sources {
            settings: self.given,
            ..self.previous
        };
        let offer = sources.read().pop().transpose();
        let remedy = "name a file that stays on this host, or pass the password in WEAVE_PASSWORD";
        let offer = offer.map_err(|error| CommandError::Usage(format!("{error}\n{remedy}")))?;
        let Some(offer) = offer else {
            return Ok(None);
        };

        if let Err(reason) = state.check(&offer)
            && !is_used_at(&offer.keys, self.listed_addresses().await).await
        {
            return Err(CommandError::Usage(format!(
                "cannot use this password: {reason}; {}\n\
                 if a mesh already uses it, name one of its running hosts, or launch with the \
                 WEAVE_PASSWORD that `weave password` prints there",
                reason.remedy()
            )));
        }
        Ok(Some(offer))
    }

    async fn check_can_unset(&self, given: Option<&Offer>) -> Result<(), CommandError> {
        let reason = if given.is_some() {
            "cannot both set and unset the password"
        } else if self.engine.info().await?.swarm.node_id.is_empty() {
            "outside a swarm, a mesh always has a password; to replace it, run `weave password \
             --change`"
        } else {
            return Ok(());
        };
        Err(CommandError::Usage(reason.to_owned()))
    }

    /// Compares `wanted` with the daemon's password, or else with the one that the host `had`.
    async fn compare(
        &self,
        wanted: Option<&PasswordKeys>,
        had: Option<&PasswordKeys>,
    ) -> PasswordMatch {
        let in_use = self.before.password.as_ref();
        let in_use = in_use.and_then(|token| PasswordKey::from_token(token.reveal()));
        let current = in_use.map(PasswordKeys::from).or(had.cloned());

        let (wanted, current) = match (wanted, current) {
            (Some(wanted), Some(current)) => (wanted, current),
            (Some(_), None) if self.before.version.is_some() => return PasswordMatch::Different,
            (None, Some(_)) if self.is_unset => return PasswordMatch::Different,
            _ => return PasswordMatch::Same,
        };
        if wanted.matches(&current) {
            return PasswordMatch::Same;
        }

        // The request fails if the daemon is stopped. The launch then restarts it anyway.
        for key in wanted.all() {
            let command = Command::Password(PasswordCommand::Knows(key.token()));
            let response = self.client.command(&command).await;
            if response.is_ok_and(|response| response == ["true"]) {
                return PasswordMatch::Replaced;
            }
        }
        PasswordMatch::Different
    }

    async fn listed_addresses(&self) -> BTreeSet<SocketAddr> {
        listed_addresses(self.merged, self.previous.paths).await
    }
}

impl PasswordPlan {
    pub(super) fn has_password(&self) -> bool {
        self.state.current().is_some()
    }

    /// Returns whether the host gives up its password for a swarm's certificates.
    pub(super) fn is_dropped(&self) -> bool {
        self.is_changed && !self.has_password()
    }

    /// Returns the harm of this plan for a connected host, unless another host has the password.
    pub(super) async fn check_shared(
        &self,
        settings: &Settings,
        before: &Before,
        paths: &Paths,
    ) -> Option<Harm> {
        if self.relation != PasswordMatch::Different {
            return None;
        }
        let Some(keys) = self.state.current() else {
            return before.password.is_some().then(hosts::no_password);
        };

        // In a swarm without a password, a generated key leaves the certificates in force.
        if before.password.is_none() && keys.normalised.is_generated() {
            return None;
        }

        let mut addresses = listed_addresses(settings, paths).await;
        addresses.retain(|address| !before.members.contains(address));
        addresses.extend(before.outsiders.iter().take(MAX_PROBED_OUTSIDERS));
        if is_used_at(keys, addresses).await {
            return None;
        }
        Some(hosts::password(self.edited.as_deref()))
    }

    pub(super) fn save(&self, store: &Store) -> Result<(), StoreError> {
        password::DOCUMENT.save(store, &self.state)
    }

    /// Returns the error for a password that has disconnected a member.
    pub(super) fn shut_out(&self) -> CommandError {
        let mut text = NotJoined::ShutOut.to_string();

        // An undo cannot restore the user's own file.
        if let Some(file) = &self.edited {
            text += &format!(
                "\nthis host stays shut out until you put the previous password back into {} and \
                 run `weave launch`",
                file.display()
            );
        }
        CommandError::Failed(text)
    }
}

/// Resolves the hosts that `settings` list.
async fn listed_addresses(settings: &Settings, paths: &Paths) -> BTreeSet<SocketAddr> {
    let resolver = Resolver::new(paths.clone());
    let lookups = settings.peers.iter().map(async |peer| {
        let addresses = match peer.host() {
            Host::Ip(ip) => [*ip].into(),
            Host::Name(name) => resolver.look_up(name).await.unwrap_or_default(),
        };
        let port = peer.port().unwrap_or(settings.port.control());
        addresses
            .into_iter()
            .map(move |ip| SocketAddr::new(ip, port))
    });
    join_all(lookups).await.into_iter().flatten().collect()
}

/// Returns whether a host at one of the `addresses` has the password with these `keys`.
async fn is_used_at(keys: &PasswordKeys, addresses: BTreeSet<SocketAddr>) -> bool {
    let probes = addresses
        .into_iter()
        .map(|address| probe::has_password(address, keys.clone()));
    join_all(probes).await.contains(&true)
}

/// Refuses a password variable that is set but empty, as it is when a script has failed to get the
/// secret. The daemon cannot, because Docker sets all variables of a plugin.
pub(super) fn check_not_empty(requested: &RawSettings) -> Result<(), InvalidSetting> {
    const VARIABLES: [&str; 2] = ["WEAVE_PASSWORD", "WEAVE_PASSWORD_FILE"];
    if VARIABLES.iter().any(|name| requested.contains(name)) {
        return Ok(());
    }

    match VARIABLES.iter().find(|name| env::var_os(name).is_some()) {
        Some(name) => {
            let reason = "must not be empty; give it a value, or unset it";
            Err(InvalidSetting::new(name, None, reason))
        }
        None => Ok(()),
    }
}
