//! Warns about incompatibilities with the Engine, including those that an upgrade would cause.
//!
//! An Engine that cannot start an enabled network plugin crashes on every start (moby,
//! `pkg/plugins`, `callWithRetry` without a client), so operators need to be warned in advance.

use std::net::IpAddr;
use std::ops::Range;

use weave_common::warnings::{Code, Warning};
use weave_docker::engine::{MAX_API_VERSION, SwarmInfo, Version, parse_version};

use super::snapshot::Snapshot;

/// Engine versions that can be upgraded to 29.5 or later without upgrading runc.
///
/// From 29.5, the Engine runs plugins in a time namespace (moby#52326). Engines older than this
/// range come from different packages, so runc is replaced along with them.
const ENGINES_BEFORE_TIME_NS: Range<(u16, u16)> = (29, 0)..(29, 5);

/// The first versions of runc and Linux that support time namespaces (time_namespaces(7)).
const MIN_RUNC_FOR_TIME_NS: (u16, u16) = (1, 2);
const MIN_LINUX_FOR_TIME_NS: (u16, u16) = (5, 6);

pub(super) fn api_version(snapshot: &Snapshot) -> Vec<Warning> {
    Vec::from_iter(snapshot.engine.as_ref().and_then(check_api_version))
}

/// Concerns only the managed plugin, since runc does not start the systemd service.
pub(super) fn time_namespaces(snapshot: &Snapshot) -> Vec<Warning> {
    if snapshot.plugin.is_none() {
        return Vec::new();
    }
    Vec::from_iter(snapshot.engine.as_ref().and_then(check_time_namespaces))
}

pub(super) fn listen_address(snapshot: &Snapshot) -> Vec<Warning> {
    let check = |address| check_listen_address(&snapshot.swarm, address);
    Vec::from_iter(snapshot.listens_at.and_then(check))
}

/// Returns a warning if the daemon does not listen on the node's advertised swarm address.
fn check_listen_address(swarm: &SwarmInfo, listens_at: IpAddr) -> Option<Warning> {
    let address: IpAddr = swarm.node_addr.parse().ok()?;
    if swarm.is_member() != Some(true) || address == listens_at {
        return None;
    }

    let message = format!(
        "WEAVE_HOST restricts the daemon to {listens_at}, but this node's swarm address is \
         {address}: other nodes can only connect if they already know {listens_at}"
    );
    let remedy = "unset WEAVE_HOST, since container traffic uses the swarm's --data-path-addr \
                  anyway; or list all hosts in WEAVE_PEERS";
    Some(Warning::new(Code::SETTING_INVALID, message, remedy))
}

/// Returns a warning if the Engine's minimum API version is newer than any that we support.
fn check_api_version(version: &Version) -> Option<Warning> {
    let required = &version.min_api_version;
    if parse_version(required)? <= MAX_API_VERSION {
        return None;
    }

    let (major, minor) = MAX_API_VERSION;
    let message = format!(
        "the Engine requires API version {required} or later, but Weave Net supports up to \
         {major}.{minor} and may misinterpret its responses"
    );
    let remedy = format!(
        "set min-api-version to {major}.{minor} or lower in daemon.json, or upgrade Weave Net"
    );
    Some(Warning::new(Code::DOCKER_INCOMPATIBLE, message, remedy))
}

/// Returns a warning if an upgraded Engine could not start the plugin with this runc and kernel.
fn check_time_namespaces(version: &Version) -> Option<Warning> {
    if !ENGINES_BEFORE_TIME_NS.contains(&parse_version(&version.version)?) {
        return None;
    }

    let mut components = version.components.iter();
    if let Some(runc) = components.find(|component| component.name == "runc")
        && let Some(warning) = check_minimum("runc", &runc.version, MIN_RUNC_FOR_TIME_NS)
    {
        return Some(warning);
    }
    check_minimum("Linux", &version.kernel_version, MIN_LINUX_FOR_TIME_NS)
}

/// Returns a warning if the `installed` version of a program is too old for time namespaces.
fn check_minimum(name: &str, installed: &str, minimum: (u16, u16)) -> Option<Warning> {
    if parse_version(installed)? >= minimum {
        return None;
    }

    let (major, minor) = minimum;
    let message = format!(
        "Docker Engine 29.5 and later will not start on this host while the plugin is enabled: \
         they require {name} {major}.{minor} or newer, but {installed} is installed"
    );
    let remedy = format!("upgrade {name} before upgrading the Engine");
    Some(Warning::new(Code::DOCKER_INCOMPATIBLE, message, remedy))
}

/// Reports an Engine that has moved or changed the files which the daemon reads.
pub(super) fn docker_files(snapshot: &Snapshot) -> Vec<Warning> {
    let Some(cause) = &snapshot.unreadable_files else {
        return Vec::new();
    };

    let message = format!(
        "cannot read the files in Docker's data root, so containers may start late or not at all: \
         {cause}"
    );
    let remedy = "if Docker has been upgraded, upgrade Weave Net too; otherwise check that disk";
    vec![Warning::new(Code::DOCKER_INCOMPATIBLE, message, remedy).outage()]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_engine(engine: &str, runc: &str, kernel: &str) -> Option<String> {
        let response = format!(
            r#"{{"Version":"{engine}","KernelVersion":"{kernel}","Components":[
                {{"Name":"Engine","Version":"{engine}"}},{{"Name":"runc","Version":"{runc}"}}]}}"#
        );
        let warning = check_time_namespaces(&serde_json::from_str(&response).unwrap());
        warning.map(|warning| warning.to_string())
    }

    #[test]
    fn warns_of_old_runc_or_kernel_before_an_upgrade() {
        let warning = of_engine("29.4.1", "1.1.15+ds1", "6.12.0-amd64").unwrap();
        assert!(
            warning.contains("runc 1.2 or newer, but 1.1.15"),
            "{warning}"
        );
        let warning = of_engine("29.0.0-rc.1", "1.3.0", "5.4.0-90-generic").unwrap();
        assert!(warning.contains("Linux 5.6 or newer"), "{warning}");
        for (engine, runc) in [
            ("29.4.1", "1.2.0"),
            ("29.4.1", "unknown"),
            // This Engine is upgraded together with runc.
            ("28.5.2", "1.1.15"),
            // This Engine has already started the plugin.
            ("29.5.0", "1.1.15"),
        ] {
            assert_eq!(of_engine(engine, runc, "6.1.0"), None, "{engine} {runc}");
        }
    }

    #[test]
    fn warns_of_an_unsupported_minimum_api_version() {
        let lowest = |version: &str| {
            let response = format!(r#"{{"ApiVersion":"1.60","MinAPIVersion":"{version}"}}"#);
            check_api_version(&serde_json::from_str(&response).unwrap())
        };
        let warning = lowest("1.53").unwrap().to_string();
        assert!(warning.contains("version 1.53 or later"), "{warning}");
        assert!(warning.contains("min-api-version"), "{warning}");
        assert_eq!(
            [lowest("1.24"), lowest("1.51"), lowest("")],
            [None, None, None]
        );
    }

    #[test]
    fn warns_if_the_listen_address_is_not_the_swarm_address() {
        let swarm = |state: &str, address: &str| SwarmInfo {
            local_node_state: state.to_owned(),
            node_addr: address.to_owned(),
            ..SwarmInfo::default()
        };
        let data = [198, 51, 100, 1].into();
        let warning = check_listen_address(&swarm("active", "192.0.2.1"), data).unwrap();
        assert!(warning.message.contains("192.0.2.1"), "{warning}");
        for fine in [
            swarm("active", "198.51.100.1"),
            swarm("inactive", ""),
            swarm("inactive", "192.0.2.1"),
        ] {
            assert_eq!(check_listen_address(&fine, data), None, "{fine:?}");
        }
    }
}
