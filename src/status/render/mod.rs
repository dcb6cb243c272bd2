//! Renders the report as the text of `weave status`.

mod catalog;
mod connections;
mod dns;
mod health;
mod hosts;
mod ipam;
mod mesh;
mod multicast;
mod networks;
mod plugin;
mod policy;
mod ports;
mod proxy;
pub(crate) mod rotation;
mod settings;
mod text;
mod tunnel;

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use clap::builder::PossibleValue;
pub(crate) use weave_common::nicknames::abridged;

use self::text::{State, Text, state_cell};
use super::report::Report;

/// The most services and hosts that the overview lists. Those with a fault come first.
const OVERVIEW_ROWS: usize = 12;

/// The most networks that the overview names.
const MAX_NETWORKS: usize = 8;

/// Whether the output is coloured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Style {
    /// Plain text.
    Plain,
    /// Text with ANSI escape sequences for colours.
    Coloured,
}

/// A section of the status that can be shown on its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Section {
    /// The services of all hosts, and used addresses.
    Health,
    /// All hosts, the paths to them, and failed connections.
    Hosts,
    /// Networks, and the hosts that have them.
    Networks,
    /// Container endpoints on all hosts.
    Endpoints,
    /// Multicast groups and the hosts that listen to them.
    Multicast,
    /// The network policies of the containers on this host.
    Policy,
    /// Virtual IPs of swarm services.
    Services,
    /// Ports that are published on every host, and their containers.
    Ports,
    /// The containers that the read-only Docker sockets list.
    Catalog,
    /// IP address ownership and usage per host.
    Ipam,
    /// weaveDNS listener, statistics and entries.
    Dns,
    /// The Docker API proxy.
    Proxy,
    /// Plugin sockets and network scope.
    Plugin,
    /// Effective and rejected settings.
    Settings,
    /// The part of the report that `weave flows` shows.
    #[value(hide = true)]
    Flows,
    /// The sessions and attempts, for scripts for Weave Net 2.
    #[value(hide = true)]
    Connections,
    /// The known hosts, for scripts for Weave Net 2.
    #[value(hide = true)]
    Peers,
    /// The configured peers, for scripts for Weave Net 2.
    #[value(hide = true)]
    Targets,
}

impl Section {
    /// Returns whether the section grows with the number of containers in the cluster. The overview
    /// shows only counts for such sections.
    pub(crate) const fn is_large(self) -> bool {
        matches!(
            self,
            Self::Endpoints | Self::Multicast | Self::Flows | Self::Catalog | Self::Dns
        )
    }

    /// Returns whether [`Self::Hosts`] has the same facts.
    pub(crate) const fn is_part_of_hosts(self) -> bool {
        matches!(self, Self::Connections | Self::Peers | Self::Targets)
    }

    /// Returns the sections that the overview needs. It asks for the parts of [`Self::Hosts`], which
    /// the daemon knows even if it is older than the command.
    pub(crate) fn short() -> Vec<Self> {
        let mut sections = Self::value_variants().to_vec();
        sections.retain(|section| !section.is_large() && *section != Self::Hosts);
        sections
    }
}

impl fmt::Display for Section {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.to_possible_value();
        f.write_str(value.as_ref().map_or("", PossibleValue::get_name))
    }
}

/// Renders the overview: warnings first, then services and hosts, and last this host.
pub(crate) fn overview(report: &Report, style: Style) -> String {
    let mut text = Text::new(style);
    warnings(report, &mut text);
    health::overview(report, &mut text);
    dns::overview(report, &mut text);
    hosts::overview(report, &mut text);
    text.end_table();

    let uptime = duration(Duration::from_secs(report.uptime_seconds));
    let version = format!("{}, up {uptime}", report.version);
    text.add_field("Version", version, State::Plain);

    match &report.mesh {
        Some(mesh) => mesh::overview(report, mesh, &mut text),
        None => text.add_field("Mesh", "not started", State::Bad),
    }

    network_fields(report, &mut text);
    text.finish()
}

/// Adds the overview's lines about this host's networks, their policy and their catalogs.
fn network_fields(report: &Report, text: &mut Text) {
    let networks = report.segments.iter().flat_map(|segment| &segment.networks);
    let mut names: Vec<_> = networks
        .filter_map(|network| network.name.clone())
        .collect();
    names.sort();
    if !names.is_empty() {
        text.add_field("Networks", abridged(&names, MAX_NETWORKS), State::Plain);
    }

    if let Some(summary) = policy::summary(&report.policy) {
        text.add_field("Policy", summary, State::Plain);
    }

    let catalogs = catalog::summaries(&report.catalog);
    if !catalogs.is_empty() {
        text.add_field("Catalog", abridged(&catalogs, MAX_NETWORKS), State::Plain);
    }
}

/// Renders one section in full.
pub(crate) fn section(report: &Report, section: Section, style: Style) -> String {
    let show = match section {
        Section::Health => health::health,
        Section::Hosts => hosts::hosts,
        Section::Connections => connections::connections,
        Section::Peers => mesh::peers,
        Section::Targets => mesh::targets,
        Section::Networks => networks::networks,
        Section::Endpoints => networks::endpoints,
        Section::Multicast => multicast::multicast,
        Section::Policy => policy::policy,
        Section::Flows => policy::flows,
        Section::Services => networks::services,
        Section::Ports => ports::ports,
        Section::Catalog => catalog::catalog,
        Section::Ipam => ipam::ipam,
        Section::Dns => dns::dns,
        Section::Proxy => proxy::proxy,
        Section::Plugin => plugin::plugin,
        Section::Settings => settings::settings,
    };

    let mut text = Text::new(style);
    show(report, &mut text);

    let output = text.finish();
    if output.is_empty() {
        return format!("no {section}\n");
    }
    output
}

/// Formats a duration using at most its two largest units, such as `1h 5m`.
pub(crate) fn duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let micros = duration.subsec_micros();

    match seconds {
        0 if (1..1000).contains(&micros) => format!("{micros} µs"),
        0 if micros > 0 => format!("{:.1} ms", f64::from(micros) / 1000.0),
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{}m {}s", seconds / 60, seconds % 60),
        3600..86400 => format!("{}h {}m", seconds / 3600, seconds / 60 % 60),
        _ => format!("{}d {}h", seconds / 86400, seconds / 3600 % 24),
    }
}

/// Formats a byte count with a decimal (SI) prefix, such as `1.5 MB`.
pub(crate) fn bytes(bytes: u64) -> String {
    if bytes < 1000 {
        return format!("{bytes} B");
    }

    let mut value = bytes as f64 / 1000.0;
    for unit in ["kB", "MB", "GB", "TB"] {
        // 999.95 would be shown as 1000.0.
        if value < 999.95 {
            return format!("{value:.1} {unit}");
        }
        value /= 1000.0;
    }
    format!("{value:.1} PB")
}

fn warnings(report: &Report, text: &mut Text) {
    if report.warnings.is_empty() {
        // An unreachable host gets its warning only after a restart would have ended.
        let unreachable = report.current_peers().filter(|peer| !peer.reachable);
        text.add_row([match unreachable.count() {
            0 => state_cell("No host reports a problem", State::Plain),
            count => {
                let hosts = counted(count, "host");
                state_cell(
                    format!("{hosts} not responding; no other problem reported"),
                    State::Bad,
                )
            }
        }]);
    }

    let (outages, others): (Vec<_>, Vec<_>) = report.warnings.iter().partition(|w| w.is_outage);
    for (heading, warnings) in [("Outages", outages), ("Warnings", others)] {
        if !warnings.is_empty() {
            text.add_row([state_cell(heading, State::Bad)]);
        }

        for warning in warnings {
            text.add_row([state_cell(format!("  ! {}", warning.message), State::Plain)]);
            if !warning.remedy.is_empty() {
                text.add_row([state_cell(format!("    {}", warning.remedy), State::Faint)]);
            }
            let help = format!("    see `weave help {}`", warning.code);
            text.add_row([state_cell(help, State::Faint)]);
        }
    }
    text.end_table();
}

/// Refers to `section` for the rows of a table beyond `limit`.
fn omitted(rows: usize, limit: usize, section: Section, text: &mut Text) {
    if rows > limit {
        let more = rows - limit;
        text.add_line(format!("and {more} more; see `weave status {section}`"));
    }
}

fn counted(number: usize, noun: &str) -> String {
    match number {
        1 => format!("1 {noun}"),
        _ => format!("{number} {noun}s"),
    }
}

#[cfg(test)]
mod tests;
