//! Finds what a launch would harm, before it changes anything.
//!
//! A launch with any [`Harm`] stops, unless `--force` accepts them. A check that cannot be completed
//! counts as one too.
//!
//! Only what the launch itself would cause is a harm. Most checks of containers therefore run only for
//! an upgrade, and never keep an operator from starting or reconfiguring the installed version.
//!
//! When a change makes this version treat running containers or other hosts differently, add a check
//! to [`Upgrade::check`].

mod catalog;
pub(super) mod disk;
pub(super) mod hosts;
mod names;
pub(super) mod next_start;
mod policy;
mod previous;

use std::fmt;
use std::time::Duration;

use serde::Serialize;
use tokio::time::timeout;
use weave_common::paths::Paths;
use weave_common::store::Store;
use weave_docker::engine::{Engine, EngineError, Plugin};

use self::previous::Previous;
use super::install;
use crate::cli::client::Client;
use crate::cli::error::CommandError;

/// How long a slow Engine may take to describe all containers.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Something that a launch would take from a running container or from the host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(in crate::cli) struct Harm {
    pub(super) code: Kind,
    /// The container, service, name, host or directory.
    subject: String,
    message: String,
    remedy: String,
}

/// The kinds of harm. Scripts rely on their names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Kind {
    NameLost,
    ClientsLost,
    StartRefused,
    HostCutOff,
    DiskFull,
    Unchecked,
}

impl Harm {
    fn new(
        code: Kind,
        subject: impl ToString,
        message: impl ToString,
        remedy: impl ToString,
    ) -> Self {
        Self {
            code,
            subject: subject.to_string(),
            message: message.to_string(),
            remedy: remedy.to_string(),
        }
    }
}

impl fmt::Display for Harm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.message, self.remedy)
    }
}

/// Returns the error of a launch that stops because of `harms`.
pub(in crate::cli) fn refusal(harms: &[Harm]) -> CommandError {
    let mut text = "nothing was changed, because the launch would do harm:\n".to_owned();
    for harm in harms {
        text += &format!("- {harm}\n");
    }
    CommandError::Failed(text + "to accept all of that, repeat the command with --force")
}

/// A launch that may replace another version.
pub(super) struct Upgrade<'a> {
    pub(super) engine: &'a Engine,
    pub(super) client: &'a Client,
    pub(super) paths: &'a Paths,
    pub(super) store: &'a Store,
    /// `None` on a new host, and if the previous version has been removed.
    pub(super) plugin: Option<&'a Plugin>,
    /// Whether the launch leaves the host with any trusted subnet.
    pub(super) trusts_a_subnet: bool,
    /// Whether it leaves weaveDNS enabled.
    pub(super) has_dns: bool,
}

impl Upgrade<'_> {
    /// Returns what this version would harm that works now.
    pub(super) async fn harms(&self) -> Vec<Harm> {
        let mut harms = Vec::new();
        let cause = match timeout(TIMEOUT, self.check(&mut harms)).await {
            Ok(Ok(())) => return harms,
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("Docker did not respond within {TIMEOUT:?}"),
        };

        let message = format!("cannot check what the upgrade does to the containers: {cause}");
        harms.push(Harm::new(
            Kind::Unchecked,
            install::name(self.plugin),
            message,
            "try again",
        ));
        harms
    }

    async fn check(&self, harms: &mut Vec<Harm>) -> Result<(), CommandError> {
        // Without a plugin, no container can start, but those that run can still lose their names.
        if self.plugin.is_none() {
            if let Some(harm) = hosts::unknown(self, "the previous version has been removed")
                && self.has_containers().await?
            {
                harms.push(harm);
            }
            return Ok(());
        }

        match Previous::read(self.client).await {
            Ok(previous) => {
                harms.extend(hosts::incompatible(&previous));
                harms.extend(hosts::without_tunnel(&previous, self.trusts_a_subnet));
                harms.extend(policy::inherited(&previous));
                harms.extend(names::find(self, &previous).await?);
                harms.extend(catalog::find(self.paths, &previous).await?);
            }
            // An upgrade may be the cure for a daemon that does not respond.
            Err(_) if self.plugin.is_some_and(|plugin| plugin.enabled) => {
                harms.extend(hosts::unknown(
                    self,
                    "the previous version does not respond",
                ));
            }
            Err(_) => harms.extend(hosts::unknown(self, "the previous version is stopped")),
        }

        harms.extend(next_start::find(self).await?);
        Ok(())
    }

    /// Returns whether any container runs on one of our networks.
    async fn has_containers(&self) -> Result<bool, EngineError> {
        let mut networks = self.engine.all_networks().await?;
        networks.retain(|network| install::has_our_driver(network, None));

        let containers = self.engine.containers().await?;
        let mut endpoints = containers
            .iter()
            .flat_map(|one| one.network_settings.networks.values());
        Ok(endpoints.any(|endpoint| networks.iter().any(|one| one.id == endpoint.network_id)))
    }
}
