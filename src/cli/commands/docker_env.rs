//! `weave env` and `weave config`: point Docker clients at the API proxy.

use clap::Args;
use weave_common::docker_socket::DockerSocket;
use weave_common::paths::Paths;
use weave_common::text::shell_quote;
use weave_config::ProxyAddress;

use crate::cli::client::Client;
use crate::cli::error::CommandError;
use crate::cli::terminal;
use crate::status::render::Section;

/// Environment variables that select a Docker client's endpoint and enable TLS.
const HOST: &str = "DOCKER_HOST";
const TLS: &str = "DOCKER_TLS_VERIFY";

/// Prefix of the variables in which `weave env` saves the original values.
const SAVED_PREFIX: &str = "ORIG_";

#[derive(Debug, Args)]
pub(in crate::cli) struct Env {
    /// Restore the values that the variables had before `weave env`
    #[arg(long)]
    restore: bool,
}

impl Env {
    pub(in crate::cli) async fn run(
        self,
        client: &Client,
        paths: &Paths,
    ) -> Result<(), CommandError> {
        let shell = Shell::from_env();
        let text = if self.restore {
            shell.restore_script()
        } else {
            shell.export_script(&find_endpoint(client, paths, &shell).await?)
        };
        Ok(terminal::print(&text)?)
    }
}

/// Prints the `docker` flags that select the proxy.
pub(in crate::cli) async fn print_flags(
    client: &Client,
    paths: &Paths,
) -> Result<(), CommandError> {
    let shell = Shell::from_env();
    let endpoint = find_endpoint(client, paths, &shell).await?;

    if shell.uses_tls() && !endpoint.tls {
        // The Docker CLI has no flag that overrides the variable.
        eprintln!(
            "weave: {TLS} is set, but the proxy does not use TLS; to unset it, run: \
             eval $(weave env)"
        );
    }

    let mut flags = format!("-H={}", endpoint.address);
    if endpoint.tls && !shell.uses_tls() {
        flags += " --tlsverify";
    }
    terminal::print(&format!("{flags}\n"))?;
    Ok(())
}

/// Returns the TCP address that the proxy should listen on, if this shell reaches Docker over TCP.
pub(in crate::cli) fn implied_tcp_address() -> Option<ProxyAddress> {
    ProxyAddress::for_docker_host(Shell::from_env().docker())
}

/// Returns the socket that `DOCKER_HOST` named before `weave env`, unless it is the default one.
pub(in crate::cli) fn docker_socket() -> Option<DockerSocket> {
    let shell = Shell::from_env();
    let socket: DockerSocket = shell.docker().strip_prefix("unix://")?.parse().ok()?;
    if socket == DockerSocket::default() {
        return None;
    }
    Some(socket)
}

/// The address of the API proxy, as a client must specify it.
#[derive(Debug, Default)]
struct Endpoint {
    address: String,
    tls: bool,
}

/// Selects a proxy listener, preferring the transport that the shell already uses for Docker.
async fn find_endpoint(
    client: &Client,
    paths: &Paths,
    shell: &Shell,
) -> Result<Endpoint, CommandError> {
    let report = match client.report(Section::Proxy).await {
        // Non-root Docker users cannot query the daemon, but can still use the proxy.
        Err(CommandError::NotRoot { .. }) if default_socket_exists(paths) => {
            return Ok(Endpoint {
                address: ProxyAddress::default().to_string(),
                tls: false,
            });
        }
        report => report?,
    };
    let Some(proxy) = report.proxy else {
        let text = "the proxy is off; to enable it, run `weave launch-proxy`";
        return Err(CommandError::Failed(text.to_owned()));
    };

    let active: Vec<_> = proxy
        .listeners
        .iter()
        .filter(|listener| listener.error.is_none())
        .collect();
    let over_tcp = shell.docker().starts_with("tcp://");
    let preferred = active
        .iter()
        .find(|listener| listener.address.is_tcp() == over_tcp);
    let Some(listener) = preferred.or(active.first()) else {
        let text = "the proxy is not listening; see `weave status proxy`";
        return Err(CommandError::Failed(text.to_owned()));
    };

    Ok(Endpoint {
        address: shell.address(&listener.address),
        tls: listener.tls,
    })
}

fn default_socket_exists(paths: &Paths) -> bool {
    let ProxyAddress::Unix(socket) = ProxyAddress::default() else {
        return false;
    };
    paths.resolve(&socket).exists()
}

/// The Docker-related environment variables of the calling shell.
#[derive(Debug, Default)]
struct Shell {
    host: String,
    tls: String,
    /// The original values of `DOCKER_HOST` and `DOCKER_TLS_VERIFY`, if `weave env` saved them.
    saved_host: Option<String>,
    saved_tls: Option<String>,
}

impl Shell {
    fn from_env() -> Self {
        let var = |variable: &str| std::env::var(variable).ok();
        let saved = |variable: &str| var(&format!("{SAVED_PREFIX}{variable}"));
        Self {
            host: var(HOST).unwrap_or_default(),
            tls: var(TLS).unwrap_or_default(),
            saved_host: saved(HOST).filter(|host| !host.is_empty()),
            saved_tls: saved(TLS),
        }
    }

    /// Returns the value that `DOCKER_HOST` had before `weave env` changed it.
    fn docker(&self) -> &str {
        self.saved_host.as_deref().unwrap_or(&self.host)
    }

    /// Returns the hostname in the original `DOCKER_HOST`, if that is a TCP address.
    fn docker_hostname(&self) -> Option<&str> {
        let address = self.docker().strip_prefix("tcp://")?;
        match address.rsplit_once(':') {
            Some((host, _port)) => Some(host),
            None => Some(address),
        }
    }

    fn uses_tls(&self) -> bool {
        !self.tls.is_empty()
    }

    /// Returns the address at which this shell's Docker client can reach `listener`.
    ///
    /// For a wildcard listener, this reuses the hostname in `DOCKER_HOST`, because the host's
    /// certificate is valid for that name.
    fn address(&self, listener: &ProxyAddress) -> String {
        if let ProxyAddress::Tcp(address) = listener
            && address.ip().is_unspecified()
            && let Some(host) = self.docker_hostname()
            && !host.is_empty()
        {
            return format!("tcp://{host}:{}", address.port());
        }

        listener.clone().for_local_client().to_string()
    }

    /// Returns shell commands that point Docker clients at the proxy. Original values that are
    /// already saved are not overwritten.
    fn export_script(&self, endpoint: &Endpoint) -> String {
        let mut text = format!("export {HOST}={}", shell_quote(&endpoint.address));
        let replaces_host = !self.host.is_empty() && self.host != endpoint.address;
        if replaces_host && self.saved_host.is_none() {
            text += &format!(" {SAVED_PREFIX}{HOST}={}", shell_quote(&self.host));
        }

        if endpoint.tls != self.uses_tls() {
            if self.saved_tls.is_none() {
                text += &format!(" {SAVED_PREFIX}{TLS}={}", shell_quote(&self.tls));
            }
            if endpoint.tls {
                text += &format!(" {TLS}=1");
            } else {
                // Docker clients would otherwise use TLS even on a Unix socket.
                text += &format!("; unset {TLS}");
            }
        }

        text + "\n"
    }

    /// Returns shell commands that undo `weave env`.
    fn restore_script(&self) -> String {
        let restore = |variable: &str, saved: &str| match saved {
            "" => format!("unset {variable} {SAVED_PREFIX}{variable}"),
            saved => format!(
                "export {variable}={}; unset {SAVED_PREFIX}{variable}",
                shell_quote(saved)
            ),
        };

        let host = match &self.saved_host {
            None => format!("unset {HOST}"),
            Some(saved) => restore(HOST, saved),
        };
        match &self.saved_tls {
            None => format!("{host}\n"),
            Some(saved) => format!("{host}; {}\n", restore(TLS, saved)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(host: &str, tls: &str, saved_host: Option<&str>, saved_tls: Option<&str>) -> Shell {
        Shell {
            host: host.to_owned(),
            tls: tls.to_owned(),
            saved_host: saved_host.map(str::to_owned),
            saved_tls: saved_tls.map(str::to_owned),
        }
    }

    fn endpoint(address: &str, tls: bool) -> Endpoint {
        let address = address.to_owned();
        Endpoint { address, tls }
    }

    #[test]
    fn env_selects_the_proxy_and_restore_undoes_it() {
        let socket = "unix:///var/run/weave/weave.sock";
        let export_script =
            |host, saved| shell(host, "", saved, None).export_script(&endpoint(socket, false));
        let plain = format!("export DOCKER_HOST={socket}\n");
        assert_eq!(export_script("", None), plain);
        assert_eq!(export_script(socket, None), plain);
        assert_eq!(export_script(socket, Some("tcp://h:1")), plain);
        assert_eq!(
            export_script("tcp://h:1", None),
            format!("export DOCKER_HOST={socket} ORIG_DOCKER_HOST=tcp://h:1\n")
        );
        let restore_script = |saved| shell(socket, "1", saved, None).restore_script();
        assert_eq!(restore_script(None), "unset DOCKER_HOST\n");
        assert_eq!(
            restore_script(Some("unix:///a b'c")),
            "export DOCKER_HOST=\"unix:///a b'c\"; unset ORIG_DOCKER_HOST\n"
        );
    }

    #[test]
    fn tls_verify_follows_the_listener() {
        let with = endpoint("tcp://h:12375", true);
        assert_eq!(
            shell("tcp://h:2376", "1", None, None).export_script(&with),
            "export DOCKER_HOST=tcp://h:12375 ORIG_DOCKER_HOST=tcp://h:2376\n"
        );
        assert_eq!(
            shell("", "", None, None).export_script(&with),
            "export DOCKER_HOST=tcp://h:12375 ORIG_DOCKER_TLS_VERIFY='' DOCKER_TLS_VERIFY=1\n"
        );
        assert_eq!(
            shell("tcp://h:12375", "1", None, Some("")).restore_script(),
            "unset DOCKER_HOST; unset DOCKER_TLS_VERIFY ORIG_DOCKER_TLS_VERIFY\n"
        );
        assert_eq!(
            shell("tcp://h:2376", "1", None, None).export_script(&endpoint("unix:///s", false)),
            "export DOCKER_HOST=unix:///s ORIG_DOCKER_HOST=tcp://h:2376 \
             ORIG_DOCKER_TLS_VERIFY=1; unset DOCKER_TLS_VERIFY\n"
        );
        assert_eq!(
            shell("unix:///s", "", Some("tcp://h:2376"), Some("1")).restore_script(),
            "export DOCKER_HOST=tcp://h:2376; unset ORIG_DOCKER_HOST; \
             export DOCKER_TLS_VERIFY=1; unset ORIG_DOCKER_TLS_VERIFY\n"
        );
    }

    #[test]
    fn wildcard_listeners_use_the_docker_hostname() {
        let any: ProxyAddress = "tcp://0.0.0.0:12375".parse().unwrap();
        let at = |docker, saved| shell(docker, "", saved, None).address(&any);
        assert_eq!(at("tcp://host1:2376", None), "tcp://host1:12375");
        let saved = at("x", Some("tcp://[fd00::1]:2376"));
        assert_eq!(saved, "tcp://[fd00::1]:12375");
        assert_eq!(at("unix:///run/docker.sock", None), "tcp://127.0.0.1:12375");
    }
}
