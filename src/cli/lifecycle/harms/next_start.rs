//! Finds the running containers that this version would refuse at their next start.

use futures_util::{StreamExt, TryStreamExt, stream};
use weave_docker::data_root::DataRoot;
use weave_docker::engine::{self, Engine, EngineError, dockerd, found};
use weave_docker::mirror::Container;
use weave_docker::task_store::{self, TASK_DATABASE};
use weave_plugin::default_network::LEGACY_DRIVERS;
use weave_plugin::next_start::Host;
use weave_plugin::verdict::Refusal;

use super::{Harm, Kind, Upgrade};
use crate::cli::error::CommandError;
use crate::cli::lifecycle::install::{self, has_our_driver};

/// The number of containers that are inspected at a time.
const CONCURRENCY: usize = 8;

pub(super) async fn find(upgrade: &Upgrade<'_>) -> Result<Vec<Harm>, CommandError> {
    let Upgrade { engine, paths, .. } = *upgrade;
    let networks = engine.all_networks().await?;
    let own = networks
        .iter()
        .filter(|one| has_our_driver(one, Some(install::name(upgrade.plugin))));
    let data_root = DataRoot::in_use(paths).unwrap_or_default();
    let defaults = dockerd::defaults(paths).map_err(|error| error.to_string());

    // Only a swarm node has the file, and the services are judged below.
    let tasks = task_store::read(&data_root.resolve(paths).join(TASK_DATABASE));
    let host = Host {
        networks: &networks,
        own_networks: own.map(|one| one.id.as_str()).collect(),
        tasks: &tasks.unwrap_or_default(),
        defaults: &defaults,
        engine: Ok(engine.release().await?),
        has_dns: upgrade.has_dns,
    };

    // A container may be removed between the list and its inspection.
    let checks = stream::iter(engine.containers().await?)
        .map(async |listed| found(check(&host, engine, listed).await));
    let results: Vec<_> = checks.buffered(CONCURRENCY).try_collect().await?;
    let mut harms = Vec::from_iter(results.into_iter().flatten().flatten());

    if engine.info().await?.swarm.control_available {
        for service in engine.services().await? {
            if let Err(refusal) = host.check_service(&service) {
                harms.push(harm("the tasks of service", &service.spec.name, refusal));
            }
        }
    }
    Ok(harms)
}

/// Finds the running containers that need the drivers which `--plugin=false` disables.
pub(in crate::cli) async fn without_drivers(engine: &Engine) -> Result<Vec<Harm>, EngineError> {
    let mut networks = engine.all_networks().await?;
    networks.retain(|network| LEGACY_DRIVERS.contains(&network.driver.as_str()));

    let mut harms = Vec::new();
    for container in engine.containers().await? {
        let joined = &container.network_settings.networks;
        if let Some(network) = networks.iter().find(|one| joined.contains_key(&one.name)) {
            let refusal = Refusal {
                cause: format!("the driver of network {} would be disabled", network.name),
                remedy: "remove the container first, or launch with --plugin".to_owned(),
            };
            harms.push(harm("container", container.name(), refusal));
        }
    }
    Ok(harms)
}

async fn check(
    host: &Host<'_>,
    engine: &Engine,
    listed: engine::Container,
) -> Result<Option<Harm>, EngineError> {
    let manifest = listed.image_manifest_descriptor.clone();
    let image_id = listed.image_id.clone();
    let listed = Container::listed(listed);
    if !host.is_asked_about(&listed) {
        return Ok(None);
    }

    let container = Container::inspected(engine.container(&listed.id).await?);
    let mut labels = container.labels.assume_own();
    if weave_labels::workloads::depends_on_image(&container.labels) {
        let platform = manifest.and_then(|manifest| manifest.platform);
        let image = found(engine.image(&image_id, platform.as_ref()).await)?;
        labels = labels.with_image(image.map(|image| image.config.labels));
    }

    let refusal = host.check(&container, &labels).err();
    Ok(refusal.map(|refusal| harm("container", &container.name, refusal)))
}

fn harm(kind: &str, name: &str, Refusal { cause, remedy }: Refusal) -> Harm {
    let message = format!("{kind} {name} could not start again, as after a reboot: {cause}");
    Harm::new(Kind::StartRefused, name, message, remedy)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weave_common::paths::Paths;
    use weave_common::store::Store;
    use weave_docker::testing::{FakeEngine, classic_image};

    use super::*;
    use crate::cli::client::Client;

    #[tokio::test]
    async fn only_the_users_mistakes_on_our_networks_are_named() {
        let typo = ("works.weave.alow", "none");
        let mut listed = Vec::new();
        let mut responses = Vec::new();
        for (name, image, network) in [
            ("mistyped", "plain", "weave"),
            ("inherits", "labelled", "weave"),
            ("elsewhere", "plain", "bridge"),
        ] {
            let container = json!({
                "Id": name, "Name": name, "ImageID": image,
                "Config": {"Labels": {typo.0: typo.1}},
                "NetworkSettings": {"Networks": {network: {"NetworkID": network}}},
            });
            responses.push((format!("/containers/{name}/json"), container.to_string()));
            listed.push(container);
        }
        let networks = json!([
            {"Id": "weave", "Driver": "weavemesh"},
            {"Id": "bridge", "Driver": "bridge"},
        ]);
        let others = [
            ("/containers/json", json!(listed).to_string()),
            ("/info", "{}".to_owned()),
            ("/version", json!({"Version": "29.0.0"}).to_string()),
            ("/networks", networks.to_string()),
            ("/images/plain/json", classic_image(&[])),
            ("/images/labelled/json", classic_image(&[typo])),
        ];
        responses.extend(others.map(|(path, body)| (path.to_owned(), body)));
        let fake = FakeEngine::start(Some("1.41"), responses);

        let root = tempfile::tempdir().unwrap();
        let paths = Paths::below(root.path());
        let upgrade = Upgrade {
            engine: &fake.engine(),
            client: &Client::new(&paths),
            paths: &paths,
            store: &Store::at(paths.state()),
            plugin: None,
            trusts_a_subnet: false,
            has_dns: true,
        };
        let harms = find(&upgrade).await.unwrap();
        assert_eq!(
            Vec::from_iter(harms.iter().map(|harm| &harm.subject)),
            ["mistyped"]
        );
    }
}
