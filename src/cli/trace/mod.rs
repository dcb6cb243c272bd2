//! `weave trace`: explains step by step whether one container can reach another.

mod probe;
mod source;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::str::FromStr;

use clap::Args;
use futures_util::future::join_all;

use self::probe::Outcome;
use super::client::Client;
use super::docker_host::DockerHost;
use super::error::CommandError;
use super::terminal;
use crate::common::lookup::Ambiguous;
use crate::common::types::ParseError;
use crate::config::Paths;
use crate::control::PolicyCommand;
use crate::linux::netns::NetNs;
use crate::network::{EndpointStatus, Transport};
use crate::policy::{Decision, Traffic, Verdict};
use crate::resolver::Resolver;
use crate::status::Report;
use crate::status::render::Section;

#[derive(Debug, Args)]
pub(super) struct Trace {
    /// Container or service on this host: NAME, ID, SERVICE or PROJECT/SERVICE
    from: String,
    /// Name or IP address, with an optional :PORT or :PORT/udp (default: ping)
    #[arg(value_name = "TO[:PORT]")]
    to: Destination,
}

/// A host and what to send to it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Destination {
    host: String,
    traffic: Traffic,
}

/// A trace in progress.
struct Tracer<'a> {
    client: &'a Client,
    report: &'a Report,
    /// The endpoints of the source container.
    sources: Vec<&'a EndpointStatus>,
    has_failed: bool,
}

impl Trace {
    pub(super) async fn run(self, paths: &Paths, client: &Client) -> Result<(), CommandError> {
        let sections = [Section::Endpoints, Section::Networks, Section::Services];
        let report = client.sections(&sections).await?;
        let docker = DockerHost::connect(None, paths, client).await?;
        let container = source::find(&docker.engine, &self.from, &report.endpoints).await?;
        let name = container.name.trim_start_matches('/');
        let is_source =
            |endpoint: &&EndpointStatus| endpoint.container_id.as_ref() == Some(&container.id);
        let mut tracer = Tracer {
            client,
            report: &report,
            sources: report.endpoints.iter().filter(is_source).collect(),
            has_failed: false,
        };
        let namespace = NetNs::open(format!("/proc/{}/ns/net", container.state.pid))?;
        let resolver = Resolver::new(Paths::below(format!("/proc/{}/root", container.state.pid)));
        tracer.source(name)?;
        let mut addresses = Vec::new();
        for address in tracer.resolve(&self.to.host, &namespace, &resolver)? {
            if tracer.route(address, self.to.traffic).await? {
                addresses.push(address);
            }
        }
        let probes = addresses
            .iter()
            .map(|address| probe::probe(*address, self.to.traffic));
        for (outcome, text) in probe::in_namespace(&namespace, join_all(probes))? {
            tracer.step(outcome, "probe", text)?;
        }
        if tracer.has_failed {
            let Destination { host, traffic } = self.to;
            return Err(CommandError::Failed(format!(
                "{name} cannot reach {host} ({traffic})"
            )));
        }
        Ok(())
    }
}

impl<'a> Tracer<'a> {
    fn source(&mut self, name: &str) -> Result<(), CommandError> {
        if self.sources.is_empty() {
            return self.step(
                Outcome::Warning,
                "source",
                format!("{name} is on no Weave Net network"),
            );
        }
        let text = format!("{name} is on {}", self.networks(&self.sources));
        self.step(Outcome::Passed, "source", text)
    }

    /// Resolves a name as the source container would, or else as the name of a known container.
    fn resolve(
        &mut self,
        host: &str,
        namespace: &NetNs,
        resolver: &Resolver,
    ) -> Result<BTreeSet<IpAddr>, CommandError> {
        if let Ok(address) = host.parse() {
            return Ok([address].into());
        }
        let error = match probe::in_namespace(namespace, resolver.look_up(host))? {
            Ok(addresses) => {
                self.step(
                    Outcome::Passed,
                    "name",
                    format!("{host} resolves to {}", list(&addresses)),
                )?;
                return Ok(addresses);
            }
            Err(error) => error,
        };
        let endpoints = self.report.endpoints.iter();
        let mut named: Vec<_> = endpoints
            .filter(|endpoint| endpoint.container.as_deref() == Some(host))
            .collect();
        if named.is_empty() {
            self.step(
                Outcome::Failed,
                "name",
                format!("{error}; no container on this host's networks has that name"),
            )?;
        } else {
            let text = format!("{error}; using the address of the container with that name");
            self.step(Outcome::Warning, "name", text)?;
        }
        if named
            .iter()
            .any(|endpoint| self.source_on(endpoint).is_some())
        {
            named.retain(|endpoint| self.source_on(endpoint).is_some());
        }

        // Container names are unique only within a host.
        let hosts: BTreeMap<_, _> = named.iter().map(|to| (to.peer, to)).collect();
        if hosts.len() > 1 {
            let choices = hosts
                .values()
                .map(|to| format!("{} on {}", list(&to.addresses), to.host));
            return Err(CommandError::from(Ambiguous {
                reference: host.to_owned(),
                choices: choices.collect(),
            }));
        }

        Ok(named
            .iter()
            .flat_map(|endpoint| endpoint.addresses.clone())
            .collect())
    }

    /// Follows an address to its endpoints. Returns whether a probe could reach the right one.
    async fn route(&mut self, address: IpAddr, traffic: Traffic) -> Result<bool, CommandError> {
        let report = self.report;
        let mut targets = vec![address];
        if let Some(service) = report
            .services
            .iter()
            .find(|service| service.vip == address)
        {
            let ready = service.backends.iter().filter(|task| task.is_ready());
            targets = ready.map(|task| task.address.into()).collect();
            let (outcome, tasks) = match targets.as_slice() {
                [] => (Outcome::Failed, "has no ready tasks".to_owned()),
                tasks => (Outcome::Passed, format!("balances over {}", list(tasks))),
            };
            self.step(
                outcome,
                "service",
                format!(
                    "{address} is the virtual IP of {}, which {tasks}",
                    service.service
                ),
            )?;
        }
        for target in targets {
            let holders = report
                .endpoints
                .iter()
                .filter(|endpoint| endpoint.addresses.contains(&target));
            let Some(to) = holders.max_by_key(|endpoint| self.source_on(endpoint).is_some()) else {
                let text =
                    format!("{target} is not the address of a container on this host's networks");
                self.step(Outcome::Warning, "network", text)?;
                continue;
            };
            let name = to.container.as_deref().unwrap_or(to.endpoint.short());
            let text = format!("{name} is on {}", self.networks(&[to]));
            let Some(from) = self.source_on(to) else {
                self.step(
                    Outcome::Failed,
                    "network",
                    format!("{text}, but the source is not"),
                )?;
                return Ok(false);
            };
            self.step(
                Outcome::Passed,
                "network",
                format!("{text}, like the source"),
            )?;
            let (outcome, text) = self.transport(to);
            self.step(outcome, "transport", text)?;
            // A container's packets to itself never reach its bridge port.
            if !self.sources.contains(&to) {
                self.policy(from, target, traffic).await?;
            }
        }
        Ok(true)
    }

    fn transport(&self, to: &EndpointStatus) -> (Outcome, String) {
        let segment = self
            .report
            .segments
            .iter()
            .find(|segment| segment.id == to.segment);
        let mtu = segment.and_then(|segment| segment.mtu).unwrap_or_default();
        if to.local {
            return (Outcome::Passed, format!("both are on this host; MTU {mtu}"));
        }
        let host = &to.host;
        let Some(path) = self
            .report
            .transports
            .iter()
            .find(|path| Some(path.peer) == to.peer)
        else {
            return (
                Outcome::Warning,
                format!("no transport to {host} has been selected yet"),
            );
        };
        let is_encrypted =
            segment.is_some_and(|segment| segment.networks.iter().any(|network| network.encrypted));
        let text = match (path.route.transport, &path.route.reason) {
            (Transport::None, reason) => {
                return (Outcome::Failed, format!("none to {host}: {reason}"));
            }
            (Transport::Vxlan, _) if is_encrypted => {
                format!("tunnel to {host} (the network is encrypted)")
            }
            (transport, reason) => format!("{transport} to {host} ({reason})"),
        };
        match path.mtu {
            Some(path) if path < mtu => (
                Outcome::Warning,
                format!("{text}; MTU {mtu}, but the path carries only {path}"),
            ),
            _ => (Outcome::Passed, format!("{text}; MTU {mtu}")),
        }
    }

    async fn policy(
        &mut self,
        source: &EndpointStatus,
        to: IpAddr,
        traffic: Traffic,
    ) -> Result<(), CommandError> {
        let Some(&from) = source
            .addresses
            .iter()
            .find(|from| from.is_ipv4() == to.is_ipv4())
        else {
            return self.step(
                Outcome::Failed,
                "network",
                format!("the source has no address in the family of {to}"),
            );
        };
        let segment = source.segment.clone();
        let Decision { verdict, reason } = self
            .client
            .policy(PolicyCommand::Decide {
                segment,
                from,
                to,
                traffic,
            })
            .await?;
        let (outcome, verdict) = match verdict {
            Verdict::Allowed => (Outcome::Passed, "allowed"),
            Verdict::Audited => (Outcome::Warning, "allowed only because of audit mode"),
            Verdict::Denied => (Outcome::Failed, "denied"),
        };
        self.step(outcome, "policy", format!("{verdict}: {reason}"))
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
            format!(
                "{} ({})",
                self.report.network_name(&endpoint.segment),
                list(&endpoint.addresses)
            )
        }))
    }

    fn step(&mut self, outcome: Outcome, step: &str, text: String) -> Result<(), CommandError> {
        self.has_failed |= outcome == Outcome::Failed;
        let outcome = match outcome {
            Outcome::Passed => "ok",
            Outcome::Warning => "note",
            Outcome::Failed => "FAIL",
        };
        // Names come from other hosts, and must not inject escape sequences.
        let text = text.replace(char::is_control, " ");
        Ok(terminal::print(&format!(
            "{outcome:4}  {step:9}  {text}\n"
        ))?)
    }
}

fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    items
        .into_iter()
        .map(|item| item.to_string())
        .collect::<Vec<_>>()
        .join(", ")
}

impl FromStr for Destination {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let has_port = text.parse::<IpAddr>().is_err() && !text.ends_with(']');
        let (host, traffic) = match text.rsplit_once(':').filter(|_| has_port) {
            Some((host, port)) => (host, port.parse()?),
            None => (text, Traffic::Ping),
        };
        if host.is_empty() || matches!(traffic, Traffic::Other(_) | Traffic::Port(_, 0)) {
            return Err(ParseError::new(
                "a name or address, with an optional port such as :80 or :53/udp",
                text,
            ));
        }
        let host = host.trim_matches(['[', ']']).to_owned();
        Ok(Self { host, traffic })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destinations_have_an_optional_port() {
        for (text, expected) in [
            ("db", "db ping"),
            ("db:5432", "db 5432/tcp"),
            ("10.0.0.1:53/udp", "10.0.0.1 53/udp"),
            ("fd00::1", "fd00::1 ping"),
            ("[fd00::1]", "fd00::1 ping"),
            ("[fd00::1]:80", "fd00::1 80/tcp"),
        ] {
            let Destination { host, traffic } = text.parse().unwrap();
            assert_eq!(format!("{host} {traffic}"), expected);
        }
        for invalid in [":80", "db:", "db:0", "db:http", "db:ip/1"] {
            assert!(invalid.parse::<Destination>().is_err(), "{invalid}");
        }
    }
}
