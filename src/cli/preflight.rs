//! Checks that `weave launch` runs before it changes anything.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};

use super::advice;
use super::docker_host::is_proxy_address;
use super::error::CommandError;
use crate::config::{InvalidSetting, PasswordState, Paths, ProxyAddress, RawSettings, Settings};

/// Checks the `requested` settings in combination with the `previous` ones, and returns the result
/// of merging them.
///
/// Invalid values among the previous settings are not errors, because `docker plugin set` accepts
/// them. The daemon reports them as warnings.
pub(super) fn check_settings(
    requested: &RawSettings,
    previous: &RawSettings,
    paths: &Paths,
) -> Result<Settings, CommandError> {
    let (merged, rejected) = requested.clone().or(previous.clone()).load(paths);
    let (_, already_rejected) = previous.load(paths);
    let new = rejected.iter().find(|new| {
        requested.contains(&new.setting)
            || !already_rejected
                .iter()
                .any(|old| old.setting == new.setting)
    });
    if let Some(new) = new {
        return Err(InvalidSetting::new(&new.setting, new.value.as_deref(), &new.reason).into());
    }
    if merged.password_state == PasswordState::Lost {
        // The rejection that concerns the password is always listed first.
        let cause = rejected.first().map(|first| {
            let value = first.value.as_deref().unwrap_or_default();
            format!(": {} {value}: {}", first.setting, first.reason)
        });
        return Err(CommandError::Failed(format!(
            "nothing was changed, because the configured password is unavailable{}\n\
             set WEAVE_PASSWORD, or run: weave launch --password-file FILE",
            cause.unwrap_or_default()
        )));
    }
    let (given, _) = requested.load(paths);
    if given.password_old.is_some() && given.password.is_none() {
        let reason = "the new password must be given as well; set WEAVE_PASSWORD";
        return Err(InvalidSetting::new("WEAVE_PASSWORD_OLD", None, reason).into());
    }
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
    let host = settings.host.unwrap_or(Ipv6Addr::UNSPECIFIED.into());
    let mesh = Some(SocketAddr::new(host, settings.port.control()));
    let status = settings.status_addr.filter(|_| has_new_status_addr);
    let is_held = |port| {
        running.is_some_and(|running| {
            running.port.control() == port || running.status_addr.is_some_and(|a| a.port() == port)
        })
    };
    for (address, flag) in [(mesh, "--port"), (status, "--status-addr")] {
        // The daemon reports other errors, for example on a host without IPv6.
        if let Some(address) = address
            && !is_held(address.port())
            && TcpListener::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
        {
            let remedy = if advice::has_command("ss") {
                "find it with `ss -ltnp`"
            } else {
                "stop it"
            };
            return Err(CommandError::Failed(format!(
                "nothing was changed, because another program uses TCP port {}\n\
                 {remedy}, or choose another port with {flag}",
                address.port()
            )));
        }
    }

    // VXLAN can fall back to the tunnel, but the tunnel has no fallback for its own port.
    let port = settings.port.control();
    if !is_held(port)
        && UdpSocket::bind((host, port)).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
    {
        return Err(CommandError::Failed(format!(
            "nothing was changed, because another program uses UDP port {port}\n\
             stop it, or choose another port with --port"
        )));
    }
    Ok(())
}

/// Checks that every listen address is assigned to this host.
fn check_local_addresses(settings: &Settings) -> Result<(), InvalidSetting> {
    let proxy = settings.proxy_listen.iter().map(|address| match address {
        ProxyAddress::Tcp(address) => ("-H", Some(address.ip())),
        ProxyAddress::Unix(_) => ("-H", None),
    });
    let others = [
        ("--host", settings.host),
        ("--status-addr", settings.status_addr.map(|a| a.ip())),
        (
            "--dns-listen-address",
            settings.dns_listen_address.map(|a| a.ip()),
        ),
    ];
    for (flag, ip) in others.into_iter().chain(proxy) {
        if let Some(ip) = ip.filter(|ip| is_foreign(*ip)) {
            let reason = "this host has no such address; use the address of one of its interfaces";
            return Err(InvalidSetting::new(flag, Some(&ip.to_string()), reason));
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
        let root = tempfile::tempdir().unwrap();
        check_settings(&requested, &previous, &Paths::below(root.path()))
    }

    #[test]
    fn settings_are_checked_in_combination() {
        let range = "--ipalloc-range=10.50.0.0/16";
        check(range, "--ipalloc-default-subnet=10.50.1.0/24").unwrap();
        check("--mtu=1 --xyzzy=1", "--port=7000").unwrap();
        check("--password-file=/gone", "--password=hunter2").unwrap();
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
            ("", "--password-file=/gone", "'/gone'", 2),
            ("--password-file=/gone", "--mtu=1400", "/gone", 1),
            ("", "--password-old=hunter2", "set WEAVE_PASSWORD", 2),
            ("", "-H=unix:///var/run/docker.sock", "--docker-socket", 2),
        ] {
            let error = check(previous, requested).unwrap_err();
            assert!(error.to_string().contains(expected), "{requested}: {error}");
            assert_eq!(error.code(), code, "{requested}");
        }
    }
}
