//! `weave trace`: explains step by step whether one container can reach another.

mod conclusion;
mod destination;
mod probe;
mod published;
mod source;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use clap::Args;
use futures_util::future::join_all;

use self::conclusion::{Conclusion, Forecast};
use self::destination::Destination;
use self::probe::Response;
use super::client::Client;
use super::docker_host::DockerHost;
use super::error::CommandError;
use super::terminal;
use crate::common::lookup::{self, Ambiguous};
use crate::config::Paths;
use crate::control::PolicyCommand;
use crate::docker::engine::Engine;
use crate::linux::netns::NetNs;
use crate::network::{EndpointStatus, Transport};
use crate::policy::{Decision, Identity, Traffic, Verdict};
use crate::resolver::Resolver;
use crate::status::Report;
use crate::status::render::Section;

#[derive(Debug, Args)]
pub(super) struct Trace {
    /// Container or service on this host (NAME, ID, SERVICE or PROJECT/SERVICE), or the IP address
    /// of a client of a published port
    from: String,
    /// The same on any host, a DNS name or an IP address, with :PORT or :PORT/udp (default: ping)
    #[arg(value_name = "TO[:PORT]")]
    to: Destination,
}

/// A trace in progress.
struct Tracer<'a> {
    client: &'a Client,
    engine: &'a Engine,
    report: &'a Report,
    /// The endpoints of the source container.
    sources: Vec<&'a EndpointStatus>,
    /// The network namespace of the source container.
    namespace: NetNs,
    /// Resolves names with the files of the source container.
    resolver: Resolver,
    traffic: Traffic,
}

/// The endpoints that a name may refer to, under descriptions that tell the meanings apart.
type Candidates<'a> = BTreeMap<String, Vec<&'a EndpointStatus>>;

/// The result of one step of a trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Passed,
    Warning,
    Failed,
}

impl Trace {
    pub(super) async fn run(self, paths: &Paths, client: &Client) -> Result<(), CommandError> {
        if let Ok(from) = self.from.parse() {
            return published::trace(client, from, &self.to).await;
        }

        let Destination { host, traffic } = self.to;
        let sections = [Section::Endpoints, Section::Networks, Section::Services];
        let report = client.sections(&sections).await?;
        let docker = DockerHost::connect(None, paths, client).await?;

        let container = source::find(&docker.engine, &self.from, &report.endpoints).await?;
        let name = container.name.trim_start_matches('/');
        let process = format!("/proc/{}", container.state.pid);
        let tracer = Tracer {
            client,
            engine: &docker.engine,
            report: &report,
            sources: endpoints_of(&report, &container.id),
            namespace: NetNs::open(format!("{process}/ns/net"))?,
            resolver: Resolver::new(Paths::below(format!("{process}/root"))),
            traffic,
        };

        tracer.describe_source(name)?;
        let mut forecasts = Vec::new();
        for address in tracer.resolve(&host).await? {
            forecasts.push((address, tracer.follow_address(address).await?));
        }

        match tracer.probe(forecasts)? {
            Conclusion::Reachable => Ok(()),
            Conclusion::Denied => Err(CommandError::Denied(format!(
                "network policy denies {name} access to {host} ({traffic})"
            ))),
            Conclusion::Unreachable => Err(CommandError::Unreachable(format!(
                "{name} cannot reach {host} ({traffic})"
            ))),
            Conclusion::Unenforced => Err(CommandError::Failed(format!(
                "network policy should deny {name} access to {host} ({traffic}), but the probe \
                 arrived; run `weave status` on the host of the destination"
            ))),
        }
    }
}

impl<'a> Tracer<'a> {
    fn describe_source(&self, name: &str) -> io::Result<()> {
        if self.sources.is_empty() {
            let text = format!("{name} is on no Weave Net network");
            return print_step(Outcome::Warning, "source", &text);
        }

        let text = format!("{name} is on {}", self.networks(&self.sources));
        print_step(Outcome::Passed, "source", &text)
    }

    /// Resolves a name as the source container would, or else as that of a container or service.
    async fn resolve(&self, host: &str) -> Result<BTreeSet<IpAddr>, CommandError> {
        if let Ok(address) = host.parse() {
            return Ok([address].into());
        }

        // PROJECT/SERVICE is not a name that the source could look up.
        if host.contains('/') {
            let addresses = self.look_up_container(host).await?;
            let text = format!("{host} has {}", list(&addresses));
            print_step(Outcome::Passed, "name", &text)?;
            return Ok(addresses);
        }

        match probe::in_namespace(&self.namespace, self.resolver.look_up(host))? {
            Ok(addresses) => {
                let text = format!("{host} resolves to {}", list(&addresses));
                print_step(Outcome::Passed, "name", &text)?;
                Ok(addresses)
            }
            Err(error) => {
                let text = format!("{error}; looking for a container or service with that name");
                print_step(Outcome::Warning, "name", &text)?;
                self.look_up_container(host).await
            }
        }
    }

    /// Returns the addresses of the container or service that `name` refers to.
    async fn look_up_container(&self, name: &str) -> Result<BTreeSet<IpAddr>, CommandError> {
        let mut candidates = self.candidates(name).await?;

        // What shares a network with the source is more likely to be meant.
        let is_near = |endpoint: &&EndpointStatus| self.source_on(endpoint).is_some();
        if candidates.values().flatten().any(is_near) {
            candidates.retain(|_, endpoints| {
                endpoints.retain(is_near);
                !endpoints.is_empty()
            });
        }
        if candidates.len() > 1 {
            return Err(CommandError::from(Ambiguous {
                reference: name.to_owned(),
                choices: candidates.into_keys().collect(),
            }));
        }

        let endpoints = candidates.values().flatten();
        let addresses: BTreeSet<_> = endpoints.flat_map(|to| to.addresses.clone()).collect();
        if addresses.is_empty() {
            return Err(CommandError::Usage(format!(
                "no container or service named {name} is running on this host's networks; \
                 `weave status endpoints` lists the containers"
            )));
        }
        Ok(addresses)
    }

    /// Interprets a name as that of a container, as a service, or as an ID, in that order.
    async fn candidates(&self, name: &str) -> Result<Candidates<'a>, CommandError> {
        let mut candidates = Candidates::new();

        // Container names are unique only within a host.
        let mut by_host = BTreeMap::<_, Vec<_>>::new();
        for endpoint in &self.report.endpoints {
            if endpoint.container.as_deref() == Some(name) {
                by_host.entry(endpoint.peer).or_default().push(endpoint);
            }
        }
        for endpoints in by_host.into_values() {
            let addresses = list(endpoints.iter().flat_map(|endpoint| &endpoint.addresses));
            candidates.insert(format!("{addresses} on {}", endpoints[0].host), endpoints);
        }
        if !candidates.is_empty() {
            return Ok(candidates);
        }

        let locate = PolicyCommand::Locate(name.to_owned());
        let located: BTreeMap<String, Identity> = self.client.policy(locate).await?;
        for endpoint in &self.report.endpoints {
            if let Some(identity) = located.get(endpoint.endpoint.short()) {
                let service = identity.to_string();
                candidates.entry(service).or_default().push(endpoint);
            }
        }
        // A service outside any project has no longer name by which it could be selected.
        if candidates.contains_key(name) {
            candidates.retain(|service, _| service == name);
        }

        if candidates.is_empty()
            && lookup::could_be_prefix(name)
            && let Some(container) = self.engine.resolve_container(name).await?
        {
            candidates.insert(name.to_owned(), endpoints_of(self.report, &container.id));
        }
        Ok(candidates)
    }

    /// Follows an address to the containers behind it, which are several for a virtual IP.
    async fn follow_address(&self, address: IpAddr) -> Result<Forecast, CommandError> {
        let services = &self.report.services;
        let Some(service) = services.iter().find(|service| service.vip == address) else {
            return self.follow_container(address).await;
        };

        let ready = service.backends.iter().filter(|task| task.is_ready());
        let tasks: Vec<IpAddr> = ready.map(|task| task.address.into()).collect();
        let subject = format!("{address} is the virtual IP of {}", service.service);
        if tasks.is_empty() {
            let text = format!("{subject}, which has no ready tasks");
            print_step(Outcome::Failed, "service", &text)?;
            return Ok(Forecast::Broken);
        }
        let text = format!("{subject}, which balances over {}", list(&tasks));
        print_step(Outcome::Passed, "service", &text)?;

        // A connection may go to any task, so there is a forecast only if they all agree.
        let mut forecasts = Vec::new();
        for task in tasks {
            forecasts.push(self.follow_container(task).await?);
        }
        if forecasts.iter().all(|forecast| *forecast == forecasts[0]) {
            Ok(forecasts[0])
        } else {
            Ok(Forecast::Broken)
        }
    }

    /// Checks the network, the transport and the policy on the way to one container.
    async fn follow_container(&self, address: IpAddr) -> Result<Forecast, CommandError> {
        // Separate networks may use the same addresses.
        let endpoints = self.report.endpoints.iter();
        let holders = endpoints.filter(|endpoint| endpoint.addresses.contains(&address));
        let Some(to) = holders.max_by_key(|endpoint| self.source_on(endpoint).is_some()) else {
            let text =
                format!("{address} is not the address of a container on this host's networks");
            print_step(Outcome::Warning, "network", &text)?;
            return Ok(Forecast::Open);
        };

        let name = to.container.as_deref().unwrap_or(to.endpoint.short());
        let location = format!("{name} is on {}", self.networks(&[to]));
        let Some(from) = self.source_on(to) else {
            let text = format!("{location}, but the source is not");
            print_step(Outcome::Failed, "network", &text)?;
            return Ok(Forecast::Elsewhere);
        };
        let text = format!("{location}, like the source");
        print_step(Outcome::Passed, "network", &text)?;

        let (transport, text) = self.check_transport(to);
        print_step(transport, "transport", &text)?;

        // A container's packets to itself never reach its bridge port.
        if self.sources.contains(&to) {
            return Ok(Forecast::Open);
        }
        match self.check_policy(from, address).await? {
            Forecast::Open if transport == Outcome::Failed => Ok(Forecast::Broken),
            forecast => Ok(forecast),
        }
    }

    /// Describes how frames get to the host of `to`, and whether that path is sound.
    fn check_transport(&self, to: &EndpointStatus) -> (Outcome, String) {
        let segments = &self.report.segments;
        let segment = segments.iter().find(|segment| segment.id == to.segment);
        let mtu = segment.and_then(|segment| segment.mtu).unwrap_or_default();
        if to.local {
            return (Outcome::Passed, format!("both are on this host; MTU {mtu}"));
        }

        let host = &to.host;
        let paths = &self.report.transports;
        let Some(path) = paths.iter().find(|path| Some(path.peer) == to.peer) else {
            let text = format!("no transport to {host} has been selected yet");
            return (Outcome::Warning, text);
        };

        let is_encrypted =
            segment.is_some_and(|segment| segment.networks.iter().any(|network| network.encrypted));
        let text = match (path.selected.transport, &path.selected.reason) {
            (Transport::None, reason) => {
                return (Outcome::Failed, format!("none to {host}: {reason}"));
            }
            (Transport::Vxlan, _) if is_encrypted => {
                format!("tunnel to {host} (the network is encrypted)")
            }
            (transport, reason) => format!("{transport} to {host} ({reason})"),
        };

        match path.mtu {
            Some(path_mtu) if path_mtu < mtu => (
                Outcome::Warning,
                format!("{text}; MTU {mtu}, but the path carries only {path_mtu}"),
            ),
            _ => (Outcome::Passed, format!("{text}; MTU {mtu}")),
        }
    }

    /// Asks the daemon for the verdict of network policy, and prints it.
    async fn check_policy(
        &self,
        source: &EndpointStatus,
        to: IpAddr,
    ) -> Result<Forecast, CommandError> {
        let is_same_family = |from: &&IpAddr| from.is_ipv4() == to.is_ipv4();
        let Some(&from) = source.addresses.iter().find(is_same_family) else {
            let text = format!("the source has no address in the family of {to}");
            print_step(Outcome::Failed, "network", &text)?;
            return Ok(Forecast::Elsewhere);
        };

        let decide = PolicyCommand::Decide {
            segment: source.segment.clone(),
            from,
            to,
            traffic: self.traffic,
        };
        let Decision { verdict, reason } = self.client.policy(decide).await?;

        let (outcome, summary) = summarise(verdict);
        print_step(outcome, "policy", &format!("{summary}: {reason}"))?;
        Ok(match verdict {
            Verdict::Allowed | Verdict::Audited => Forecast::Open,
            Verdict::Denied => Forecast::Denied,
        })
    }

    /// Probes all addresses at once, and concludes the trace.
    fn probe(&self, mut forecasts: Vec<(IpAddr, Forecast)>) -> io::Result<Conclusion> {
        let traffic = self.traffic;
        let mut results = Vec::new();

        // A probe to an address on another network might reach an unrelated holder of it.
        for (address, _) in
            forecasts.extract_if(.., |(_, forecast)| *forecast == Forecast::Elsewhere)
        {
            results.push((address, Conclusion::Unreachable));
        }

        let probes = forecasts.iter().map(|(to, _)| probe::probe(*to, traffic));
        let responses = probe::in_namespace(&self.namespace, join_all(probes))?;
        for ((address, forecast), response) in forecasts.iter().zip(&responses) {
            results.push((*address, Conclusion::of_probe(*forecast, response)));
        }
        let conclusion = Conclusion::of_trace(&results);

        // Print only now, because the conclusion decides whether a failed probe matters.
        for ((address, _), response) in forecasts.iter().zip(&responses) {
            let mut text = format!("{traffic} to {address}: {response}");
            let outcome = match response {
                Response::Reply(_) => Outcome::Passed,
                Response::PingOnly => Outcome::Warning,
                _ if conclusion == Conclusion::Reachable => {
                    text += "; clients fall back to the other address family";
                    Outcome::Warning
                }
                _ => Outcome::Failed,
            };
            print_step(outcome, "probe", &text)?;
        }
        Ok(conclusion)
    }

    /// Returns the source's endpoint on the segment of `other`.
    fn source_on(&self, other: &EndpointStatus) -> Option<&'a EndpointStatus> {
        self.sources
            .iter()
            .copied()
            .find(|source| source.segment == other.segment)
    }

    fn networks(&self, endpoints: &[&EndpointStatus]) -> String {
        list(endpoints.iter().map(|endpoint| {
            let network = self.report.network_name(&endpoint.segment);
            format!("{network} ({})", list(&endpoint.addresses))
        }))
    }
}

/// Returns the endpoints of the local container with this ID.
fn endpoints_of<'a>(report: &'a Report, container: &str) -> Vec<&'a EndpointStatus> {
    let is_own = |endpoint: &&EndpointStatus| endpoint.container_id.as_deref() == Some(container);
    report.endpoints.iter().filter(is_own).collect()
}

fn summarise(verdict: Verdict) -> (Outcome, &'static str) {
    match verdict {
        Verdict::Allowed => (Outcome::Passed, "allowed"),
        Verdict::Audited => (Outcome::Warning, "allowed only because of audit mode"),
        Verdict::Denied => (Outcome::Failed, "denied"),
    }
}

fn print_step(outcome: Outcome, step: &str, text: &str) -> io::Result<()> {
    let outcome = match outcome {
        Outcome::Passed => "ok",
        Outcome::Warning => "note",
        Outcome::Failed => "FAIL",
    };

    // Names come from other hosts, and must not inject escape sequences.
    let text = text.replace(char::is_control, " ");
    terminal::print(&format!("{outcome:4}  {step:9}  {text}\n"))
}

fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    let items: Vec<_> = items.into_iter().map(|item| item.to_string()).collect();
    items.join(", ")
}
