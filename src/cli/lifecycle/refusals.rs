//! Names the running containers that this version would refuse at their next start.
//!
//! An upgrade leaves them running, so the refusal would otherwise first show after a reboot.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;
use tokio::time::timeout;
use weave_common::paths::Paths;
use weave_common::text::printable;
use weave_docker::data_root::DataRoot;
use weave_docker::engine::dockerd::{self, BridgeDefaults};
use weave_docker::engine::{Container, Engine, EngineError, Network, found};
use weave_labels::keys::{self, Place};
use weave_labels::service_labels::MislabelledTasks;
use weave_linux::interfaces::GWBRIDGE;
use weave_plugin::bridge_options::HOST_BINDING;
use weave_plugin::open_networks;
use weave_policy::ALLOW;

use super::{contested_names, install};
use crate::cli::error::CommandError;
use crate::reconcile::networks::connectivity::is_own;

/// How long a slow Engine may hold up the launch.
const TIMEOUT: Duration = Duration::from_secs(20);

/// What the checks know about this host.
struct Host<'a> {
    engine: &'a Engine,
    /// The name of the installed plugin.
    plugin: Option<&'a str>,
    /// The networks by ID.
    networks: BTreeMap<String, Network>,
    tasks: MislabelledTasks,
    defaults: std::io::Result<BridgeDefaults>,
}

/// Prints a warning for each container that would be refused, or may lose a name. A failure does not
/// stop the launch.
pub(super) async fn warn(engine: &Engine, paths: &Paths, plugin: Option<&str>) {
    let check = async {
        for (name, reason) in find(engine, paths, plugin).await? {
            let reason = printable(reason);
            eprintln!(
                "weave: warning: container {name} will be refused at its next start: {reason}"
            );
        }
        for risk in contested_names::find(engine, paths).await? {
            eprintln!("weave: warning: {}", printable(risk));
        }
        Ok::<_, CommandError>(())
    };
    let failure = match timeout(TIMEOUT, check).await {
        Ok(Ok(())) => return,
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("Docker did not respond within {TIMEOUT:?}"),
    };
    eprintln!(
        "weave: warning: cannot check whether the running containers can start again: {failure}; \
         repeat that with `weave launch --dry-run`"
    );
}

/// Returns whether a network has one of our drivers. `plugin` is the name of the installed plugin.
pub(in crate::cli) fn has_our_driver(network: &Network, plugin: Option<&str>) -> bool {
    // The plugin may be gone, and its name may begin with a registry.
    is_own(network, plugin) || network.driver.ends_with(install::NAME)
}

/// Returns the reason for each refusal, by the container's name.
async fn find(
    engine: &Engine,
    paths: &Paths,
    plugin: Option<&str>,
) -> Result<BTreeMap<String, String>, CommandError> {
    let mut refusals = BTreeMap::new();
    let containers = engine.containers().await?;
    if containers.is_empty() {
        return Ok(refusals);
    }

    let networks = engine.all_networks().await?.into_iter();
    let data_root = DataRoot::in_use(paths).unwrap_or_default();
    let host = Host {
        engine,
        plugin,
        networks: networks.map(|one| (one.id.clone(), one)).collect(),
        tasks: MislabelledTasks::read(&data_root.resolve(paths))?,
        defaults: dockerd::bridge_defaults(paths),
    };

    for container in &containers {
        // The container may have been removed since it was listed.
        if let Some(reason) = found(host.refusal(container).await)?.flatten() {
            refusals.insert(container.name().to_owned(), reason);
        }
    }
    Ok(refusals)
}

impl Host<'_> {
    fn is_ours(&self, network: &Network) -> bool {
        has_our_driver(network, self.plugin)
    }

    async fn refusal(&self, container: &Container) -> Result<Option<String>, EngineError> {
        let endpoints = container.network_settings.networks.values();
        let networks =
            Vec::from_iter(endpoints.filter_map(|one| self.networks.get(&one.network_id)));
        let ours = Vec::from_iter(networks.iter().copied().filter(|one| self.is_ours(one)));
        if ours.is_empty() {
            return Ok(None);
        }

        // Only these containers need the labels of their image.
        let foreign = networks.iter().filter(|one| !self.is_ours(one));
        let open = foreign.copied().try_for_each(open_networks::check_foreign);
        if keys::check_container(&container.labels).is_err()
            || (open.is_err() && container.labels.has(ALLOW))
        {
            let manifest = container.image_manifest_descriptor.as_ref();
            let platform = manifest.and_then(|manifest| manifest.platform.as_ref());
            let image = found(self.engine.image(&container.image_id, platform).await)?;
            let labels = container
                .labels
                .with_image(image.map(|image| image.config.labels));
            if let Err(error) = keys::check_container(&labels) {
                return Ok(Some(error.to_string()));
            }
            if let Err(error) = open
                && open_networks::expects_protection(&labels)
            {
                return Ok(Some(error.to_string()));
            }
        }
        if let Err(error) = self.tasks.check(&container.labels) {
            return Ok(Some(error.to_string()));
        }

        let detail = self.engine.container(&container.id).await?;
        for network in ours {
            // A node creates a swarm network again whenever it gets its first container there.
            if network.scope == "swarm"
                && let Err(error) = keys::check(Place::NetworkOption, network.options.keys())
            {
                return Ok(Some(format!("network {}: {error}", network.name)));
            }
            if let Some(endpoint) = detail.network_settings.networks.get(&network.name)
                && let Err(error) = keys::check(Place::EndpointOption, endpoint.driver_opts.keys())
            {
                return Ok(Some(error.to_string()));
            }
        }

        if let Some(cause) = self.lost_default(&networks)
            && container.ports.iter().any(|port| port.public_port != 0)
            && has_unbound_port(&self.engine.container_json(&container.id).await?)
        {
            return Ok(Some(format!(
                "{cause}; put an address in front of each port"
            )));
        }
        Ok(None)
    }

    /// Returns why ports might lose Docker's default address on a container with these networks.
    fn lost_default(&self, networks: &[&Network]) -> Option<String> {
        let external = || networks.iter().filter(|one| !one.internal);
        if !external().any(|one| self.is_ours(one) && one.scope == "local") {
            return None;
        }

        let defaults = match &self.defaults {
            Ok(defaults) => defaults,
            Err(error) => {
                return Some(format!(
                    "the default address of its ports is unknown: {error}"
                ));
            }
        };
        let address = defaults
            .options
            .get(HOST_BINDING)
            .filter(|text| *text != "0.0.0.0")?;

        let is_bound =
            |one: &Network| one.name == GWBRIDGE && one.options.get(HOST_BINDING) == Some(address);
        let has_own_address =
            external().any(|one| !self.is_ours(one) || one.options.contains_key(HOST_BINDING));
        if has_own_address || self.networks.values().any(is_bound) {
            return None;
        }
        Some(format!(
            "its ports ignore the default address {address} in daemon.json"
        ))
    }
}

/// Returns whether an inspected container publishes a port without naming an address.
fn has_unbound_port(container: &Value) -> bool {
    let config = &container["HostConfig"];
    let ports = config["PortBindings"].as_object().into_iter().flatten();
    let mut bindings = ports.filter_map(|(_, list)| list.as_array()).flatten();
    config["PublishAllPorts"] == true || bindings.any(|binding| binding["HostIp"] == "")
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weave_docker::testing::{FakeEngine, classic_image};

    use super::*;

    #[tokio::test]
    async fn only_the_users_mistakes_on_our_networks_are_named() {
        let typo = ("works.weave.alow", "none");
        let container = |name: &str, image: &str, network: &str| {
            json!({
                "Id": "c1", "Names": [format!("/{name}")], "ImageID": image,
                "Labels": {typo.0: typo.1},
                "NetworkSettings": {"Networks": {network: {"NetworkID": network}}},
            })
        };
        let containers = json!([
            container("mistyped", "plain", "weave"),
            container("inherits", "labelled", "weave"),
            container("elsewhere", "plain", "bridge"),
        ]);
        let networks = json!([
            {"Id": "weave", "Driver": "weavemesh"},
            {"Id": "bridge", "Driver": "bridge"},
        ]);
        let fake = FakeEngine::start(
            Some("1.41"),
            [
                ("/containers/json", containers.to_string()),
                ("/containers/c1/json", "{}".to_owned()),
                ("/networks", networks.to_string()),
                ("/images/plain/json", classic_image(&[])),
                ("/images/labelled/json", classic_image(&[typo])),
            ],
        );

        let root = tempfile::tempdir().unwrap();
        let refusals = find(&fake.engine(), &Paths::below(root.path()), None)
            .await
            .unwrap();
        assert_eq!(Vec::from_iter(refusals.keys()), ["mistyped"]);
        assert!(refusals["mistyped"].contains("did you mean works.weave.allow?"));
    }
}
