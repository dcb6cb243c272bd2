//! Derives this host's warnings from the status of its subsystems.

use std::net::SocketAddr;

use weave_common::warnings::{Code, Warning};
use weave_dns::ListenError;
use weave_ipam::{IpamState, IpamStatus};
use weave_mesh::MeshStatus;
use weave_plugin::sockets::SocketStatus;
use weave_proxy::ProxyStatus;

use super::report::{MissingFeature, Report};

/// The name under which the lost record of `weave launch` appears among the rejected settings.
/// Without it, all published ports are closed.
pub(crate) const LAUNCH_RECORD: &str = "launch.json";

/// Returns the warnings that follow from the sections of a report.
pub(super) fn of_sections(report: &Report) -> Vec<Warning> {
    let mut warnings = Vec::new();
    if let Some(mesh) = &report.mesh {
        warnings.extend_from_slice(&mesh.warnings);
        warnings.extend(missing_members(mesh));
    }
    warnings.extend(report.ipam.iter().flat_map(ipam_problems));
    warnings.extend(report.proxy.iter().flat_map(proxy_problems));
    warnings.extend(report.plugin_sockets.iter().filter_map(socket_problem));

    for rejected in &report.rejected {
        let remedy = "correct or remove the setting";
        warnings.push(
            Warning::new(Code::SETTING_INVALID, rejected.to_string(), remedy)
                .about(&rejected.setting)
                .outage_if(rejected.setting == LAUNCH_RECORD),
        );
    }
    warnings.extend(report.missing_features.iter().map(of_missing_feature));
    warnings
}

pub(super) fn of_missing_feature(feature: &MissingFeature) -> Warning {
    let message = format!("this host lacks {}: {}", feature.name, feature.detail);
    let remedy = "use a kernel that has this feature";
    Warning::new(Code::KERNEL_FEATURE, message, remedy).about(&feature.name)
}

/// Warns that weaveDNS is not listening, unless that is harmless.
pub(super) fn of_dns(error: &ListenError, is_required: bool) -> Option<Warning> {
    let remedy = match error {
        // `nmcli networking off` removes the addresses, and only dockerd's start restores them.
        ListenError::NoBridge => {
            "restart dockerd to restore the addresses of its bridges; if it runs with \
             --bridge=none, set WEAVE_DNS_LISTEN_ADDRESS instead"
        }
        _ if is_required => {
            "free the address or set WEAVE_DNS_LISTEN_ADDRESS; the daemon keeps retrying"
        }
        _ => return None,
    };

    let message = format!("weaveDNS is not listening: {error}");
    let warning = Warning::new(Code::DNS_NOT_LISTENING, message, remedy);
    Some(warning.outage_if(is_required))
}

/// Warns that containers name the address of the server, which nobody has requested.
pub(super) fn of_unserved_clients(address: SocketAddr) -> Warning {
    let ip = address.ip();
    let message = format!("a container has the DNS server {ip}, but nothing is listening there");
    let remedy = "remove its `dns` setting, which names don't need, or run `weave launch --dns`";
    Warning::new(Code::DNS_NOT_LISTENING, message, remedy)
}

/// Tells the hosts that have joined after a power cut about the members that they have never seen.
/// On all other hosts, the outage of the lost hosts replaces this symptom.
fn missing_members(mesh: &MeshStatus) -> Vec<Warning> {
    if mesh.missing.is_empty() {
        return Vec::new();
    }

    let names = mesh.nicknames();
    let mut warnings = Vec::new();
    for peer in &mesh.missing {
        let host = names.unique(*peer);
        let message = format!("host {host} has been unreachable since this one booted");
        let remedy = "start it, or run `weave remove HOST` on a host that misses it";
        let warning = Warning::new(Code::HOST_UNREACHABLE, message, remedy);
        warnings.push(warning.about(host).outage().symptom());
    }
    warnings
}

fn ipam_problems(ipam: &IpamStatus) -> Vec<Warning> {
    let remedy = match ipam.state {
        IpamState::AwaitingConsensus => Some(
            "start the missing hosts, or set --ipalloc-init=consensus=N to the actual number of \
             hosts (as a plugin setting: EXTRA_ARGS=--ipalloc-init=consensus=N)",
        ),
        IpamState::Fenced => Some("run `weave status hosts` to see why they are unreachable"),
        IpamState::DiskFull => Some("free up space in /var/lib/weave; the daemon keeps retrying"),
        IpamState::Idle | IpamState::Ready => None,
    };

    let mut problems = Vec::new();
    if let Some(remedy) = remedy {
        let message = format!("no new addresses: {}", ipam.reason);
        problems.push(Warning::new(Code::NO_ADDRESSES, message, remedy).outage());
    }

    problems.extend_from_slice(&ipam.warnings);

    // Each conflict message includes its remedy.
    if !ipam.conflicts.is_empty() {
        let message = ipam.conflicts.join("; ");
        problems.push(Warning::new(Code::ADDRESS_CONFLICT, message, "").about("ranges"));
    }
    problems
}

fn proxy_problems(proxy: &ProxyStatus) -> Vec<Warning> {
    let mut problems = Vec::new();
    for listener in &proxy.listeners {
        let address = &listener.address;

        if let Some(error) = &listener.error {
            let message = format!("the proxy is not listening on {address}: {error}");
            let remedy = "free the address, fix the TLS files or change the proxy's options; the \
                          daemon keeps retrying";
            problems.push(Warning::new(Code::LISTEN_FAILED, message, remedy).about(address));
        }
        if let Some(error) = &listener.stale {
            let message =
                format!("the proxy on {address} is still using its previous certificates: {error}");
            let remedy = "fix the TLS files; they are reloaded when they change";
            problems.push(Warning::new(Code::PROXY_FAILED, message, remedy).about(address));
        }
    }
    problems
}

fn socket_problem(socket: &SocketStatus) -> Option<Warning> {
    let error = socket.error.as_ref()?;
    let message = format!("Docker cannot reach {}: {error}", socket.path);
    let remedy = "stop the process that is using this socket";
    Some(Warning::new(Code::LISTEN_FAILED, message, remedy).about(&socket.path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bridge_without_an_address_needs_a_restart_of_dockerd() {
        let warning = of_dns(&ListenError::NoBridge, false).unwrap();
        assert!(warning.remedy.contains("restart dockerd"));
        let address = "172.17.0.1:53".parse().unwrap();
        assert_eq!(of_dns(&ListenError::Unused(address), false), None);
    }
}
