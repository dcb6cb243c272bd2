//! Makes `docker plugin install` fail if its password is refused.
//!
//! A plugin can fail only by not opening its socket. That must never happen while dockerd starts,
//! which would then wait for the plugin, nor to an installation that containers already rely on.

use std::time::Duration;

use weave_common::paths::Paths;
use weave_docker::engine::Engine;

use crate::password::Import;

/// How long Docker may take to list its plugins. It does not respond at all while it starts.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns whether the daemon must exit because of `password`, and logs the cause if so.
pub(super) async fn must_fail(password: &Import, plugin: Option<&str>, paths: &Paths) -> bool {
    let (Some(outage), Some(id)) = (password.outage(), plugin) else {
        return false;
    };
    if !password.is_first_start {
        return false;
    }

    // Docker starts a plugin that is not enabled only on a user's command, which waits for the result.
    let engine = Engine::new(paths.docker_socket()).with_timeout(QUERY_TIMEOUT);
    let plugins = engine.plugins().await.unwrap_or_default();
    let is_being_enabled = plugins.iter().any(|one| one.id == id && !one.enabled);
    if is_being_enabled {
        tracing::error!("refusing to start: {outage}");
    }
    is_being_enabled
}
