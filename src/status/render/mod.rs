//! Renders the report as the text of `weave status`.

mod connections;
mod dns;
mod ipam;
mod mesh;
mod multicast;
mod networks;
mod plugin;
mod policy;
mod proxy;
mod settings;
mod text;
mod tunnel;

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use clap::builder::PossibleValue;

use self::text::{State, Text, state_cell};
use super::report::Report;
use crate::ipam::IpamState;

/// Whether the output is coloured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Style {
    /// Plain text.
    Plain,
    /// Text with ANSI escape sequences for colours.
    Coloured,
}

/// A section of the status that can be shown on its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Section {
    /// Peer connections and connection attempts.
    Connections,
    /// All known peers.
    Peers,
    /// Hosts that the daemon is configured to connect to.
    Targets,
    /// Networks and their segments.
    Networks,
    /// Container endpoints on all hosts.
    Endpoints,
    /// Multicast groups and the hosts that listen to them.
    Multicast,
    /// The network policies of the containers on this host.
    Policy,
    /// The flows recorded so far; see also `weave flows`.
    Flows,
    /// Virtual IPs of swarm services.
    Services,
    /// IP address ownership and usage per peer.
    Ipam,
    /// weaveDNS listener, statistics and entries.
    Dns,
    /// The Docker API proxy.
    Proxy,
    /// Tunnel path and traffic per peer.
    Tunnel,
    /// Plugin sockets and network scope.
    Plugin,
    /// Effective and rejected settings.
    Settings,
}

impl Section {
    /// Returns whether the section grows with the number of containers in the cluster. The overview
    /// shows only counts for such sections.
    pub const fn is_large(self) -> bool {
        matches!(
            self,
            Self::Endpoints | Self::Multicast | Self::Flows | Self::Dns
        )
    }

    /// Returns the sections that the overview needs.
    pub fn short() -> Vec<Self> {
        let all = Self::value_variants().iter().copied();
        all.filter(|section| !section.is_large()).collect()
    }
}

impl fmt::Display for Section {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.to_possible_value();
        f.write_str(value.as_ref().map_or("", PossibleValue::get_name))
    }
}

/// Renders the overview: warnings first, then one line per subsystem.
pub fn overview(report: &Report, style: Style) -> String {
    let mut text = Text::new(style);
    problems(report, &mut text);
    let mut line = |label: &str, value: String, state: State| {
        let label = format!("{label:>13}:");
        text.add_row([
            state_cell(&label, State::Heading),
            state_cell(&value, state),
        ]);
    };
    let uptime = duration(Duration::from_secs(report.uptime_seconds));
    line(
        "Version",
        format!("{}, up {uptime}", report.version),
        State::Plain,
    );
    match &report.mesh {
        Some(mesh) => mesh::overview(report, mesh, &mut line),
        None => line("Mesh", "not started".to_owned(), State::Bad),
    }
    let scope = match &report.scope {
        Some(scope) => format!("{} ({})", scope.effective, scope.reason),
        None => "not determined yet".to_owned(),
    };
    line("Scope", scope, State::Plain);
    let networks: usize = report.segments.iter().map(|s| s.networks.len()).sum();
    let segments = counted(report.segments.len(), "segment");
    line(
        "Networks",
        format!("{networks} local, {segments} known"),
        State::Plain,
    );
    let local = report.endpoints.iter().filter(|e| e.local).count();
    let remote = report.remote_endpoints();
    line(
        "Endpoints",
        format!("{local} local, {remote} remote"),
        State::Plain,
    );
    if let Some(summary) = policy::summary(&report.policy) {
        line("Policy", summary, State::Plain);
    }
    if let Some(ipam) = &report.ipam {
        let state = match ipam.state {
            IpamState::Ready | IpamState::Idle => State::Plain,
            IpamState::AwaitingConsensus | IpamState::Fenced | IpamState::DiskFull => State::Bad,
        };
        line("IPAM", format!("{} ({})", ipam.state, ipam.reason), state);
    }
    if let Some(dns) = &report.dns {
        let known = dns.known;
        match &dns.listening {
            Ok(address) => line(
                "DNS",
                format!("listening on {address}, {known} in {}", dns.domain),
                State::Plain,
            ),
            Err(reason) => line("DNS", format!("not listening: {reason}"), State::Bad),
        }
    }
    for listener in report.proxy.iter().flat_map(|proxy| &proxy.listeners) {
        let address = &listener.address;
        match &listener.error {
            None => line("Proxy", address.to_string(), State::Plain),
            Some(error) => line("Proxy", format!("{address}: {error}"), State::Bad),
        }
    }
    for socket in &report.plugin_sockets {
        match &socket.error {
            None => line("Plugin", socket.path.clone(), State::Plain),
            Some(error) => line("Plugin", format!("{}: {error}", socket.path), State::Bad),
        }
    }
    text.finish()
}

/// Renders one section in full.
pub fn section(report: &Report, section: Section, style: Style) -> String {
    let show = match section {
        Section::Connections => connections::connections,
        Section::Peers => mesh::peers,
        Section::Targets => mesh::targets,
        Section::Networks => networks::networks,
        Section::Endpoints => networks::endpoints,
        Section::Multicast => multicast::multicast,
        Section::Policy => policy::policy,
        Section::Flows => policy::flows,
        Section::Services => networks::services,
        Section::Ipam => ipam::ipam,
        Section::Dns => dns::dns,
        Section::Proxy => proxy::proxy,
        Section::Tunnel => tunnel::tunnel,
        Section::Plugin => plugin::plugin,
        Section::Settings => settings::settings,
    };
    let mut text = Text::new(style);
    show(report, &mut text);
    let text = text.finish();
    if text.is_empty() {
        format!("no {section}\n")
    } else {
        text
    }
}

/// Formats a duration using at most its two largest units, such as `1h 5m`.
pub fn duration(duration: Duration) -> String {
    let (seconds, micros) = (duration.as_secs(), duration.subsec_micros());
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
pub fn bytes(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["kB", "MB", "GB", "TB", "PB"];
    if bytes < 1000 {
        return format!("{bytes} B");
    }
    let mut value = bytes as f64 / 1000.0;
    let mut units = UNITS.iter();
    let mut unit = units.next();
    // 999.95 would be shown as 1000.0.
    while value >= 999.95
        && let Some(larger) = units.next()
    {
        value /= 1000.0;
        unit = Some(larger);
    }
    format!("{value:.1} {}", unit.unwrap_or(&UNITS[0]))
}

fn problems(report: &Report, text: &mut Text) {
    let problems = report.problems();
    if !problems.is_empty() {
        text.add_row([state_cell("Warnings", State::Bad)]);
    }
    for problem in problems {
        text.add_row([state_cell(format!("  ! {}", problem.message), State::Plain)]);
        if !problem.remedy.is_empty() {
            text.add_row([state_cell(format!("    {}", problem.remedy), State::Faint)]);
        }
    }
    text.end_table();
}

fn counted(number: usize, noun: &str) -> String {
    match number {
        1 => format!("1 {noun}"),
        _ => format!("{number} {noun}s"),
    }
}

#[cfg(test)]
mod tests;
