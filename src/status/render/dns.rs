//! `weave status dns`: the weaveDNS listener, query statistics and entries.

use weave_dns::DnsStatus;

use super::text::{Text, cell, counts, list, optional, yes_or_no};
use super::{OVERVIEW_ROWS, Section, omitted};
use crate::status::Report;

pub(super) fn overview(report: &Report, text: &mut Text) {
    standbys(report, OVERVIEW_ROWS, text);
}

pub(super) fn dns(report: &Report, text: &mut Text) {
    let Some(dns) = &report.dns else {
        text.add_line("weaveDNS is disabled: WEAVE_DNS is off");
        return;
    };

    server(dns, text);
    statistics(dns, text);
    standbys(report, usize::MAX, text);

    text.start_table("NAME  ADDRESS  CONTAINER  SEGMENT  HOST  REACHABLE");
    let names = report.nicknames();
    for entry in &dns.entries {
        let segment = match &entry.segment {
            Some(segment) => segment.as_str(),
            None => "all",
        };
        text.add_row([
            cell(&entry.name),
            cell(entry.address),
            optional(entry.container.as_ref()),
            cell(segment),
            cell(names.unique(entry.peer)),
            yes_or_no(entry.reachable),
        ]);
    }
}

fn standbys(report: &Report, limit: usize, text: &mut Text) {
    let Some(dns) = report.dns.as_ref().filter(|dns| !dns.standbys.is_empty()) else {
        return;
    };

    let hosts = report.nicknames();
    text.start_table("STANDING BY  FOR THE NAMES  OWNER");
    for standby in dns.standbys.iter().take(limit) {
        text.add_row([
            cell(format!(
                "{}@{}",
                standby.service,
                hosts.argument(standby.peer)
            )),
            cell(list(&standby.names)),
            optional(standby.owner.map(|owner| hosts.unique(owner))),
        ]);
    }
    omitted(dns.standbys.len(), limit, Section::Dns, text);
}

fn server(dns: &DnsStatus, text: &mut Text) {
    text.add_line(format!(
        "containers that resolve names: {}",
        dns.intercepted
    ));

    match &dns.listening {
        Ok(address) => text.add_line(format!("serving {} on {address}", dns.domain)),
        Err(reason) => {
            text.add_line(format!("no server on port 53: {reason}"));
            return;
        }
    }

    if dns.upstreams.is_empty() {
        text.add_line("upstream servers: none configured on the host");
    } else {
        text.add_line(format!("upstream servers: {}", list(&dns.upstreams)));
    }
}

fn statistics(dns: &DnsStatus, text: &mut Text) {
    let counters = &dns.counters;
    text.add_line(format!("queries: {}", counts(counters.total())));

    let times = &counters.answer_times;
    if times.count > 0 {
        let mean_nanos = times.sum.as_nanos() / u128::from(times.count);
        let micros = mean_nanos / 1000;
        let tenths = mean_nanos / 100 % 10;
        text.add_line(format!("mean latency: {micros}.{tenths} µs"));
    }
    if let Some(failure) = &counters.last_failure {
        text.add_line(format!("last failure: {failure}"));
    }

    if dns.unreachable > 0 {
        text.add_line(format!("entries of unreachable hosts: {}", dns.unreachable));
    }
    text.add_line(format!("tombstones: {}", dns.tombstones));
}
