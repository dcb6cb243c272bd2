//! Names a plugin that has been managed with `docker plugin` alone, for the report.

use std::sync::{Arc, OnceLock};

use tokio::task::JoinSet;

use super::own_warnings::LAUNCH_RECORD;
use crate::reconcile::plugin_name::PluginName;
use crate::subsystems::Subsystems;

/// The length to which Docker shortens IDs.
const SHORT_ID_LEN: usize = 12;

/// The name of the plugin that the daemon runs in, once Docker has listed it.
#[derive(Debug, Default)]
pub(crate) struct UnlaunchedPlugin(Arc<OnceLock<String>>);

impl UnlaunchedPlugin {
    /// Starts to look the name up.
    pub(crate) fn start(daemon: &Subsystems, tasks: &mut JoinSet<()>) -> Self {
        let name = Arc::new(OnceLock::new());
        let (lookup, found) = (PluginName::of(daemon), Arc::clone(&name));
        tasks.spawn(async move {
            if let Some(name) = lookup.get().await {
                found.get_or_init(|| name);
            }
        });
        Self(name)
    }

    /// Returns the plugin's name or else its ID, unless the daemon is no plugin or has been launched.
    pub(super) fn reference(&self, daemon: &Subsystems) -> Option<String> {
        let id = daemon.plugin.as_ref()?;
        if daemon.store.dir().join(LAUNCH_RECORD).exists() {
            return None;
        }
        let name = self.0.get().cloned();
        Some(name.unwrap_or_else(|| id.chars().take(SHORT_ID_LEN).collect()))
    }
}
