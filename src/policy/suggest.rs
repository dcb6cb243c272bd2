//! Derives the labels that allow exactly the observed flows.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use serde::{Deserialize, Serialize};

use super::member::Verdict;
use super::rule::{Entry, Name, PortRange, Rules, Source, Traffic};
use super::workload::{ALLOW, Identity};

/// A server, and one of its clients if it has any. Replicas of a service are not distinguished.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Observation {
    server: Identity,
    flow: Option<(Identity, Traffic, Verdict)>,
}

/// What the hosts of the mesh have observed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survey {
    /// The observations of all hosts that responded.
    pub observations: BTreeSet<Observation>,
    /// The nicknames of the hosts whose observations are missing or truncated.
    pub incomplete: Vec<String>,
}

impl Observation {
    pub(super) fn new(server: &Identity, flow: Option<(&Identity, Traffic, Verdict)>) -> Self {
        let anonymous = |identity: &Identity| Identity {
            name: identity.service.as_ref().unwrap_or(&identity.name).clone(),
            ..identity.clone()
        };
        Self {
            server: anonymous(server),
            flow: flow.map(|(client, traffic, verdict)| (anonymous(client), traffic, verdict)),
        }
    }
}

impl Survey {
    /// Returns the suggested labels as YAML, with one Compose document per project.
    ///
    /// With `project`, the result is a single document for that project. Returns an empty string if
    /// nothing was observed.
    pub fn suggest(&self, project: Option<&str>) -> String {
        let mut projects = BTreeMap::<_, BTreeMap<_, Vec<_>>>::new();
        for Observation { server, flow } in &self.observations {
            if project.is_none() || server.project.as_deref() == project {
                let servers = projects.entry(server.project.as_deref()).or_default();
                servers.entry(server).or_default().extend(flow);
            }
        }
        let documents = projects.iter().map(|(project, servers)| {
            let mut text = match project {
                Some(project) => format!("# Project {}\nservices:\n", project.escape_debug()),
                None => "# Containers and services outside any project\n".to_owned(),
            };
            for (server, flows) in servers {
                let (rules, omitted) = rules(server, flows);
                let name = server.name.escape_debug();
                // Writing to a string cannot fail.
                let _ = match project {
                    Some(_) => writeln!(text, "  {name}:\n    labels:\n      {ALLOW}: \"{rules}\""),
                    None => writeln!(text, "# {name}: --{} '{ALLOW}={rules}'", label_flag(server)),
                };
                let indent = if project.is_some() { "      #" } else { "#  " };
                text.extend(
                    omitted
                        .iter()
                        .map(|note| format!("{indent} Not included: {note}\n")),
                );
            }
            text
        });
        documents.collect::<Vec<_>>().join("---\n")
    }
}

/// Returns the flag of `docker service create` or `docker run` that sets a container label.
fn label_flag(server: &Identity) -> &'static str {
    if server.service.is_some() {
        "container-label"
    } else {
        "label"
    }
}

/// Returns the rules for one server, and notes on the flows that they do not allow.
fn rules(server: &Identity, flows: &[&(Identity, Traffic, Verdict)]) -> (Rules, Vec<String>) {
    let mut entries = BTreeSet::new();
    let mut others = Vec::new();
    for (client, traffic, verdict) in flows {
        let name = match client.group() {
            Name::Service(project, service) if server.project.as_ref() == Some(&project) => {
                Name::Plain(service)
            }
            name => name,
        };
        // This also recognises the clients that are known only by address.
        let source = name.to_string().parse::<Source>().ok();
        let ports = match *traffic {
            Traffic::Port(protocol, port) => Some(PortRange {
                protocol,
                first: port,
                last: port,
            }),
            Traffic::Ping | Traffic::Other(_) => None,
        };
        let reason = match (&source, traffic, verdict) {
            (_, _, Verdict::Denied) => "it is denied now",
            (_, Traffic::Ping, _) => "any listed source may ping",
            (None, _, _) | (_, Traffic::Port(_, 0), _) => "no rule can express it",
            (Some(source), _, _) => {
                entries.insert(Entry {
                    source: source.clone(),
                    ports,
                });
                continue;
            }
        };
        others.push((
            source,
            *traffic,
            format!(
                "{traffic} from {}: {reason}",
                name.to_string().escape_debug()
            ),
        ));
    }
    let rules = merge(entries);
    let is_allowed = |source: &Option<Source>, traffic| {
        rules
            .0
            .iter()
            .any(|entry| Some(&entry.source) == source.as_ref() && entry.covers(traffic))
    };
    let omitted = others
        .into_iter()
        .filter(|(source, traffic, _)| !is_allowed(source, *traffic));
    let omitted = omitted.map(|(_, _, note)| note).collect();
    (rules, omitted)
}

/// Joins adjacent ports into ranges, and drops the entries that a portless one includes.
fn merge(entries: BTreeSet<Entry>) -> Rules {
    let mut merged: Vec<Entry> = Vec::new();
    for entry in entries {
        let previous = merged.last_mut().filter(|last| last.source == entry.source);
        match (previous.map(|previous| &mut previous.ports), entry.ports) {
            (Some(None), _) => {}
            (Some(Some(range)), Some(next))
                if range.protocol == next.protocol && range.last == next.first - 1 =>
            {
                range.last = next.last;
            }
            _ => merged.push(entry),
        }
    }
    Rules(merged)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::workload::tests::workload;

    fn survey() -> Survey {
        let identity = |name| workload(name, &[]).identity.unwrap();
        let flows = [
            ("shop/api", "shop/db", "5432", Verdict::Audited),
            ("shop/api", "shop/db", "5433", Verdict::Allowed),
            ("shop/api", "shop/db", "ping", Verdict::Audited),
            ("ops/backup", "shop/db", "53/udp", Verdict::Audited),
            ("fd00::9", "shop/db", "5432", Verdict::Audited),
            ("scanner", "shop/db", "22", Verdict::Denied),
            ("scanner", "shop/api", "ping", Verdict::Audited),
            ("lb2", "lb1", "ip/112", Verdict::Allowed),
            ("lb2", "lb1", "80", Verdict::Allowed),
        ];
        let flows = flows.map(|(client, server, traffic, verdict)| {
            let flow = (&identity(client), traffic.parse().unwrap(), verdict);
            Observation::new(&identity(server), Some(flow))
        });
        let idle = Observation::new(&identity("shop/worker"), None);
        Survey {
            observations: flows.into_iter().chain([idle]).collect(),
            incomplete: Vec::new(),
        }
    }

    #[test]
    fn labels_allow_exactly_the_flows_that_got_through() {
        let expected = r#"# Containers and services outside any project
# lb1: --label 'works.weave.allow=lb2'
---
# Project shop
services:
  api:
    labels:
      works.weave.allow: "none"
      # Not included: ping from scanner: any listed source may ping
  db:
    labels:
      works.weave.allow: "api:5432-5433, ops/backup:53/udp, fd00::9/128:5432"
      # Not included: 22/tcp from scanner: it is denied now
  worker:
    labels:
      works.weave.allow: "none"
"#;
        assert_eq!(survey().suggest(None), expected);
        assert_eq!(
            survey().suggest(Some("shop")),
            expected.split_once("---\n").unwrap().1
        );
        assert_eq!(survey().suggest(Some("blog")), "");
    }
}
