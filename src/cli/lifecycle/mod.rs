//! The commands that install, launch, upgrade, stop and remove the plugin.

pub(super) mod amendments;
mod before;
mod bundle;
mod changes;
mod components;
pub(super) mod docker_host;
#[cfg(test)]
mod golden;
pub(super) mod harms;
pub(super) mod install;
mod joining;
pub(super) mod launch;
mod password;
mod peer_report;
mod preflight;
pub(super) mod reset;
mod rollback;
pub(super) mod saved_settings;
mod stored_state;
pub(super) mod toggle;
pub(super) mod uninstall;
pub(super) mod upgrade;
