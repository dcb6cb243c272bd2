//! Applies changed settings to the running daemon.

use std::fmt::Debug;
use std::sync::Arc;

use tokio::sync::Mutex;
use tracing::info;
use weave_common::task::run_blocking;
use weave_common::warnings::WarningSource;
use weave_config::{LoadedSettings, LogFilter};

use super::command::ControlError;
use crate::password::Sources;
use crate::subsystems::Subsystems;

/// The operations that a reload needs from the process that runs the daemon.
pub(crate) trait Process: Debug + Send + Sync {
    /// Loads the settings as a new daemon would. Blocks the thread.
    fn load_settings(&self) -> LoadedSettings;

    /// Selects the messages to log from now on.
    fn set_log_filter(&self, filter: &LogFilter);
}

/// Reloads the password and the [reloadable settings](weave_config::RELOADABLE). The others come
/// from the environment and the arguments of the process, which cannot change.
#[derive(Debug)]
pub(crate) struct Reloader {
    pub(crate) daemon: Arc<Subsystems>,
    pub(crate) process: Box<dyn Process>,
    /// The outage for a password that was refused.
    pub(crate) refused_password: WarningSource,
    /// Serialises reloads.
    pub(crate) lock: Mutex<()>,
}

impl Reloader {
    /// Loads the settings again and applies them. The caller must update the mesh's targets.
    ///
    /// # Errors
    /// Fails without changing anything if the password cannot be applied.
    pub(super) async fn reload(&self) -> Result<(), ControlError> {
        let _guard = self.lock.lock().await;
        let previous = self.daemon.loaded.borrow().settings.clone();
        let mut loaded = run_blocking(|| self.process.load_settings());

        // The default follows the hostname, but peers know this instance by its first name.
        loaded.settings.nickname.clone_from(&previous.nickname);
        run_blocking(|| self.apply_password(&mut loaded))?;
        let settings = loaded.settings.clone();

        self.process.set_log_filter(&settings.log_level);
        if let Some(dns) = &self.daemon.dns {
            dns.set_ttl(settings.dns_ttl);
        }
        self.daemon.loaded.send_replace(loaded);
        info!("reloaded the settings");

        if settings.publish_addresses != previous.publish_addresses
            || settings.publish_ports != previous.publish_ports
        {
            self.daemon
                .gateways
                .set_consent(settings.publish_addresses, settings.publish_ports)
                .await;
        }
        Ok(())
    }

    fn apply_password(&self, loaded: &mut LoadedSettings) -> Result<(), ControlError> {
        let daemon = &self.daemon;
        let import = Sources::of_daemon(daemon, &loaded.settings).import();

        if let Some(keys) = import.state.current() {
            let applied = daemon.mesh.set_password(keys.clone());
            applied.map_err(|error| ControlError::Refused(error.to_string()))?;
        }
        import.apply(&mut loaded.settings, &daemon.store);
        self.refused_password.replace(import.outage());
        Ok(())
    }
}
