//! Persistent switches for the components that can be enabled and disabled at runtime: the legacy
//! plugin sockets and the Docker API proxy.

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use weave_common::store::{Discard, Document, Store, StoreError};
use weave_common::task::run_blocking;
use weave_config::LegacySocket;

use crate::control::{Component, ControlError};

/// The switches, which only the operator can set again.
pub(super) const DOCUMENT: Document<StoredToggles, Discard> = Document::new("enabled-components")
    .holding(
        "its record of whether the drivers and the API proxy are enabled",
        "repeat `weave launch`, with `--plugin` and `--proxy` if you use them",
    );

/// The persisted switches. `None` means that the component has never been switched.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct StoredToggles {
    plugin: Option<bool>,
    proxy: Option<bool>,
}

impl StoredToggles {
    fn get_mut(&mut self, component: Component) -> &mut Option<bool> {
        match component {
            Component::Plugin => &mut self.plugin,
            Component::Proxy => &mut self.proxy,
        }
    }
}

/// Returns the stored state of a component, or `None` if it has never been switched.
pub(crate) fn stored(store: &Store, component: Component) -> Option<bool> {
    *DOCUMENT.load(store).get_mut(component)
}

/// Returns the state that [`Toggles::switch`] would store, or `None` if it would store nothing new.
pub(crate) fn preview(store: &Store, component: Component, on: Option<bool>) -> Option<bool> {
    on.filter(|on| stored(store, component) != Some(*on))
}

/// Stores the switches for a daemon that has not started yet.
pub(crate) fn initialise(
    store: &Store,
    plugin: Option<bool>,
    proxy: Option<bool>,
) -> Result<(), StoreError> {
    let before = DOCUMENT.load(store);
    let after = StoredToggles {
        plugin: plugin.or(before.plugin),
        proxy: proxy.or(before.proxy),
    };
    DOCUMENT.save(store, &after)
}

/// The current state of each component.
#[derive(Debug)]
pub(crate) struct Toggles {
    store: Store,
    /// Locked for the duration of a change, including the write to disk.
    stored: Mutex<StoredToggles>,
    plugin: watch::Sender<bool>,
    proxy: watch::Sender<bool>,
    /// Whether the `weave` network should exist. Follows `plugin`, except during `weave reset`.
    network: watch::Sender<bool>,
    /// The legacy sockets of the plugin component.
    sockets: Vec<LegacySocket>,
}

impl Toggles {
    /// Loads the stored switches. By default, the plugin component is enabled if any legacy sockets
    /// are configured.
    pub(crate) fn load(store: Store, configured: &[LegacySocket]) -> Self {
        let stored = DOCUMENT.load(&store);
        let on = stored.plugin.unwrap_or(!configured.is_empty());
        // Without configured sockets, `weave launch-plugin` serves both.
        let sockets = match configured {
            [] => vec![LegacySocket::Weave, LegacySocket::Weavemesh],
            given => given.to_vec(),
        };

        Self {
            store,
            stored: Mutex::new(stored),
            plugin: watch::channel(on).0,
            proxy: watch::channel(stored.proxy == Some(true)).0,
            network: watch::channel(on).0,
            sockets,
        }
    }

    /// Returns the legacy sockets to serve while the plugin component is enabled.
    pub(crate) fn sockets(&self) -> &[LegacySocket] {
        &self.sockets
    }

    /// Subscribes to whether the plugin component is enabled.
    pub(crate) fn plugin(&self) -> watch::Receiver<bool> {
        self.plugin.subscribe()
    }

    /// Subscribes to whether the `weave` network should exist.
    pub(crate) fn network(&self) -> watch::Receiver<bool> {
        self.network.subscribe()
    }

    /// Suspends the maintenance of the `weave` network, so that `weave reset` can remove it, or
    /// resumes it. The plugin component stays enabled, because the removal needs the driver.
    pub(crate) fn set_leaving(&self, is_leaving: bool) {
        self.network
            .send_replace(!is_leaving && *self.plugin.borrow());
    }

    /// Subscribes to whether the proxy is enabled.
    pub(crate) fn proxy(&self) -> watch::Receiver<bool> {
        self.proxy.subscribe()
    }

    /// Enables or disables a component, persists the change and returns the new state.
    ///
    /// `None` only returns the state.
    pub(crate) fn switch(
        &self,
        component: Component,
        on: Option<bool>,
    ) -> Result<bool, ControlError> {
        // Waiting for the lock can also block, because its holder is writing to disk.
        run_blocking(|| self.switch_and_save(component, on))
    }

    fn switch_and_save(
        &self,
        component: Component,
        on: Option<bool>,
    ) -> Result<bool, ControlError> {
        let mut current = self.stored.lock();
        let switch = match component {
            Component::Plugin => &self.plugin,
            Component::Proxy => &self.proxy,
        };
        let Some(on) = on else {
            return Ok(*switch.borrow());
        };

        // The change is made to a copy, so that it has no effect unless it can be saved.
        let mut stored = *current;
        *stored.get_mut(component) = Some(on);
        DOCUMENT
            .save(&self.store, &stored)
            .map_err(|error| ControlError::Store(error.to_string()))?;
        *current = stored;

        // The proxy closes its connections whenever it is notified.
        switch.send_if_modified(|was_on| std::mem::replace(was_on, on) != on);
        if component == Component::Plugin {
            self.network.send_replace(on);
        }
        Ok(on)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn toggles_persist_and_override_the_settings() {
        let dir = tempfile::tempdir().unwrap();
        let load = |given: &[LegacySocket]| Toggles::load(Store::at(dir.path()), given);
        let on = |toggles: &Toggles| *toggles.plugin().borrow();
        assert!(!on(&load(&[])));
        assert!(on(&load(&[LegacySocket::Weave])));
        assert!(load(&[]).switch(Component::Plugin, Some(true)).unwrap());
        assert!(!load(&[]).switch(Component::Proxy, None).unwrap());
        assert!(load(&[]).switch(Component::Proxy, Some(true)).unwrap());
        let toggles = load(&[]);
        assert!(on(&toggles) && *toggles.proxy().borrow());
        assert!(*toggles.network().borrow());
        let proxy = toggles.proxy();
        assert!(toggles.switch(Component::Proxy, Some(true)).unwrap());
        assert!(!proxy.has_changed().unwrap());
        toggles.set_leaving(true);
        assert!(on(&toggles) && !*toggles.network().borrow());
        toggles.set_leaving(false);
        assert!(*toggles.network().borrow());
        assert_eq!(toggles.sockets().len(), 2);
        assert!(!toggles.switch(Component::Plugin, Some(false)).unwrap());
        assert!(!toggles.switch(Component::Plugin, None).unwrap());
        assert!(!on(&load(&[LegacySocket::Weave])));
    }
}
