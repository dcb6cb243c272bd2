//! Looks after the containers that cannot start on our networks. None of these tasks starts one.

pub(super) mod overlaps;
pub(super) mod stopped;

use weave_common::warnings::Warnings;
use weave_docker::engine::{Engine, Network};
use weave_docker::mirror::Mirror;
use weave_plugin::default_network::LEGACY_DRIVERS;

/// The handles that the tasks need.
#[derive(Debug, Clone)]
pub(super) struct Dependencies {
    pub engine: Engine,
    pub docker: Mirror,
    /// The name of the managed plugin, which is also a driver name; `None` for a systemd service.
    pub plugin: Option<String>,
    pub warnings: Warnings,
}

impl Dependencies {
    /// Returns the networks that use one of our drivers.
    fn own_networks(&self) -> Vec<Network> {
        let networks = self.docker.networks.borrow();
        networks
            .iter()
            .flatten()
            .filter(|network| is_own(network, self.plugin.as_deref()))
            .cloned()
            .collect()
    }
}

/// Returns whether `network` uses a legacy driver of ours, or the managed plugin named `plugin`.
pub(crate) fn is_own(network: &Network, plugin: Option<&str>) -> bool {
    LEGACY_DRIVERS.contains(&network.driver.as_str()) || plugin == Some(&network.driver)
}
