//! Waits until the daemon's components are serving, and explains why they are not.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use ipnet::IpNet;
use tokio::time::{Instant, sleep};
use weave_common::warnings::Code;
use weave_dns::DnsStatus;
use weave_docker::engine::Engine;
use weave_ipam::IpamState;
use weave_ipam::pools::DEFAULT_NETWORK;
use weave_plugin::default_network;
use weave_proxy::ListenerStatus;

use crate::cli::client::Client;
use crate::cli::error::CommandError;
use crate::status::Report;

/// Timeout for a component that has not reported an error yet.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for a listener that has failed. The daemon retries every second, so this covers an
/// error whose cause has just been removed.
const LISTENER_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for the tunnel and the status server, which the daemon retries every five seconds.
const SLOW_RETRY_TIMEOUT: Duration = Duration::from_secs(8);

/// Timeout for the default network after an error. The daemon's backoff is at most 10 s.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(12);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The components to wait for.
#[derive(Debug, Default)]
pub(super) struct Components<'a> {
    /// The datapath, the mesh listener, the tunnel, the allocator, and weaveDNS if it is enabled.
    pub(super) essential: bool,
    /// The network and IPAM driver sockets.
    pub(super) drivers: bool,
    pub(super) proxy: bool,
    /// The address of the status server, if that has changed.
    pub(super) status: Option<SocketAddr>,
    /// The default network: the Engine that must have it, and its subnet.
    pub(super) network: Option<(&'a Engine, IpNet)>,
}

/// A component that is not serving.
#[derive(Debug)]
struct Failure {
    message: String,
    /// How long after the start of the wait the failure counts as permanent.
    timeout: Duration,
}

impl Failure {
    fn new(component: &str, cause: &str, remedy: &str, timeout: Duration) -> Self {
        let message = format!("{component}: {cause}\n    {remedy}");
        Self { message, timeout }
    }

    fn listener(component: &str, cause: &str, remedy: &str, is_starting: bool) -> Self {
        let timeout = if is_starting {
            STARTUP_TIMEOUT
        } else {
            LISTENER_TIMEOUT
        };
        Self::new(component, cause, remedy, timeout)
    }
}

impl Components<'_> {
    /// Waits until all components are serving.
    ///
    /// # Errors
    /// Lists each component that is not serving, with the cause and the remedy.
    pub(super) async fn wait(&self, client: &Client) -> Result<(), CommandError> {
        let start = Instant::now();

        loop {
            let report = match client.overview().await {
                Ok(report) => report,
                Err(error) if start.elapsed() > STARTUP_TIMEOUT => return Err(error),
                // The daemon restarts when the Engine joins or leaves a swarm.
                Err(_) => {
                    sleep(POLL_INTERVAL).await;
                    continue;
                }
            };

            let failures = self.failures(&report).await;
            if failures.is_empty() {
                return Ok(());
            }

            // Wait for every failure to time out, so that the error lists only permanent ones.
            let waited = start.elapsed();
            if failures.iter().all(|failure| waited > failure.timeout) {
                let lines: Vec<_> = failures
                    .into_iter()
                    .map(|failure| failure.message)
                    .collect();
                return Err(CommandError::Failed(format!(
                    "the daemon started, but these components are not serving:\n  {}",
                    lines.join("\n  ")
                )));
            }

            sleep(POLL_INTERVAL).await;
        }
    }

    async fn failures(&self, report: &Report) -> Vec<Failure> {
        let mut failures = Vec::new();

        if let Some(address) = self.status
            && let Err(error) = TcpStream::connect_timeout(&address, LISTENER_TIMEOUT)
        {
            let (component, cause) = (format!("status server on {address}"), error.to_string());
            let remedy = "free the address, or change --status-addr";
            failures.push(Failure::new(&component, &cause, remedy, SLOW_RETRY_TIMEOUT));
        }

        if self.essential {
            if let Some(Err(cause)) = report.mesh.as_ref().map(|mesh| &mesh.listening) {
                let remedy = "free the port, or change --port or --host";
                failures.push(Failure::listener("mesh", cause, remedy, false));
            }
            failures.extend(datapath_failures(report));
            failures.extend(state_failures(report));
            failures.extend(dns_failure(report));
        }
        if self.drivers {
            failures.extend(driver_failures(report));
        }
        if self.proxy {
            failures.extend(proxy_failures(report));
        }
        failures.extend(self.network_failure(report).await);

        failures
    }

    async fn network_failure(&self, report: &Report) -> Option<Failure> {
        let (engine, subnet) = self.network?;
        if report.swarm_has_default_network {
            return None;
        }

        let mut warnings = report.own_warnings.iter();
        let reported = warnings.find(|warning| warning.is(Code::DEFAULT_NETWORK));

        let (cause, timeout) = match (engine.network(DEFAULT_NETWORK).await, reported) {
            // A network that exists but does not match will not change by waiting.
            (Ok(network), _) => (
                default_network::check(&network, subnet).err()?.to_string(),
                Duration::ZERO,
            ),
            // The daemon has failed to create it, and retries.
            (Err(_), Some(warning)) => (warning.message.clone(), NETWORK_TIMEOUT),
            // The daemon has not tried yet.
            (Err(error), None) => (error.to_string(), STARTUP_TIMEOUT),
        };

        let component = format!("network `{DEFAULT_NETWORK}`");
        let remedy = "remove the conflicting network, change --ipalloc-range, \
                      or launch with --default-network=false";
        Some(Failure::new(&component, &cause, remedy, timeout))
    }
}

fn datapath_failures(report: &Report) -> Vec<Failure> {
    let mut failures = Vec::new();
    for warning in &report.own_warnings {
        let (cause, remedy) = (&warning.message, &warning.remedy);
        if warning.is(Code::DATAPATH_FAILED) {
            failures.push(Failure::new("datapath", cause, remedy, Duration::ZERO));
        } else if (warning.is(Code::LISTEN_FAILED) && warning.subject == "tunnel")
            || (warning.is(Code::TUNNEL_FAILED) && warning.is_outage)
        {
            failures.push(Failure::new("tunnel", cause, remedy, SLOW_RETRY_TIMEOUT));
        }
    }
    failures
}

/// Returns the state that the daemon needs, but cannot read or write.
fn state_failures(report: &Report) -> Vec<Failure> {
    let mut failures = Vec::new();
    for warning in &report.own_warnings {
        if warning.is(Code::STATE_UNREADABLE) && warning.is_outage {
            let (cause, remedy) = (&warning.message, &warning.remedy);
            failures.push(Failure::new("state", cause, remedy, Duration::ZERO));
        }
    }

    if let Some(ipam) = &report.ipam
        && ipam.state == IpamState::DiskFull
    {
        let remedy = "free up space in /var/lib/weave";
        failures.push(Failure::listener("allocator", &ipam.reason, remedy, false));
    }
    failures
}

fn dns_failure(report: &Report) -> Option<Failure> {
    let dns = report.dns.as_ref()?;
    let cause = dns.listening.as_ref().err()?;
    // Most containers do not need the server, so another one may keep the default address.
    if !dns.server_required && cause != DnsStatus::STARTING {
        return None;
    }

    let remedy = "free the address, or change --dns-listen-address";
    Some(Failure::listener(
        "weaveDNS",
        cause,
        remedy,
        cause == DnsStatus::STARTING,
    ))
}

fn driver_failures(report: &Report) -> Vec<Failure> {
    let remedy = "stop the program that uses the socket, or launch with --plugin=false";

    let mut failures = Vec::new();
    for socket in &report.plugin_sockets {
        if let Some(cause) = &socket.error {
            let component = format!("driver socket {}", socket.path);
            failures.push(Failure::listener(&component, cause, remedy, false));
        }
    }
    failures
}

fn proxy_failures(report: &Report) -> Vec<Failure> {
    let remedy = "correct -H and the TLS flags of `weave launch`, or launch with --proxy=false";
    let Some(proxy) = &report.proxy else {
        return vec![Failure::listener("API proxy", "not started", remedy, true)];
    };

    let mut failures = Vec::new();
    for listener in &proxy.listeners {
        if let Some(cause) = &listener.error {
            let component = format!("API proxy on {}", listener.address);
            let is_starting = cause.starts_with(ListenerStatus::STARTING);
            failures.push(Failure::listener(&component, cause, remedy, is_starting));
        }
    }
    failures
}
