//! The commands that install, launch, stop and remove the plugin.

mod bundle;
mod changes;
mod components;
mod contested_names;
pub(super) mod docker_host;
#[cfg(test)]
mod golden;
pub(super) mod install;
mod joining;
pub(super) mod launch;
mod password;
mod peer_report;
mod preflight;
pub(super) mod refusals;
pub(super) mod reset;
mod rollback;
pub(super) mod saved_settings;
mod stored_state;
pub(super) mod toggle;
pub(super) mod uninstall;
