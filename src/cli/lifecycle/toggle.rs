//! `weave launch-plugin`, `weave launch-proxy` and their `stop-` counterparts, which enable or
//! disable a component of the running daemon.

use clap::Args;
use weave_common::paths::Paths;
use weave_config::SettingArgs;

use super::components::Components;
use super::docker_host::DockerHost;
use crate::cli::client::Client;
use crate::cli::commands::remote;
use crate::cli::error::CommandError;
use crate::cli::outcome::CommandOutcome;
use crate::cli::terminal;
use crate::control::{Command, Component};
use crate::status::render::Section;

/// Flags that Weave Net 2.x scripts pass. They are parsed only to explain what replaces them.
#[derive(Debug, Args)]
#[command(version = crate::VERSION)]
pub(in crate::cli) struct Enable {
    #[command(flatten)]
    settings: SettingArgs,
}

impl Enable {
    /// Enables the component, and waits until it is serving.
    pub(in crate::cli) async fn run(
        self,
        component: Component,
        paths: &Paths,
        client: &Client,
    ) -> Result<CommandOutcome, CommandError> {
        terminal::notices(self.settings.validate([])?);
        if !self.settings.arguments().is_empty() {
            let text = "this command takes no settings; pass them to `weave launch`";
            return Err(CommandError::Usage(text.to_owned()));
        }

        let on = Some(true);
        let outcome = remote::change(&Command::Toggle { component, on }, paths, client).await?;

        let text = match component {
            Component::Plugin => {
                wait_for_drivers(paths, client).await?;
                "the drivers `weave` and `weavemesh` are enabled\n"
            }
            Component::Proxy => {
                let components = Components {
                    proxy: true,
                    ..Components::default()
                };
                components.wait(client).await?;
                "the Docker API proxy is listening; next: eval $(weave env)\n"
            }
        };
        terminal::print(text)?;
        Ok(outcome)
    }
}

/// Disables a component.
pub(in crate::cli) async fn disable(
    component: Component,
    paths: &Paths,
    client: &Client,
) -> Result<CommandOutcome, CommandError> {
    // Docker is needed only for the warning, so it does not have to be running.
    let docker = match component {
        Component::Proxy => DockerHost::from_env(paths, client).await.ok(),
        Component::Plugin => None,
    };

    let on = Some(false);
    let outcome = remote::change(&Command::Toggle { component, on }, paths, client).await?;
    if let Some(docker) = docker {
        docker.warn_proxy_stopped();
    }
    Ok(outcome)
}

async fn wait_for_drivers(paths: &Paths, client: &Client) -> Result<(), CommandError> {
    let report = client.report(Section::Ipam).await?;
    let has_network = report.setting("WEAVE_DEFAULT_NETWORK") == Some("on");
    let subnet = match report.ipam {
        Some(ipam) if has_network => Some(ipam.default_subnet),
        _ => None,
    };

    // The service starts before Docker, and creates the network once Docker is up.
    let docker = DockerHost::from_env(paths, client).await.ok();
    let components = Components {
        drivers: true,
        network: docker.as_ref().map(|docker| &docker.engine).zip(subnet),
        ..Components::default()
    };
    components.wait(client).await
}
