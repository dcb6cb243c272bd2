//! `weave trace`: explains step by step whether one container can reach another.

mod conclusion;
mod destination;
mod firewall;
mod gwbridge;
mod probe;
mod published;
mod router;
mod services;
mod source;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use clap::Args;
use futures_util::future::join_all;
use weave_common::lookup::{self, Ambiguous, could_be_prefix};
use weave_common::nicknames::short_list;
use weave_common::paths::Paths;
use weave_common::types::{DnsName, HOST, PeerId};
use weave_dns::DnsStatus;
use weave_docker::engine::{ContainerDetail, Engine};
use weave_gateway::{Explanation, Probe};
use weave_health::ServiceHost;
use weave_linux::ip_version::IpVersion;
use weave_linux::netns::NetNs;
use weave_network::{EndpointStatus, PathFault, Transport};
use weave_policy::{Decision, Identity, Protocol, Traffic, Verdict};
use weave_resolver::Resolver;
use weave_services::ServiceStatus;

use self::conclusion::{Conclusion, Forecast};
use self::destination::Destination;
use self::probe::Response;
use self::services::Services;
use super::client::Client;
use super::error::CommandError;
use super::lifecycle::docker_host::DockerHost;
use super::terminal;
use crate::control::PolicyCommand;
use crate::status::render::Section;
use crate::status::{NetworkReport, Report, mesh_ports};

/// Maximum number of a name's addresses to trace. The container controls its hosts file, and each
/// address needs a socket.
const MAX_ADDRESSES: usize = 64;

/// The port at which mail is delivered to the targets of MX records.
const SMTP: Traffic = Traffic::Port(Protocol::Tcp, 25);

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
    /// The path under which Docker has mounted the source's network namespace.
    sandbox: PathBuf,
    /// The destination, unless it is an address or could not be looked up in DNS.
    name: Option<DnsName>,
    traffic: Traffic,
    /// Whether the source has outbound policy.
    is_restricted: bool,
    /// The source port by which the gateway recognises a probe.
    probe_port: u16,
}

/// The endpoints that a name may refer to, under descriptions that tell the meanings apart.
type Candidates<'a> = BTreeMap<String, Vec<&'a EndpointStatus>>;

/// The addresses of a destination, each with its endpoint if the name has selected one.
type Addresses<'a> = BTreeMap<IpAddr, Option<&'a EndpointStatus>>;

/// The result of resolving the destination's name.
struct Resolution<'a> {
    addresses: Addresses<'a>,
    /// Whether the source fails to resolve the name, so that it cannot find these addresses itself.
    has_failed: bool,
}

/// The result of one step of a trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StepOutcome {
    Passed,
    Warning,
    Failed,
}

impl Trace {
    pub(super) async fn run(self, paths: &Paths, client: &Client) -> Result<(), CommandError> {
        if let Ok(from) = self.from.parse() {
            return published::trace(paths, client, from, &self.to).await;
        }

        let Destination { host, traffic } = self.to;
        let sections = [Section::Endpoints, Section::Services, Section::Health];
        let report = client.sections(&sections).await?;
        let docker = DockerHost::connect(None, paths, client).await?;

        let members = client.policy(PolicyCommand::Identify(self.from.clone()));
        let container =
            source::find(&docker.engine, &self.from, members, &report.endpoints).await?;
        let name = container.name.trim_start_matches('/');
        let owner = source::namespace_owner(&docker.engine, &container).await?;
        if let Some(owner) = &owner {
            describe_sharing(&container, owner)?;
        }
        let owner = owner.as_ref().unwrap_or(&container);

        // An IPv4 address would also parse as a name.
        let destination_name = match host.parse::<IpAddr>() {
            Ok(_) => None,
            Err(_) => host.parse().ok(),
        };

        let sandbox = PathBuf::from(&owner.network_settings.sandbox_key);
        let announce = PolicyCommand::AnnounceTrace {
            sandbox: sandbox.clone(),
            name: destination_name.clone(),
        };
        let is_restricted: bool = client.policy(announce).await?;

        let process = format!("/proc/{}", container.state.pid);
        let namespace = NetNs::open(format!("{process}/ns/net"))?;
        let probe_port = namespace.run(probe::free_port)??;
        let tracer = Tracer {
            client,
            engine: &docker.engine,
            report: &report,
            sources: endpoints_of(&report, owner),
            namespace,
            resolver: Resolver::of_container(format!("{process}/root")).traced(is_restricted),
            sandbox,
            name: destination_name,
            traffic,
            is_restricted,
            probe_port,
        };

        tracer.describe_source(owner.name.trim_start_matches('/'))?;
        let resolution = tracer.resolve(&host).await?;
        let mut forecasts = Vec::new();
        for (address, holder) in resolution.addresses {
            // A socket sends to an IPv4-mapped address over IPv4.
            let address = address.to_canonical();
            forecasts.extend(tracer.follow_address(address, holder).await?);
        }

        match tracer.probe(forecasts)? {
            Conclusion::Reachable | Conclusion::Unknown if resolution.has_failed => {
                Err(CommandError::Unreachable(format!(
                    "{name} cannot resolve {host}; check the source's /etc/resolv.conf, and that \
                     the destination has this name or alias on a network of the source"
                )))
            }
            Conclusion::Reachable => Ok(()),
            Conclusion::Denied => Err(CommandError::Denied(format!(
                "network policy denies {name} access to {host} ({traffic})"
            ))),
            Conclusion::Unreachable => Err(CommandError::Unreachable(format!(
                "{name} cannot reach {host} ({traffic})"
            ))),
            Conclusion::Unknown => Err(CommandError::Failed(format!(
                "cannot tell whether {name} reaches {host} ({traffic})"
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
            return print_step(StepOutcome::Warning, "source", &text);
        }

        let text = format!("{name} is on {}", self.networks(&self.sources));
        print_step(StepOutcome::Passed, "source", &text)
    }

    /// Resolves a name as the source container would, or else as a container or service name.
    async fn resolve(&self, host: &str) -> Result<Resolution<'a>, CommandError> {
        let found = |addresses| Resolution {
            addresses,
            has_failed: false,
        };

        if let Ok(address) = host.parse() {
            return Ok(found([(address, None)].into()));
        }

        // `PROJECT/SERVICE`, `NAME@HOST` and container IDs are not DNS names, so skip the source's resolver.
        if host.contains(['/', '@']) || self.is_container_id(host).await? {
            let addresses = self.look_up_container(host).await?;
            let text = format!("{host} has {}", list(addresses.keys()));
            print_step(StepOutcome::Passed, "name", &text)?;
            return Ok(found(addresses));
        }

        self.check_mail_servers(host).await?;
        match probe::in_namespace(&self.namespace, self.resolver.look_up(host))? {
            Ok(mut addresses) => {
                if let Some(&first_excess) = addresses.iter().nth(MAX_ADDRESSES) {
                    let count = addresses.len();
                    let text = format!("{host} has {count} addresses; tracing {MAX_ADDRESSES}");
                    print_step(StepOutcome::Warning, "name", &text)?;
                    addresses.retain(|address| *address < first_excess);
                }
                self.describe_resolution(host, &addresses).await?;
                self.note_shared_name(host, &addresses)?;
                Ok(found(addresses.into_iter().map(|to| (to, None)).collect()))
            }
            Err(error) => {
                self.check_withheld_name(host).await?;
                self.check_external_name(host).await?;

                let text = format!("{error}; looking for a container or service with that name");
                print_step(StepOutcome::Failed, "name", &text)?;
                Ok(Resolution {
                    addresses: self.look_up_container(host).await?,
                    has_failed: true,
                })
            }
        }
    }

    /// Returns whether `name` begins the ID of a local container, and is no name of anything.
    async fn is_container_id(&self, name: &str) -> Result<bool, CommandError> {
        let endpoints = &self.report.endpoints;
        let mut ids = endpoints.iter().filter_map(|e| e.container_id.as_ref());
        let is_prefix = could_be_prefix(name) && ids.any(|id| id.starts_with(name));
        let is_name = endpoints
            .iter()
            .any(|e| e.container.as_deref() == Some(name));
        Ok(is_prefix && !is_name && self.locate(name).await?.is_empty())
    }

    /// Prints what a name resolves to, and whether the hosts file hides a container of that name.
    async fn describe_resolution(
        &self,
        name: &str,
        addresses: &BTreeSet<IpAddr>,
    ) -> Result<(), CommandError> {
        let text = format!("{name} resolves to {}", list(addresses));

        let mut hidden = BTreeSet::new();
        if !self.resolver.in_hosts_file(name).is_empty() {
            let endpoints = self.candidates(name).await?.into_values().flatten();
            let near = endpoints.filter(|endpoint| self.source_on(endpoint).is_some());
            hidden.extend(near.flat_map(|endpoint| &endpoint.addresses));
        }
        if hidden.is_empty() || !hidden.is_disjoint(addresses) {
            return Ok(print_step(StepOutcome::Passed, "name", &text)?);
        }

        let text = format!(
            "{text} in the source's /etc/hosts, but the container has {}; see `--add-host` or \
             `extra_hosts`",
            list(hidden)
        );
        Ok(print_step(StepOutcome::Warning, "name", &text)?)
    }

    /// Points out that a name has resolved to the services of several projects.
    fn note_shared_name(&self, name: &str, addresses: &BTreeSet<IpAddr>) -> io::Result<()> {
        // Only one of the source's networks supplies the addresses.
        for segment in &self.report.segments {
            let mut subnets = segment.networks.iter().flat_map(|network| &network.subnets);
            if self
                .sources
                .iter()
                .any(|source| source.segment == segment.id)
                && subnets.any(|subnet| addresses.iter().any(|to| subnet.contains(to)))
                && let Some(shared) = self.services().shared_name(name, segment.id.tag())
            {
                let text = format!("the name leads to the services of several projects: {shared}");
                print_step(StepOutcome::Warning, "name", &text)?;
            }
        }
        Ok(())
    }

    fn services(&self) -> Services<'a> {
        Services {
            report: self.report,
            segments: Some(self.sources.iter().map(|one| one.segment.tag()).collect()),
        }
    }

    /// Fails if a name does not resolve only because the hosts that have it are unreachable.
    async fn check_withheld_name(&self, name: &str) -> Result<(), CommandError> {
        let report = self.client.report(Section::Dns).await?;
        let (Some(dns), Ok(parsed)) = (&report.dns, name.parse::<DnsName>()) else {
            return Ok(());
        };
        let qualified = parsed.below(&dns.domain).unwrap_or(parsed.clone());

        let nicknames = report.nicknames();
        let mut hosts = BTreeSet::new();
        for entry in &dns.entries {
            let is_near =
                |source: &&EndpointStatus| entry.segment.as_ref() == Some(&source.segment);
            let is_visible = entry.segment.is_none() || self.sources.iter().any(is_near);
            if is_visible && !entry.reachable && [&parsed, &qualified].contains(&&entry.name) {
                hosts.insert(nicknames.unique(entry.peer));
            }
        }
        if hosts.is_empty() {
            return self.check_standby(name, dns);
        }

        let hosts = short_list(hosts);
        let text = format!("{name} does not resolve, because it is on {hosts} (unreachable)");
        print_step(StepOutcome::Failed, "name", &text)?;
        Err(CommandError::Unreachable(format!(
            "{name} is only on unreachable hosts: {hosts}; see `weave status hosts`"
        )))
    }

    /// Fails if a name does not resolve because only a copy runs, which stands by.
    fn check_standby(&self, name: &str, dns: &DnsStatus) -> Result<(), CommandError> {
        let mut standbys = dns.standbys.iter().filter(|one| !one.is_served);
        let Some(standby) = standbys.find(|one| one.names.iter().any(|own| own == name)) else {
            return Ok(());
        };

        let host = self.report.nicknames().unique(standby.peer);
        let text = format!("{name} does not resolve, because its owner cannot serve it");
        print_step(StepOutcome::Failed, "name", &text)?;
        Err(CommandError::Unreachable(format!(
            "{} on {host} only stands by for {name}; see `weave status`",
            standby.service
        )))
    }

    /// Fails if the source has outbound policy, and a name that does not resolve is an external one.
    async fn check_external_name(&self, name: &str) -> Result<(), CommandError> {
        if !self.is_restricted || !self.candidates(name).await?.is_empty() {
            return Ok(());
        }

        // A name without a dot may just as well be that of a container which is not running.
        if !name.contains('.') {
            for full_name in self.resolver.full_names(name) {
                if full_name.trim_end_matches('.') != name {
                    self.note_denied_lookup(&full_name, "with a search domain")
                        .await?;
                }
            }
            return Ok(());
        }

        let Some(decision) = self.decide_lookup(name).await? else {
            return Ok(());
        };
        print_decision("egress", &decision)?;
        Err(match decision.verdict {
            Verdict::Denied => {
                CommandError::Denied(format!("network policy denies the lookup of {name}"))
            }
            _ => CommandError::Unreachable(format!(
                "{name} does not resolve; check the name, and that this host reaches the source's \
                 DNS servers"
            )),
        })
    }

    /// Points out the mail servers of `domain` that outbound policy denies, in a trace of SMTP.
    async fn check_mail_servers(&self, domain: &str) -> Result<(), CommandError> {
        if !self.is_restricted || self.traffic != SMTP {
            return Ok(());
        }

        let context = format!("for mail to {domain}, which follows its MX records");
        for server in probe::in_namespace(&self.namespace, self.resolver.mail_servers(domain))? {
            self.note_denied_lookup(&server, &context).await?;
        }
        Ok(())
    }

    async fn note_denied_lookup(&self, name: &str, context: &str) -> Result<(), CommandError> {
        if let Some(decision) = self.decide_lookup(name).await?
            && decision.verdict == Verdict::Denied
        {
            let text = format!("denied {context}: {}", decision.reason);
            print_step(StepOutcome::Warning, "egress", &text)?;
        }
        Ok(())
    }

    async fn decide_lookup(&self, name: &str) -> Result<Option<Decision>, CommandError> {
        let Ok(name) = name.parse() else {
            return Ok(None);
        };
        let sandbox = self.sandbox.clone();
        self.client
            .policy(PolicyCommand::DecideLookup { sandbox, name })
            .await
    }

    /// Announces the probe for `address`, and returns the verdict of outbound policy on it, or
    /// `None` if no such policy applies.
    async fn announce_probe(&self, address: IpAddr) -> Result<Option<Explanation>, CommandError> {
        if !self.is_restricted || self.is_on_link(address) || address.is_loopback() {
            return Ok(None);
        }

        let name_in_dns = if self.is_in_hosts_file(address) {
            None
        } else {
            self.name.clone()
        };

        let announce = PolicyCommand::AnnounceProbe {
            sandbox: self.sandbox.clone(),
            name: name_in_dns,
            probe: Probe {
                address,
                traffic: self.traffic,
                source_port: self.probe_port,
            },
        };
        self.client.policy(announce).await
    }

    /// Returns whether the source's hosts file gives the destination's name this address.
    fn is_in_hosts_file(&self, address: IpAddr) -> bool {
        let Some(name) = &self.name else {
            return false;
        };
        let addresses = self.resolver.in_hosts_file(name.as_str());
        addresses.contains(&address)
    }

    /// Like [`announce_probe`](Self::announce_probe), but also prints the verdict.
    async fn check_egress(&self, address: IpAddr) -> Result<Option<Verdict>, CommandError> {
        let Some(Explanation { decision, notes }) = self.announce_probe(address).await? else {
            return Ok(None);
        };

        print_decision("egress", &decision)?;
        for note in notes {
            print_step(StepOutcome::Warning, "egress", &note)?;
        }
        if self.is_in_hosts_file(address) && decision.verdict == Verdict::Denied {
            let text = "the address is from the source's /etc/hosts, where a name opens it only if \
                        the name is listed and comes from `--add-host` or `extra_hosts`";
            print_step(StepOutcome::Warning, "egress", text)?;
        }
        Ok(Some(decision.verdict))
    }

    /// Returns the addresses of the container or service that `name` refers to.
    async fn look_up_container(&self, name: &str) -> Result<Addresses<'a>, CommandError> {
        let mut candidates = self.targets(name).await?;

        // Prefer the candidates that share a network with the source.
        let is_near = |endpoint: &&EndpointStatus| self.source_on(endpoint).is_some();
        if candidates.values().flatten().any(is_near) {
            candidates.retain(|_, endpoints| {
                endpoints.retain(is_near);
                !endpoints.is_empty()
            });
        } else if let Some(error) = self.services().outage(name) {
            return Err(error);
        }
        if candidates.len() > 1 {
            return Err(CommandError::from(Ambiguous {
                reference: name.to_owned(),
                choices: candidates.into_keys().collect(),
            }));
        }

        let mut addresses = Addresses::new();
        for endpoint in candidates.into_values().flatten() {
            addresses.extend(endpoint.addresses.iter().map(|to| (*to, Some(endpoint))));
        }
        if addresses.is_empty() {
            return Err(self.not_found(name));
        }
        Ok(addresses)
    }

    /// Like [`candidates`](Self::candidates), for a name that may be followed by `@HOST`. Without that, a
    /// copy that stands by is meant only if nothing else runs.
    async fn targets(&self, text: &str) -> Result<Candidates<'a>, CommandError> {
        let (name, host) = text.split_once('@').unzip();
        let mut candidates = self.candidates(name.unwrap_or(text)).await?;

        let nicknames = self.report.nicknames();
        let is_meant = |endpoint: &&EndpointStatus| match (host, self.host_of(endpoint)) {
            (Some(host), Some(peer)) => {
                lookup::compare(host, &peer.to_string(), &nicknames.get(peer)).is_some()
            }
            _ => !self.stands_by(endpoint),
        };
        if host.is_some() || candidates.values().flatten().any(is_meant) {
            candidates.retain(|_, endpoints| {
                endpoints.retain(is_meant);
                !endpoints.is_empty()
            });
        }
        Ok(candidates)
    }

    fn host_of(&self, endpoint: &EndpointStatus) -> Option<PeerId> {
        let own = self.report.mesh.as_ref().map(|mesh| mesh.id);
        endpoint.peer.or(own)
    }

    fn stands_by(&self, endpoint: &EndpointStatus) -> bool {
        let name = endpoint.container.as_deref().unwrap_or_default();
        let mut standbys = self.report.dns.iter().flat_map(|dns| &dns.standbys);
        standbys
            .any(|one| Some(one.peer) == self.host_of(endpoint) && one.containers.contains(name))
    }

    /// Returns the error for a name that none of the hosts that respond has.
    fn not_found(&self, name: &str) -> CommandError {
        if let Some(error) = self.services().unresolvable(name) {
            return error;
        }

        let missing =
            format!("no container or service named {name} is running on this host's networks");
        let namesakes = self.services().namesakes(name);

        let endpoints = self.report.endpoints.iter();
        let cut_off = endpoints.filter(|endpoint| self.is_cut_off(endpoint));
        let mut hosts: BTreeSet<_> = cut_off.map(|endpoint| endpoint.host.clone()).collect();

        // Nothing is known about the containers of a host that has lost its right to be a peer.
        if hosts.is_empty() && namesakes.is_empty() {
            hosts.extend(self.unreachable_hosts());
        }
        if !hosts.is_empty() {
            return CommandError::Failed(format!(
                "cannot tell where {name} runs: no reachable host has it, but these are \
                 unreachable: {}; see `weave status` and `weave status endpoints`",
                short_list(hosts)
            ));
        }

        if !namesakes.is_empty() {
            let mut message = format!(
                "{missing}, but {}; check that the hosts use the same network and Compose project \
                 name",
                list(namesakes)
            );
            if let Some(separate) = self.separate_network() {
                message = format!("{message}; {separate}");
            }
            return CommandError::Unreachable(message);
        }

        CommandError::Usage(format!(
            "{missing}; if the name is right, run `docker ps --all` on its host: the container may \
             have stopped, or be on no Weave Net network, as when its Compose file lacks \
             `networks:`"
        ))
    }

    /// Returns the names of the unreachable hosts, except those that have left for good.
    fn unreachable_hosts(&self) -> Vec<String> {
        let nicknames = self.report.nicknames();
        let departed = &self.report.health.departed_hosts;

        let peers = self.report.mesh.iter().flat_map(|mesh| &mesh.peers);
        let missing = peers.filter(|peer| !peer.reachable && !departed.contains(&peer.id));
        missing.map(|peer| nicknames.unique(peer.id)).collect()
    }

    /// Describes a network of the source that shares only its name with one on another host.
    fn separate_network(&self) -> Option<String> {
        self.own_networks().find_map(|network| {
            let (name, other) = (network.name.as_ref()?, network.namesake.as_ref()?);
            Some(format!(
                "network {name} ({}) is separate from the network {name} on {} ({})",
                list(&network.subnets),
                other.host,
                list(&other.subnets)
            ))
        })
    }

    /// Interprets a name as a container name, as a service, or as an ID, in that order.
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

        let located = self.locate(name).await?;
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

        // A container that shares the namespace of another has no endpoint under its own name.
        if candidates.is_empty()
            && let Some(container) = self.engine.resolve_container(name).await?
            && container.state.running
        {
            let owner = source::namespace_owner(self.engine, &container).await?;
            let endpoints = endpoints_of(self.report, &owner.unwrap_or(container));
            candidates.insert(name.to_owned(), endpoints);
        }
        Ok(candidates)
    }

    /// Follows an address to the containers behind it, which are several for a virtual IP. Returns
    /// the addresses to probe.
    async fn follow_address(
        &self,
        address: IpAddr,
        holder: Option<&EndpointStatus>,
    ) -> Result<Vec<(IpAddr, Forecast)>, CommandError> {
        let services = &self.report.services;
        let service = services.iter().find(|service| service.vip == address);
        let (Some(service), None) = (service, holder) else {
            // The probe takes the same path as a connection, so it has the last word on that path.
            return match self.follow_container(address, holder).await? {
                Forecast::Broken => Ok(vec![(address, Forecast::Open)]),
                forecast => Ok(vec![(address, forecast)]),
            };
        };

        let tasks = ready_tasks(service);
        let subject = format!("{address} is the virtual IP of {}", service.service);
        if tasks.is_empty() {
            let mut text = format!("{subject}, which has no ready tasks");
            if let Some(outage) = self.services().outage(&service.service) {
                text = format!("{text}; {outage}");
            }
            print_step(StepOutcome::Failed, "service", &text)?;
            return Ok(vec![(address, Forecast::Broken)]);
        }
        let text = format!("{subject}, which balances over {}", list(&tasks));
        print_step(StepOutcome::Passed, "service", &text)?;

        // A connection may go to any task, so there is a forecast only if they all agree.
        let mut forecasts = Vec::new();
        for &task in &tasks {
            // The load balancer knows sooner than the health records that a task is ready.
            forecasts.push(match self.follow_container(task, None).await? {
                Forecast::NotReady => Forecast::Open,
                forecast => forecast,
            });
        }
        if forecasts.iter().any(|forecast| *forecast != forecasts[0]) {
            return Ok(vec![(address, Forecast::Broken)]);
        }

        // A probe of the virtual IP reaches only one of the tasks.
        let mut probes = vec![(address, forecasts[0])];
        if forecasts[0] == Forecast::Open && tasks.len() > 1 {
            probes.extend(tasks.into_iter().map(|task| (task, Forecast::Open)));
        }
        Ok(probes)
    }

    /// Checks the network, the transport and the policy on the way to one container.
    async fn follow_container(
        &self,
        address: IpAddr,
        holder: Option<&EndpointStatus>,
    ) -> Result<Forecast, CommandError> {
        // Separate networks may use the same addresses.
        let endpoints = self.report.endpoints.iter();
        let holders = endpoints.filter(|endpoint| endpoint.addresses.contains(&address));
        let nearest = holders.max_by_key(|endpoint| self.source_on(endpoint).is_some());
        let Some(to) = holder.or(nearest) else {
            return self.follow_external(address).await;
        };

        let name = to.container.as_deref().unwrap_or(to.endpoint.short());
        let location = format!("{name} is on {}", self.networks(&[to]));
        let Some(from) = self.source_on(to) else {
            let text = format!("{location}, but the source is not; give them a network in common");
            print_step(StepOutcome::Failed, "network", &text)?;
            if self.is_on_link(address) {
                return Ok(Forecast::Elsewhere);
            }

            // The denial is not printed, because an outbound rule would not help.
            if let Some(egress) = self.announce_probe(address).await?
                && egress.decision.verdict == Verdict::Denied
            {
                return Ok(Forecast::Elsewhere);
            }
            return Ok(Forecast::Routed);
        };

        // The subnets prove nothing if the source is outside them too, as after `weave attach`.
        let source_has_subnet = from.addresses.iter().all(|own| self.is_on_link(*own));
        if self.is_on_link(address) || !source_has_subnet {
            let text = format!("{location}, like the source");
            print_step(StepOutcome::Passed, "network", &text)?;
        } else {
            let text = format!(
                "{location}, but the network does not have that subnet on this host; see `weave \
                 status`"
            );
            print_step(StepOutcome::Warning, "network", &text)?;
        }

        let (transport, text) = self.check_transport(to);
        print_step(transport, "transport", &text)?;

        // A container's packets to itself never reach its bridge port.
        if self.sources.contains(&to) {
            return Ok(Forecast::Open);
        }

        let mut unready = self.unready_service(to).await?;
        if self.stands_by(to) {
            unready = None;
            let text = format!("{name} stands by, so its names lead elsewhere; see `weave status`");
            print_step(StepOutcome::Warning, "container", &text)?;
        }
        if let Some(service) = unready {
            let state = match service.crashing {
                0 => "is paused, unhealthy or starting",
                _ => "keeps crashing",
            };
            let text = format!("{name} {state}; see `docker ps` on {}", to.host);
            print_step(StepOutcome::Warning, "container", &text)?;
        }

        match self.check_policy(from, address).await? {
            Forecast::Open if self.is_path_down(to) => Ok(Forecast::PathDown),
            Forecast::Open if transport == StepOutcome::Failed => Ok(Forecast::Broken),
            Forecast::Open if unready.is_some() => Ok(Forecast::NotReady),
            forecast => Ok(forecast),
        }
    }

    /// Checks the way to an address that no container has.
    async fn follow_external(&self, address: IpAddr) -> Result<Forecast, CommandError> {
        // A router's policy covers its further addresses too.
        let mac = router::next_hop(&self.namespace, address, |hop| self.is_on_link(hop))?;
        let is_same_family = |own: &&IpAddr| own.is_ipv4() == address.is_ipv4();
        for router in self
            .report
            .endpoints
            .iter()
            .filter(|one| Some(one.mac) == mac)
        {
            if let Some(source) = self.source_on(router)
                && let Some(&own) = router.addresses.iter().find(is_same_family)
                && self.check_policy(source, own).await? == Forecast::Denied
            {
                return Ok(Forecast::Denied);
            }
        }

        let verdict = self.check_egress(address).await?;
        if verdict.is_none() {
            let text =
                format!("{address} is not the address of a container on this host's networks");
            print_step(StepOutcome::Warning, "network", &text)?;
        }

        Ok(match self.traffic {
            _ if verdict == Some(Verdict::Denied) => Forecast::Prohibited,
            Traffic::Port(Protocol::Udp, _) => Forecast::Silent,
            _ => Forecast::Open,
        })
    }

    /// Describes how frames get to the host of `to`, and whether that path is sound.
    fn check_transport(&self, to: &EndpointStatus) -> (StepOutcome, String) {
        let segments = &self.report.segments;
        let segment = segments.iter().find(|segment| segment.id == to.segment);
        let mtu = segment.and_then(|segment| segment.mtu).unwrap_or_default();
        if to.local {
            return (
                StepOutcome::Passed,
                format!("both are on this host; MTU {mtu}"),
            );
        }

        let host = &to.host;
        if self.is_cut_off(to) {
            let text = format!("{host} or its daemon is unreachable; see `weave status hosts`");
            return (StepOutcome::Failed, text);
        }

        let paths = &self.report.transports;
        let Some(path) = paths.iter().find(|path| Some(path.peer) == to.peer) else {
            let text = format!("no transport to {host} has been selected yet");
            return (StepOutcome::Warning, text);
        };

        if let Some((own, theirs)) = mesh_ports::mismatch(self.report, path.peer) {
            let text =
                format!("{host} uses port {theirs}, and this host {own}; see `weave status`");
            return (StepOutcome::Failed, text);
        }

        if self.is_path_down(to) {
            let reason = &path.selected.reason;
            let text = format!("the path to {host} is down: {reason}; see `weave status`");
            return (StepOutcome::Failed, text);
        }

        let is_encrypted =
            segment.is_some_and(|segment| segment.networks.iter().any(|network| network.encrypted));
        let text = match (path.selected.transport, &path.selected.reason) {
            (Transport::None, reason) => {
                return (StepOutcome::Failed, format!("none to {host}: {reason}"));
            }
            (Transport::Vxlan, _) if is_encrypted => {
                format!("tunnel to {host} (the network is encrypted)")
            }
            (transport, reason) => format!("{transport} to {host} ({reason})"),
        };

        if let Some(percent) = self.loss_to(path.peer) {
            let text = format!("{text}, which loses about {percent} % of round trips");
            return (StepOutcome::Warning, text);
        }

        match path.mtu {
            Some(path_mtu) if path_mtu < mtu => (
                StepOutcome::Warning,
                format!("{text}; MTU {mtu}, but the path carries only {path_mtu}"),
            ),
            _ => (StepOutcome::Passed, format!("{text}; MTU {mtu}")),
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
            print_step(StepOutcome::Failed, "network", &text)?;
            return Ok(Forecast::Elsewhere);
        };

        let decide = PolicyCommand::Decide {
            segment: source.segment.clone(),
            from,
            to,
            traffic: self.traffic,
        };
        let decision: Decision = self.client.policy(decide).await?;

        print_decision("policy", &decision)?;
        Ok(match decision.verdict {
            Verdict::Allowed | Verdict::Audited => Forecast::Open,
            Verdict::Denied => Forecast::Denied,
        })
    }

    /// Returns the addresses to which the source's kernel may send a packet for `address`.
    fn receivers(&self, address: IpAddr) -> BTreeSet<IpAddr> {
        let mut receivers = BTreeSet::from([address]);
        for service in &self.report.services {
            if service.vip == address {
                receivers.extend(ready_tasks(service));
            }
        }
        receivers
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

        // On a path that loses packets, the probe needs the time for a retransmission.
        let is_reliable = self.report.health.faulty_paths.is_empty();
        let probes = forecasts.iter().map(async |&(to, forecast)| {
            let source_port = (!self.is_on_link(to)).then_some(self.probe_port);
            let response = probe::probe(to, traffic, source_port);
            if forecast == Forecast::Denied && is_reliable {
                probe::expect_drop(&self.namespace, &self.receivers(to), response).await
            } else {
                response.await
            }
        });
        let responses = probe::in_namespace(&self.namespace, join_all(probes))?;
        for ((address, forecast), response) in forecasts.iter().zip(&responses) {
            results.push((*address, Conclusion::of_probe(*forecast, response)));
        }
        let conclusion = Conclusion::of_trace(&results);

        // Print only now, because the conclusion decides whether a failed probe matters.
        for ((address, forecast), response) in forecasts.iter().zip(&responses) {
            let is_prohibited = *forecast == Forecast::Prohibited;
            let mut text = match response {
                Response::Refusal if is_prohibited => format!("{traffic} to {address}: refused"),
                _ => format!("{traffic} to {address}: {response}"),
            };
            let is_unknown = Conclusion::of_probe(*forecast, response) == Conclusion::Unknown;
            let outcome = match response {
                Response::Timeout if is_unknown => {
                    text += "; UDP servers and routers may ignore probes";
                    StepOutcome::Warning
                }
                _ if is_unknown && *forecast == Forecast::PathDown => {
                    text += "; the path may drop larger packets";
                    StepOutcome::Warning
                }
                _ if is_unknown && *forecast == Forecast::NotReady => {
                    text += "; the kernel responds even while the server does not";
                    StepOutcome::Warning
                }
                _ if is_unknown => {
                    text += "; a route leads to that address, but maybe to another holder of it";
                    StepOutcome::Warning
                }
                Response::Reply(_) => StepOutcome::Passed,
                Response::PingOnly => StepOutcome::Warning,
                _ if conclusion == Conclusion::Reachable => {
                    text += "; clients fall back to the other address family";
                    StepOutcome::Warning
                }
                _ => StepOutcome::Failed,
            };
            print_step(outcome, "probe", &text)?;

            // Only traffic that leaves our networks passes the host's firewall.
            if outcome == StepOutcome::Failed && !is_prohibited && !self.is_on_link(*address) {
                print_firewall(*address)?;
                if let Some(text) = gwbridge::difference(&self.namespace, *address)? {
                    print_step(StepOutcome::Warning, "route", &text)?;
                }
            }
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

    /// Returns whether `address` is in a subnet of one of the source's networks.
    fn is_on_link(&self, address: IpAddr) -> bool {
        let mut subnets = self.own_networks().flat_map(|network| &network.subnets);
        subnets.any(|subnet| subnet.contains(&address))
    }

    /// Returns the networks on the source's segments.
    fn own_networks(&self) -> impl Iterator<Item = &NetworkReport> {
        let segments = self.report.segments.iter();
        let own = segments.filter(|segment| self.sources.iter().any(|s| s.segment == segment.id));
        own.flat_map(|segment| &segment.networks)
    }

    /// Returns the status of an endpoint's service on its host, if no container is ready there.
    async fn unready_service(
        &self,
        endpoint: &EndpointStatus,
    ) -> Result<Option<&'a ServiceHost>, CommandError> {
        // A local endpoint names no peer.
        let own = self.report.mesh.as_ref().map(|mesh| mesh.id);
        let peer = endpoint.peer.or(own);

        for service in &self.report.health.services {
            let mut unready = service.hosts.iter().filter(|host| host.ready == 0);
            let Some(host) = unready.find(|host| Some(host.peer) == peer) else {
                continue;
            };

            // A container that belongs to no service is listed under its own name.
            if endpoint.container.as_ref() == Some(&service.name) {
                return Ok(Some(host));
            }
            let located = self.locate(&service.name).await?;
            let identity = located.get(endpoint.endpoint.short());
            if identity.is_some_and(|identity| identity.to_string() == service.name) {
                return Ok(Some(host));
            }
        }
        Ok(None)
    }

    /// Returns the containers of a service on all hosts, by the short ID of their endpoints.
    async fn locate(&self, service: &str) -> Result<BTreeMap<String, Identity>, CommandError> {
        self.client
            .policy(PolicyCommand::Locate(service.to_owned()))
            .await
    }

    /// Returns whether the daemon on the host of an endpoint is unreachable.
    fn is_cut_off(&self, endpoint: &EndpointStatus) -> bool {
        let mut peers = self.report.mesh.iter().flat_map(|mesh| &mesh.peers);
        peers.any(|peer| Some(peer.id) == endpoint.peer && !peer.reachable)
    }

    /// Returns whether no transport reaches the host of an endpoint, although its daemon responds.
    fn is_path_down(&self, endpoint: &EndpointStatus) -> bool {
        let mut paths = self.report.transports.iter();
        let path = paths.find(|path| Some(path.peer) == endpoint.peer);
        path.is_some_and(|path| path.selected.fault == Some(PathFault::Down))
            && !self.is_cut_off(endpoint)
    }

    /// Returns the loss in percent on the path to `peer`, if it is heavy.
    fn loss_to(&self, peer: PeerId) -> Option<u8> {
        let own = self.report.mesh.as_ref()?.id;
        let paths = self.report.health.faulty_paths.iter();
        paths
            .filter(|path| (path.from, path.to) == (own, peer))
            .find_map(|path| path.loss_percent)
    }

    fn networks(&self, endpoints: &[&EndpointStatus]) -> String {
        list(endpoints.iter().map(|endpoint| {
            let network = self.report.network_name(&endpoint.segment);
            format!("{network} ({})", list(&endpoint.addresses))
        }))
    }
}

/// Explains that the source has the network of `owner`, and fails if it has lost that network.
fn describe_sharing(source: &ContainerDetail, owner: &ContainerDetail) -> Result<(), CommandError> {
    let [name, other] = [source, owner].map(|container| container.name.trim_start_matches('/'));
    let text = format!("{name} shares the network of {other}");

    // Docker leaves the source in the old namespace, whose interfaces it has removed.
    if owner.state.pid == 0 || !source::is_same_namespace(source, owner)? {
        let text = format!("{text}, which has stopped or restarted since");
        print_step(StepOutcome::Failed, "source", &text)?;
        return Err(CommandError::Unreachable(format!(
            "{name} has lost its network; restart it while {other} is running"
        )));
    }
    Ok(print_step(StepOutcome::Passed, "source", &text)?)
}

/// Returns the endpoints of a local container, which are the host's if it uses the host's network.
fn endpoints_of<'a>(report: &'a Report, container: &ContainerDetail) -> Vec<&'a EndpointStatus> {
    let id = match container.host_config.network_mode.as_str() {
        "host" => HOST,
        _ => &container.id,
    };
    let is_own = |endpoint: &&EndpointStatus| endpoint.container_id.as_deref() == Some(id);
    report.endpoints.iter().filter(is_own).collect()
}

fn print_decision(step: &str, decision: &Decision) -> io::Result<()> {
    let (outcome, summary) = summarise(decision.verdict);
    print_step(outcome, step, &format!("{summary}: {}", decision.reason))
}

fn summarise(verdict: Verdict) -> (StepOutcome, &'static str) {
    match verdict {
        Verdict::Allowed => (StepOutcome::Passed, "allowed"),
        Verdict::Audited => (StepOutcome::Warning, "allowed only because of audit mode"),
        Verdict::Denied => (StepOutcome::Failed, "denied"),
    }
}

/// Quotes the rules that may have dropped the packets from or to `address`. Returns whether there
/// are any.
fn print_firewall(address: IpAddr) -> io::Result<bool> {
    let rules = firewall::dropping_rules(IpVersion::of(address));
    for rule in &rules {
        print_step(StepOutcome::Warning, "firewall", rule)?;
    }
    Ok(!rules.is_empty())
}

fn print_step(outcome: StepOutcome, step: &str, text: &str) -> io::Result<()> {
    let outcome = match outcome {
        StepOutcome::Passed => "ok",
        StepOutcome::Warning => "note",
        StepOutcome::Failed => "FAIL",
    };

    // Names come from other hosts, and must not inject escape sequences.
    let text = text.replace(char::is_control, " ");
    terminal::print(&format!("{outcome:4}  {step:9}  {text}\n"))
}

fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    let items: Vec<_> = items.into_iter().map(|item| item.to_string()).collect();
    items.join(", ")
}

/// Returns the addresses over which a service's virtual IP balances.
fn ready_tasks(service: &ServiceStatus) -> Vec<IpAddr> {
    let ready = service.backends.iter().filter(|task| task.is_ready());
    ready.map(|task| task.address.into()).collect()
}
