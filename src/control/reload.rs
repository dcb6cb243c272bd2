//! Applies changed settings to the running daemon.

use std::fmt::Debug;
use std::sync::Arc;

use tokio::sync::Mutex;
use tracing::info;
use weave_common::task::run_blocking;
use weave_config::{LoadedSettings, LogFilter, PasswordState, Settings};

use super::command::ControlError;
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
        let settings = loaded.settings.clone();

        self.apply_password(&previous, &settings)?;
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

    fn apply_password(&self, previous: &Settings, settings: &Settings) -> Result<(), ControlError> {
        if settings.password_state == PasswordState::Lost {
            let reason = "the daemon cannot read its password".to_owned();
            return Err(ControlError::Refused(reason));
        }

        let Some(password) = &settings.password else {
            return Ok(());
        };
        if settings.password == previous.password {
            return Ok(());
        }

        run_blocking(|| self.daemon.mesh.set_password(password))
            .map_err(|error| ControlError::Refused(error.to_string()))
    }
}
