//! Checks that `weave launch` runs before it changes anything.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};

use weave_common::paths::Paths;
use weave_config::{InvalidSetting, ProxyAddress, RawSettings, Rejected, Settings};

use super::docker_host::is_proxy_address;
use crate::cli::advice;
use crate::cli::error::CommandError;

/// Checks the `requested` settings in combination with the `previous` ones, and returns the result
/// of merging them.
///
/// Invalid values among the previous settings are not errors, because `docker plugin set` accepts
/// them. The daemon reports them as warnings.
pub(super) fn check_settings(
    requested: &RawSettings,
    previous: &RawSettings,
) -> Result<Settings, CommandError> {
    let (merged, rejected) = requested.clone().or(previous.clone()).load();

    // One setting can invalidate another: a new range may exclude the default subnet, for example.
    let (_, already_rejected) = previous.load();
    for Rejected {
        setting,
        value,
        reason,
        ..
    } in &rejected
    {
        let was_rejected = already_rejected.iter().any(|old| old.setting == *setting);
        if requested.contains(setting) || !was_rejected {
            return Err(InvalidSetting::new(setting, value.as_deref(), reason).into());
        }
    }

    let (given, _) = requested.load();
    check_local_addresses(&given)?;

    let docker = merged.docker_socket.clone().unwrap_or_default();
    if is_proxy_address(&docker, &merged) {
        let reason = "the proxy cannot listen on the socket through which it reaches Docker; \
                      move Docker to another socket and pass that to --docker-socket";
        return Err(InvalidSetting::new("-H", Some(&docker.to_string()), reason).into());
    }

    Ok(merged)
}

/// Checks that this command sees the files of the Engine that it talks to.
///
/// The plugin and this command share a socket and a password file. They would miss each other if
/// the Engine's socket came from another machine, or across the boundary of a container.
pub(super) fn check_shared_files(paths: &Paths) -> Result<(), CommandError> {
    // dockerd creates the directory at startup.
    let directory = paths.legacy_plugins();
    if directory.is_dir() {
        return Ok(());
    }

    Err(CommandError::Failed(format!(
        "nothing was changed, because the Docker Engine at {} does not share this host's files: {} \
         does not exist\n\
         run `weave launch` where dockerd runs, which is inside the container for Docker in Docker",
        paths.docker_socket().display(),
        directory.display()
    )))
}

/// Checks that no other program uses a port that the daemon is about to bind.
///
/// `running` holds the settings of the running daemon, whose ports are released when it restarts.
pub(super) fn check_ports(
    settings: &Settings,
    has_new_status_addr: bool,
    running: Option<&Settings>,
) -> Result<(), CommandError> {
    let will_be_released = |port: u16| {
        running.is_some_and(|running| {
            let status_port = running.status_addr.map(|address| address.port());
            running.port.control() == port || status_port == Some(port)
        })
    };

    let host = settings.host.unwrap_or(Ipv6Addr::UNSPECIFIED.into());
    let mesh = SocketAddr::new(host, settings.port.control());
    if !will_be_released(mesh.port()) {
        check_tcp_port(mesh, "--port")?;
    }

    if has_new_status_addr
        && let Some(status) = settings.status_addr
        && !will_be_released(status.port())
    {
        check_tcp_port(status, "--status-addr")?;
    }

    // VXLAN can fall back to the tunnel, but the tunnel has no fallback for its own port.
    if !will_be_released(mesh.port()) && is_in_use(UdpSocket::bind(mesh)) {
        return Err(CommandError::Failed(format!(
            "nothing was changed, because another program uses UDP port {}\n\
             stop it, or choose another port with --port",
            mesh.port()
        )));
    }
    Ok(())
}

/// Checks that nothing listens on `address`, which the user can change with `flag`.
fn check_tcp_port(address: SocketAddr, flag: &str) -> Result<(), CommandError> {
    if !is_in_use(TcpListener::bind(address)) {
        return Ok(());
    }

    let remedy = if advice::has_command("ss") {
        "find it with `ss -ltnp`"
    } else {
        "stop it"
    };
    Err(CommandError::Failed(format!(
        "nothing was changed, because another program uses TCP port {}\n\
         {remedy}, or choose another port with {flag}",
        address.port()
    )))
}

/// Returns whether a bind failed because the address is taken. The daemon reports other errors, for
/// example on a host without IPv6.
fn is_in_use<T>(bound: io::Result<T>) -> bool {
    bound.is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

/// Checks that every listen address is assigned to this host.
fn check_local_addresses(settings: &Settings) -> Result<(), InvalidSetting> {
    let check = |flag: &str, ip: IpAddr| {
        if is_foreign(ip) {
            let reason = "this host has no such address; use the address of one of its interfaces";
            return Err(InvalidSetting::new(flag, Some(&ip.to_string()), reason));
        }
        Ok(())
    };

    if let Some(ip) = settings.host {
        check("--host", ip)?;
    }
    if let Some(address) = settings.status_addr {
        check("--status-addr", address.ip())?;
    }
    if let Some(address) = settings.dns_listen_address {
        check("--dns-listen-address", address.ip())?;
    }
    for listener in &settings.proxy_listen {
        if let ProxyAddress::Tcp(address) = listener {
            check("-H", address.ip())?;
        }
    }
    Ok(())
}

fn is_foreign(ip: IpAddr) -> bool {
    !ip.is_loopback()
        && UdpSocket::bind((ip, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(previous: &str, requested: &str) -> Result<Settings, CommandError> {
        let [previous, requested] = [previous, requested].map(|line| {
            let arguments: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
            RawSettings::new([], &arguments)
        });
        check_settings(&requested, &previous)
    }

    #[test]
    fn settings_are_checked_in_combination() {
        let range = "--ipalloc-range=10.50.0.0/16";
        check(range, "--ipalloc-default-subnet=10.50.1.0/24").unwrap();
        check("--mtu=1 --xyzzy=1", "--port=7000").unwrap();
        check(
            "--docker-socket=/run/d.sock",
            "-H=unix:///var/run/docker.sock",
        )
        .unwrap();
        for (previous, requested, expected, code) in [
            (
                "--ipalloc-default-subnet=10.32.1.0/24",
                range,
                "part of the range",
                2,
            ),
            ("", "-H=unix:///var/run/docker.sock", "--docker-socket", 2),
        ] {
            let error = check(previous, requested).unwrap_err();
            assert!(error.to_string().contains(expected), "{requested}: {error}");
            assert_eq!(error.code(), code, "{requested}");
        }
    }
}
