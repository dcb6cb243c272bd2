//! Reads the settings that the Engine API does not report from the dockerd process.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::{fs, io};

use nix::sys::socket::{getsockopt, sockopt};
use serde_json::{Value, json};
use thiserror::Error;
use weave_common::paths::Paths;
use weave_common::text;
use weave_linux::interfaces::{self, DEFAULT_BRIDGE};
use weave_linux::ip_version::LINK_LOCAL;
use weave_linux::{dockerd_mounts, dockerd_process};

/// The default for dockerd's `--config-file`.
const CONFIG_FILE: &str = "/etc/docker/daemon.json";

/// The option for containers without `--stop-timeout` (moby, `daemon/config/config.go`).
const STOP_TIMEOUT: &str = "default-stop-timeout";

/// The keys of the configuration file that we use, and that dockerd reads only at its start. Others
/// can hold credentials, so they are not copied.
const STARTUP_KEYS: [&str; 8] = [
    "bridge",
    "default-network-opts",
    STOP_TIMEOUT,
    "dns",
    "host-gateway-ip",
    "host-gateway-ips",
    "ip",
    "userland-proxy",
];

/// The configuration file of dockerd is unreadable or malformed.
#[derive(Debug, Error)]
#[error("cannot read Docker's configuration file {path}: {error}", path = path.display())]
pub struct ConfigFileError {
    path: PathBuf,
    error: io::Error,
}

/// The settings of dockerd that apply to each container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Defaults {
    /// The settings for bridge networks.
    pub bridge: BridgeDefaults,
    /// The DNS servers that containers get in place of the host's.
    pub name_servers: Vec<IpAddr>,
    /// The addresses that `host-gateway` stands for in `--add-host`.
    pub host_gateway: Vec<IpAddr>,
}

/// Returns the settings with which dockerd has started.
///
/// # Errors
/// Fails if the dockerd process cannot be found, or its configuration file has never been readable.
pub fn defaults(paths: &Paths) -> io::Result<Defaults> {
    let daemon = Dockerd::with_config(paths)?;
    Ok(Defaults {
        bridge: bridge_defaults(&daemon),
        name_servers: daemon.addresses("dns"),
        host_gateway: host_gateway(&daemon)?,
    })
}

/// Returns the configured addresses, or else those of the default bridge (moby,
/// `daemon/daemon_unix.go`, `setHostGatewayIP`).
fn host_gateway(daemon: &Dockerd) -> io::Result<Vec<IpAddr>> {
    let mut addresses = daemon.addresses("host-gateway-ip");
    addresses.extend(daemon.addresses("host-gateway-ips"));
    if !addresses.is_empty() {
        return Ok(addresses);
    }

    let bridge = daemon.bridge();
    for own in interfaces::addresses()? {
        if own.interface == bridge && !LINK_LOCAL.contains(&own.net.addr()) {
            addresses.push(own.net.addr());
        }
    }
    Ok(addresses)
}

/// The settings of dockerd that affect every bridge network that a user creates.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BridgeDefaults {
    /// The driver's options from `default-network-opts`.
    pub options: BTreeMap<String, String>,
    /// Whether `userland-proxy` is off.
    pub lacks_proxy: bool,
}

fn bridge_defaults(daemon: &Dockerd) -> BridgeDefaults {
    let mut options = BTreeMap::new();
    let configured = daemon.config["default-network-opts"]["bridge"].as_object();
    for (key, value) in configured.into_iter().flatten() {
        options.extend(value.as_str().map(|value| (key.clone(), value.to_owned())));
    }
    for (inline_value, next) in find_flags(&daemon.args, "default-network-opt") {
        let option = inline_value
            .or(next)
            .and_then(|text| text.strip_prefix("bridge="));
        if let Some((key, value)) = option.and_then(|text| text.split_once('=')) {
            options.insert(key.to_owned(), value.to_owned());
        }
    }

    BridgeDefaults {
        options,
        lacks_proxy: daemon.switch("userland-proxy") == Some(false),
    }
}

/// Returns the host's address for the ports that name none on the default bridge, unless that is all
/// addresses.
///
/// # Errors
/// Fails like [`defaults`].
pub fn default_bind_address(paths: &Paths) -> io::Result<Option<IpAddr>> {
    let address = Dockerd::with_config(paths)?.addresses("ip").pop();
    Ok(address.filter(|address| *address != Ipv4Addr::UNSPECIFIED))
}

/// Returns the value of `default-stop-timeout` in seconds, if it is set. The API does not report it.
///
/// # Errors
/// Fails like [`defaults`].
pub(crate) fn default_stop_timeout(paths: &Paths) -> io::Result<Option<u32>> {
    let daemon = Dockerd::with_config(paths)?;
    let configured = daemon.config[STOP_TIMEOUT].to_string();
    let text = daemon.option(STOP_TIMEOUT).unwrap_or(&configured);
    Ok(text.parse().ok())
}

/// The startup configuration of the dockerd process.
#[derive(Debug, Default)]
pub(super) struct Dockerd {
    pub args: Vec<String>,
    /// The environment variables, as `NAME=VALUE`.
    pub environment: Vec<String>,
    /// The contents of the configuration file.
    pub config: Value,
    /// Differs between any two processes since the last boot.
    pub identity: String,
}

impl Dockerd {
    /// Finds the dockerd process.
    ///
    /// A socket that has been renamed is no longer listed under its path, so its peer is asked last.
    pub(super) fn find(paths: &Paths) -> io::Result<Self> {
        if let Some(pid) = dockerd_process::listening_at(&paths.docker_socket())
            && let Some(daemon) = Self::from_pid(&pid.to_string())?
        {
            return Ok(daemon);
        }

        let socket = UnixStream::connect(paths.docker_socket())
            .map_err(|error| io::Error::other(format!("dockerd is not running: {error}")))?;
        let pid = getsockopt(&socket, sockopt::PeerCredentials)?.pid();
        Self::from_pid(&pid.to_string())?.ok_or_else(|| {
            io::Error::other(format!(
                "expected dockerd to own the Docker socket, found process {pid}"
            ))
        })
    }

    /// Reads the command line and environment of a process. Returns `None` if it is not dockerd.
    fn from_pid(pid: &str) -> io::Result<Option<Self>> {
        let process = Path::new("/proc").join(pid);
        let Ok(args) = read_strings(&process.join("cmdline")) else {
            return Ok(None);
        };

        let program = args
            .first()
            .and_then(|arg| Path::new(arg).file_name())
            .unwrap_or_default()
            .to_string_lossy();
        if !program.starts_with("dockerd") {
            return Ok(None);
        }

        let environment = read_strings(&process.join("environ")).map_err(|error| {
            io::Error::other(format!(
                "cannot read the environment of process {pid}: {error}"
            ))
        })?;
        Ok(Some(Self {
            args,
            environment,
            config: Value::Null,
            identity: identity(&process)?,
        }))
    }

    /// Reads the configuration file, which may be missing unless `--config-file` names it.
    pub(super) fn read_config(&self) -> Result<Value, ConfigFileError> {
        let named = self.option("config-file");
        let path = Path::new(named.unwrap_or(CONFIG_FILE));

        let config = match fs::read(dockerd_mounts::resolve(path)) {
            Ok(bytes) => parse_config(&bytes),
            Err(error) if named.is_none() && error.kind() == io::ErrorKind::NotFound => {
                Ok(Value::Null)
            }
            Err(error) => Err(error),
        };
        config.map_err(|error| ConfigFileError {
            path: path.to_owned(),
            error,
        })
    }

    /// Returns a boolean option from the command line or the configuration file.
    pub(super) fn switch(&self, name: &str) -> Option<bool> {
        // Precedence is irrelevant: dockerd refuses to start if an option is set in both places.
        self.flag(name).or_else(|| self.config.get(name)?.as_bool())
    }

    /// Returns the value of a boolean command-line flag.
    pub(super) fn flag(&self, name: &str) -> Option<bool> {
        let (inline_value, _) = find_flags(&self.args, name).pop()?;
        Some(inline_value.is_none_or(is_true))
    }

    /// Returns the value of a command-line option.
    pub(super) fn option(&self, name: &str) -> Option<&str> {
        let (inline_value, next) = find_flags(&self.args, name).pop()?;
        inline_value.or(next)
    }

    /// Returns the value of an environment variable, unless it is unset or empty.
    pub(super) fn variable(&self, name: &str) -> Option<&str> {
        let mut variables = self.environment.iter();
        let value = variables.find_map(|text| text.strip_prefix(name)?.strip_prefix('='))?;
        (!value.is_empty()).then_some(value)
    }

    /// Finds the process, with the [`STARTUP_KEYS`] as they were when it was first seen. It has not
    /// read any later edit, so that must have no effect here either.
    fn with_config(paths: &Paths) -> io::Result<Self> {
        let mut daemon = Self::find(paths)?;
        let path = paths.loaded_docker_config();
        let saved = fs::read(&path).unwrap_or_default();
        if let Ok((identity, config)) = serde_json::from_slice::<(String, Value)>(&saved)
            && identity == daemon.identity
        {
            daemon.config = config;
            return Ok(daemon);
        }

        let config = daemon.read_config().map_err(io::Error::other)?;
        let settings = STARTUP_KEYS.iter().map(|&key| (key, config[key].clone()));
        daemon.config = settings.collect();

        // The directory is missing until the daemon has run.
        let _ = fs::write(path, json!([daemon.identity, daemon.config]).to_string());
        Ok(daemon)
    }

    /// Returns the name of the default network's bridge.
    fn bridge(&self) -> &str {
        let short = self.args.iter().skip_while(|arg| *arg != "-b").nth(1);
        self.option("bridge")
            .or(short.map(String::as_str))
            .or_else(|| self.args.iter().find_map(|arg| arg.strip_prefix("-b=")))
            .or(self.config["bridge"].as_str())
            .filter(|name| !name.is_empty())
            .unwrap_or(DEFAULT_BRIDGE)
    }

    /// Returns the addresses in an option, from the command line and the configuration file.
    fn addresses(&self, name: &str) -> Vec<IpAddr> {
        let flags = find_flags(&self.args, name).into_iter();
        let values = flags.filter_map(|(inline_value, next)| inline_value.or(next));
        let configured = match &self.config[name] {
            Value::Array(list) => list.iter(),
            single => std::slice::from_ref(single).iter(),
        };

        let all = values.flat_map(|value| value.split(','));
        let all = all.chain(configured.filter_map(Value::as_str));
        all.filter_map(|text| text.parse().ok()).collect()
    }
}

/// Parses a configuration file as dockerd does (moby, `daemon/config/config.go`,
/// `getConflictFreeConfiguration`).
fn parse_config(bytes: &[u8]) -> io::Result<Value> {
    match text::decode(bytes).trim() {
        // An empty file is equivalent to a missing one.
        "" => Ok(Value::Null),
        json => serde_json::from_str(json).map_err(io::Error::other),
    }
}

/// Returns the ID and the start time of a process (proc_pid_stat(5), fields 1 and 22).
fn identity(process: &Path) -> io::Result<String> {
    let stat = fs::read_to_string(process.join("stat"))?;
    let (id, fields) = stat.rsplit_once(") ").unwrap_or_default();
    let started = fields.split(' ').nth(19).unwrap_or_default();
    Ok(format!("{id}) {started}"))
}

/// Reads a file of strings that are separated by NUL bytes.
fn read_strings(path: &Path) -> io::Result<Vec<String>> {
    let bytes = fs::read(path)?;
    let strings = bytes.split(|byte| *byte == 0);
    Ok(strings
        .map(|text| String::from_utf8_lossy(text).into_owned())
        .collect())
}

/// Returns whether Go's `strconv.ParseBool` parses `text` as true.
fn is_true(text: &str) -> bool {
    matches!(text, "1" | "t" | "T" | "true" | "TRUE" | "True")
}

/// Finds each occurrence of a flag. Yields its `=value`, or else the argument that follows it.
fn find_flags<'a>(args: &'a [String], name: &str) -> Vec<(Option<&'a str>, Option<&'a str>)> {
    let flag = format!("--{name}");
    let mut found = Vec::new();
    for (index, arg) in args.iter().enumerate() {
        let Some(rest) = arg.strip_prefix(&flag) else {
            continue;
        };
        if let Some(value) = rest.strip_prefix('=') {
            found.push((Some(value), None));
        } else if rest.is_empty() {
            found.push((None, args.get(index + 1).map(String::as_str)));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_arguments_and_environment_from_proc() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("dockerd-test");
        fs::copy("/bin/sleep", &program).unwrap();
        let mut command = std::process::Command::new(&program);
        command.arg("60").env_clear().env("DOCKER_CERT_PATH", "/c");
        // The spawn fails while a process that another test has just forked holds the file open.
        let mut child = loop {
            if let Ok(child) = command.spawn() {
                break child;
            }
        };
        // The command line appears in `/proc` shortly after the spawn.
        let mut tries = (0..500).map(|_| {
            std::thread::sleep(std::time::Duration::from_millis(10));
            Dockerd::from_pid(&child.id().to_string()).unwrap()
        });
        let found = tries.find_map(|found| found);
        child.kill().unwrap();
        child.wait().unwrap();
        let found = found.unwrap();
        assert_eq!(found.args[1], "60");
        assert_eq!(found.variable("DOCKER_CERT_PATH"), Some("/c"));
        assert!(Dockerd::from_pid("self").unwrap().is_none());
    }

    #[test]
    fn name_servers_come_from_flags_and_the_configuration_file() {
        let line = "dockerd --dns 192.0.2.1 --dns-search=a.example --dns=192.0.2.2,fd00::1";
        let daemon = Dockerd {
            args: line.split(' ').map(str::to_owned).collect(),
            config: serde_json::json!({"dns": ["192.0.2.3"]}),
            ..Dockerd::default()
        };
        let expected = ["192.0.2.1", "192.0.2.2", "fd00::1", "192.0.2.3"];
        assert_eq!(
            daemon.addresses("dns"),
            expected.map(|text| text.parse::<IpAddr>().unwrap())
        );
    }

    #[test]
    fn the_configuration_file_may_have_a_byte_order_mark() {
        for (json, expected) in [
            (r#"{"ip": "::1"}"#, serde_json::json!({"ip": "::1"})),
            ("", Value::Null),
        ] {
            let marked = format!("\u{feff}{json}\r\n");
            let little = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [little, big, marked.into_bytes()] {
                assert_eq!(parse_config(&bytes).unwrap(), expected);
            }
        }
    }
}
