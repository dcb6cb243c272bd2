//! `weave status dns`: the weaveDNS listener, query statistics and entries.

use super::text::{Text, cell, counts, list, yes_or_no};
use crate::status::Report;

pub(super) fn dns(report: &Report, text: &mut Text) {
    let Some(dns) = &report.dns else {
        return text.add_line("weaveDNS is disabled: WEAVE_DNS is off");
    };
    text.add_line(match &dns.listening {
        Ok(address) => format!("serving {} on {address}", dns.domain),
        Err(reason) => format!("not serving {}: {reason}", dns.domain),
    });
    text.add_line(if dns.upstreams.is_empty() {
        "upstream servers: none configured on the host".to_owned()
    } else {
        format!("upstream servers: {}", list(&dns.upstreams))
    });
    let counters = &dns.counters;
    text.add_line(format!("queries: {}", counts(counters.total())));
    let times = &counters.answer_times;
    if times.count > 0 {
        let mean = times.sum.as_nanos() / u128::from(times.count);
        let (whole, tenths) = (mean / 1000, mean / 100 % 10);
        text.add_line(format!("mean latency: {whole}.{tenths} µs"));
    }
    if let Some(failure) = &counters.last_failure {
        text.add_line(format!("last failure: {failure}"));
    }
    if dns.unreachable > 0 {
        text.add_line(format!("entries of unreachable hosts: {}", dns.unreachable));
    }
    text.add_line(format!("tombstones: {}", dns.tombstones));
    text.headers("NAME  ADDRESS  CONTAINER  SEGMENT  HOST  REACHABLE");
    let names = report.nicknames();
    for entry in &dns.entries {
        text.add_row([
            cell(&entry.name),
            cell(entry.address),
            cell(entry.container.as_deref().unwrap_or("-")),
            cell(
                entry
                    .segment
                    .as_ref()
                    .map_or("all", |segment| segment.as_str()),
            ),
            cell(names.unique(entry.peer)),
            yes_or_no(entry.reachable),
        ]);
    }
}
