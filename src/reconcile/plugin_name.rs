//! Finds the name of the managed plugin, which is also the name of its drivers.

use std::time::Duration;

use tokio::time::sleep;
use tracing::debug;
use weave_docker::engine::Engine;

use crate::subsystems::Subsystems;

/// Delay before listing Docker's plugins again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A cloneable handle for looking up the plugin's name. The daemon itself knows only the ID.
#[derive(Debug, Clone)]
pub(crate) struct PluginName {
    pub engine: Engine,
    /// `None` if the daemon does not run as a managed plugin.
    pub id: Option<String>,
}

impl PluginName {
    pub(crate) fn of(daemon: &Subsystems) -> Self {
        Self {
            engine: daemon.engine.clone(),
            id: daemon.plugin.clone(),
        }
    }

    /// Returns the name, if there is a plugin. Retries until Docker lists it.
    pub(crate) async fn get(&self) -> Option<String> {
        let id = self.id.as_ref()?;

        loop {
            match self.engine.plugins().await {
                Ok(plugins) => match plugins.into_iter().find(|plugin| plugin.id == *id) {
                    Some(plugin) => return Some(plugin.name),
                    None => debug!("Docker does not list this plugin"),
                },
                Err(error) => debug!(%error, "failed to list Docker's plugins"),
            }
            sleep(RETRY_DELAY).await;
        }
    }
}
