//! Derives the labels that allow the observed flows.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use super::clusters::{self, Cluster};
use super::egress::{EGRESS, Usage, Use, usage};
use super::party::Verdict;
use super::port_ranges::{self, is_control_flow};
use super::rule::{Entry, MAX_ENTRIES, Name, PortRange, Rules, Source, Traffic};
use super::survey::{Observation, Survey};
use super::workload::{ALLOW, Identity};

/// The labels for the servers and the restricted clients of a [`Survey`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Suggestion {
    /// YAML with one Compose document per project. Empty if nothing was observed.
    pub text: String,
    /// The known reasons why the labels may deny connections that are needed, with remedies.
    pub problems: Vec<String>,
}

/// A client, the port that it has connected to, and the current verdict.
type ObservedFlow = (Identity, Traffic, Verdict);

/// The pairs of client and server that talk on a port that is not ephemeral.
type ControlFlows<'a> = BTreeSet<(&'a Identity, &'a Identity)>;

/// The label for one server.
#[derive(Debug, Default)]
struct Label {
    rules: Rules,
    /// Comments for the user who reviews the label.
    notes: Vec<String>,
    /// Why the label does not allow all flows that got through.
    problems: Vec<String>,
}

/// The observed traffic of one service's containers.
#[derive(Debug, Default)]
struct Observed<'a> {
    /// The inbound flows, if the containers have been observed as servers.
    flows: Option<Vec<&'a ObservedFlow>>,
    /// The external destinations used, if the containers have outbound policy.
    uses: Vec<&'a Use>,
}

/// The lines with the labels of one service.
#[derive(Debug, Default)]
struct Entries {
    /// Those that belong under `deploy.labels`.
    of_service: String,
    of_containers: String,
}

/// The services of each project, and the containers and services outside any.
type Projects<'a> = BTreeMap<Option<&'a str>, BTreeMap<&'a Identity, Observed<'a>>>;

impl Suggestion {
    /// Suggests labels for the services of `project`, or for all containers.
    pub fn new(survey: &Survey, project: Option<&str>) -> Self {
        let projects = group(survey, project);
        let mut problems =
            survey.explain_blind_spots(|server| is_missed(server, project, &projects));

        let control_flows = control_flows(survey);
        let clusters = clusters::find(survey);
        let mut documents = Vec::new();
        for (project, services) in &projects {
            let mut document = match project {
                Some(project) => format!("# Project {}\nservices:\n", project.escape_debug()),
                None => "# Containers and services outside any project\n".to_owned(),
            };
            for (service, observed) in services {
                let in_swarm = is_in_swarm(service, survey);
                let mut entries = Entries::default();
                if let Some(flows) = &observed.flows {
                    let mut label = Label::new(service, flows, &control_flows);
                    if let Some(cluster) = clusters.iter().find(|one| one.members.contains(service))
                    {
                        label.note_cluster(service, cluster);
                    }
                    let place = if in_swarm {
                        &mut entries.of_service
                    } else {
                        &mut entries.of_containers
                    };
                    *place += &to_yaml(service, ALLOW, &label.rules, &label.notes);
                    problems.extend(label.problems);
                }
                if !observed.uses.is_empty() {
                    let label = usage::Label::new(service, &observed.uses);
                    entries.of_containers +=
                        &to_yaml(service, EGRESS, &label.allowlist, &label.notes);
                    problems.extend(label.problems);
                }
                document += &entries.to_yaml(service);
            }
            documents.push(document);
        }

        Self {
            text: documents.join("---\n"),
            problems,
        }
    }
}

impl Entries {
    fn to_yaml(&self, service: &Identity) -> String {
        if service.project.is_none() {
            return format!("{}{}", self.of_service, self.of_containers);
        }

        let mut text = format!("  {}:\n", yaml_key(&service.name));
        if !self.of_service.is_empty() {
            text += "    deploy:\n      labels:\n";
            for line in self.of_service.lines() {
                text += &format!("  {line}\n");
            }
        }
        if !self.of_containers.is_empty() {
            text += &format!("    labels:\n{}", self.of_containers);
        }
        text
    }
}

/// Returns whether a service of a project belongs to a stack.
fn is_in_swarm(service: &Identity, survey: &Survey) -> bool {
    let (Some(project), Some(name)) = (&service.project, &service.service) else {
        return false;
    };
    survey.swarm_services.contains(&format!("{project}_{name}"))
}

impl Label {
    fn new(server: &Identity, flows: &[&ObservedFlow], control_flows: &ControlFlows<'_>) -> Self {
        let mut passed = BTreeMap::<_, Vec<_>>::new();
        for (client, traffic, verdict) in flows {
            if *verdict != Verdict::Denied {
                passed.entry(client).or_default().push(*traffic);
            }
        }

        let mut label = Self::default();
        let mut entries = Vec::new();
        for (client, traffic) in passed {
            let Some(source) = source(client, server) else {
                let problem = format!("no rule can name {client}, a client of {server}; rename it");
                label.problems.push(problem);
                continue;
            };
            // With TFTP, the server answers from a new port, which looks like a flow of its own.
            let has_control_flow = control_flows.contains(&(client, server))
                || control_flows.contains(&(server, client));
            for ports in ports_for(client, &traffic, has_control_flow, &mut label.notes) {
                entries.push((source.clone(), ports));
            }

            if client.is_outside() {
                let note =
                    "* admits all clients of the published port; write subnets to admit some";
                label.notes.push(note.to_owned());
            }
        }

        if !port_ranges::fit(&mut entries, &mut label.notes) {
            label.problems.push(format!(
                "the clients of {server} need more than the {MAX_ENTRIES} entries of a label; \
                 allow them with PROJECT/* or a subnet"
            ));
        }
        for (source, ports) in entries {
            label.rules.0.push(Entry { source, ports });
        }
        label.note_omissions(server, flows);

        // Never print a label that does not parse, because it would keep the container from
        // starting.
        if let Err(error) = label.rules.to_string().parse::<Rules>() {
            let problem = format!("cannot write a label for {server}: {error}");
            label.problems.push(problem);
            label.rules = Rules::default();
        }
        label
    }

    /// Adds a note with the entries that `server` lacks if the members of its cluster change roles.
    /// They are not granted, because the tiers of an application can have one image too.
    fn note_cluster(&mut self, server: &Identity, cluster: &Cluster<'_>) {
        let has_control_flow = cluster.traffic.iter().copied().any(is_control_flow);

        let mut missing = Rules::default();
        for member in cluster.members.iter().filter(|member| **member != server) {
            let Some(source) = source(member, server) else {
                continue;
            };
            let mut traffic = Vec::from_iter(cluster.traffic.iter().copied());
            traffic.retain(|traffic| !self.allows(&source, *traffic));

            for ports in ports_for(member, &traffic, has_control_flow, &mut Vec::new()) {
                let source = source.clone();
                missing.0.push(Entry { source, ports });
            }
        }

        if !missing.0.is_empty() {
            self.notes.push(format!(
                "If this is a member of a cluster, a restart or a failover also needs: {missing}"
            ));
        }
    }

    fn allows(&self, source: &Source, traffic: Traffic) -> bool {
        self.rules
            .0
            .iter()
            .any(|entry| entry.source == *source && entry.covers(traffic))
    }

    /// Adds a note for each flow that the rules do not allow.
    fn note_omissions(&mut self, server: &Identity, flows: &[&ObservedFlow]) {
        for (client, traffic, verdict) in flows {
            let source = source(client, server);
            if source
                .as_ref()
                .is_some_and(|source| self.allows(source, *traffic))
            {
                continue;
            }

            let reason = match (verdict, traffic) {
                (Verdict::Denied, _) => "it is denied now",
                (_, Traffic::Ping) => "any listed source may ping",
                (_, Traffic::Port(_, 0)) => "no rule can express it",
                _ if source.is_none() => "no rule can express it",
                _ => "the label is full",
            };
            let note = format!("Not included: {traffic} from {client}: {reason}");
            self.notes.push(note);
        }
    }
}

/// Returns the ports of the entries for one client, and adds any `notes` about them.
fn ports_for(
    client: &Identity,
    traffic: &[Traffic],
    has_control_flow: bool,
    notes: &mut Vec<String>,
) -> Vec<Option<PortRange>> {
    // Only an entry without ports allows other protocols, and it includes all ports.
    if traffic.iter().any(|one| matches!(one, Traffic::Other(_))) {
        return vec![None];
    }
    let ranges = port_ranges::cover(traffic, has_control_flow, &client.to_string(), notes);
    ranges.into_iter().map(Some).collect()
}

/// Groups the survey's observations by project and service, optionally only for `project`.
fn group<'a>(survey: &'a Survey, project: Option<&str>) -> Projects<'a> {
    let mut projects = Projects::new();
    for Observation { server, flow } in &survey.observations {
        let services = projects.entry(server.project.as_deref()).or_default();
        let observed = services.entry(server).or_default();
        observed.flows.get_or_insert_default().extend(flow);
    }
    for Usage { client, used } in &survey.usage {
        let services = projects.entry(client.project.as_deref()).or_default();
        services.entry(client).or_default().uses.push(used);
    }

    projects.retain(|own, _| project.is_none() || *own == project);
    projects
}

/// Returns whether it matters that flows to `server` are missing from the suggestion for `project`.
fn is_missed(server: &Identity, project: Option<&str>, projects: &Projects<'_>) -> bool {
    let own = server.project.as_deref();
    let Some(services) = projects.get(&own) else {
        return own.is_some() && own == project;
    };

    // The document for a project is also incomplete if it lacks one of the services, unless it is
    // only about outbound policy.
    let mut servers = services
        .iter()
        .filter(|(_, observed)| observed.flows.is_some());
    servers.any(|(other, _)| own.is_some() || *other == server)
}

/// Returns a label of a Compose service, or outside any project, a comment with the flag.
fn to_yaml(service: &Identity, key: &str, value: &impl Display, notes: &[String]) -> String {
    let (mut text, comment) = if service.project.is_some() {
        (format!("      {key}: \"{value}\"\n"), "      #")
    } else {
        let name = service.name.escape_debug();
        let flag = match service.service {
            Some(_) if key != ALLOW => "--container-label",
            _ => "--label",
        };
        (format!("# {name}: {flag} '{key}={value}'\n"), "#  ")
    };

    for note in notes {
        // Escape the note, because a newline in a name from a label would end the YAML comment.
        text += &format!("{comment} {}\n", note.escape_debug());
    }
    text
}

fn control_flows(survey: &Survey) -> ControlFlows<'_> {
    let mut pairs = ControlFlows::new();
    for Observation { server, flow } in &survey.observations {
        if let Some((client, traffic, verdict)) = flow
            && is_control_flow(*traffic)
            && *verdict != Verdict::Denied
        {
            pairs.insert((client, server));
        }
    }
    pairs
}

/// Returns the shortest way to refer to `client` in the label of `server`, if the syntax has one.
fn source(client: &Identity, server: &Identity) -> Option<Source> {
    if client.is_outside() {
        return Some(Source::Any);
    }
    if let Some(subnet) = client.subnet() {
        return Some(Source::Subnet(subnet));
    }

    let mut names = Vec::new();
    if let Some(service) = &client.service
        && client.project == server.project
    {
        names.push(Name::Plain(service.clone()));
    }
    names.push(client.group());

    // A name may be invalid in a rule, or mean something else there, such as `*`.
    names.into_iter().map(Source::Named).find(|source| {
        let entry = Entry {
            source: source.clone(),
            ports: None,
        };
        entry.to_string().parse() == Ok(Rules(vec![entry]))
    })
}

/// Quotes a name unless YAML reads it as that string. Compose rejects keys such as `2048` or `no`.
fn yaml_key(name: &str) -> String {
    const KEYWORDS: [&str; 9] = ["true", "false", "null", "yes", "no", "on", "off", "y", "n"];

    let is_plain = name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c))
        && !KEYWORDS.contains(&name.to_ascii_lowercase().as_str());
    if is_plain {
        name.to_owned()
    } else {
        serde_json::Value::from(name).to_string()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::rule::Protocol;
    use crate::survey::{BlindSpot, Cause};
    use crate::workload::tests::workload;

    fn identity(name: &str) -> Identity {
        workload(name, &[]).identity.unwrap()
    }

    fn survey(flows: &[(&str, &str, &str, Verdict)]) -> Survey {
        let mut survey = Survey::default();
        for (client, server, traffic, verdict) in flows {
            let flow = (&identity(client), traffic.parse().unwrap(), *verdict);
            let observation = Observation::new(&identity(server), Some(flow));
            survey.observations.insert(observation);
        }
        survey
    }

    /// Returns the label of `shop/db`, given its clients and their TCP ports.
    fn label(flows: impl Iterator<Item = (String, u16)>) -> Label {
        let flows: Vec<_> = flows
            .map(|(client, port)| {
                let traffic = Traffic::Port(Protocol::Tcp, port);
                (identity(&client), traffic, Verdict::Audited)
            })
            .collect();
        let flows: Vec<_> = flows.iter().collect();
        Label::new(&identity("shop/db"), &flows, &ControlFlows::new())
    }

    #[test]
    fn an_outbound_label_allows_what_was_used() {
        let connection = |to: &str, traffic: &str| {
            Use::Connection(to.parse().unwrap(), traffic.parse().unwrap())
        };
        let lookup = |name: &str| Use::Lookup(name.parse().unwrap());

        let mut survey = Survey::default();
        for (client, used) in [
            ("shop/api", lookup("pay.example")),
            ("shop/api", connection("pay.example", "443")),
            ("shop/api", lookup("_db._tcp.example")),
            ("shop/api", connection("fd00::9", "53/udp")),
            ("shop/api", connection("192.0.2.1", "80")),
            ("shop/api", connection("192.0.2.1", "ping")),
            ("shop/db", Use::Nothing),
            ("job", Use::Lost),
        ] {
            let client = identity(client).without_replica();
            survey.usage.insert(Usage { client, used });
        }
        let spot = BlindSpot::new(&identity("shop/db"), Cause::Uncounted);
        survey.blind_spots.push((spot, "host1".to_owned()));

        let expected = r#"# Project shop
services:
  api:
    labels:
      works.weave.egress: "_db._tcp.example, pay.example:443, 192.0.2.1, [fd00::9]:53/udp"
      # _db._tcp.example has no port, because it was only looked up
      # 192.0.2.1 has no port, because of ping
  db:
    labels:
      works.weave.egress: "none"
"#;
        let suggestion = Suggestion::new(&survey, Some("shop"));
        assert_eq!(suggestion.text, expected);
        assert!(suggestion.problems.is_empty(), "{:?}", suggestion.problems);

        let problems = Suggestion::new(&survey, None).problems;
        assert!(problems[0].starts_with("outbound flows of job were lost"));
    }

    #[test]
    fn labels_allow_exactly_the_flows_that_got_through() {
        let mut survey = survey(&[
            ("shop/api", "shop/db", "5432", Verdict::Audited),
            ("shop/api", "shop/db", "5433", Verdict::Allowed),
            ("shop/api", "shop/db", "ping", Verdict::Audited),
            ("ops/backup", "shop/db", "53/udp", Verdict::Audited),
            ("fd00::9", "shop/db", "5432", Verdict::Audited),
            ("scanner", "shop/db", "22", Verdict::Denied),
            ("scanner", "shop/api", "ping", Verdict::Audited),
            ("lb2", "lb1", "ip/112", Verdict::Allowed),
            ("lb2", "lb1", "80", Verdict::Allowed),
        ]);
        let idle = Observation::new(&identity("shop/2048"), None);
        survey.observations.insert(idle);

        let expected = r#"# Containers and services outside any project
# lb1: --label 'works.weave.allow=lb2'
---
# Project shop
services:
  "2048":
    labels:
      works.weave.allow: "none"
  api:
    labels:
      works.weave.allow: "none"
      # Not included: ping from scanner: any listed source may ping
  db:
    labels:
      works.weave.allow: "api:5432-5433, ops/backup:53/udp, fd00::9/128:5432"
      # Not included: 22/tcp from scanner: it is denied now
"#;
        let suggest = |project| Suggestion::new(&survey, project);
        assert_eq!(suggest(None).text, expected);
        assert!(suggest(None).problems.is_empty());
        assert_eq!(
            suggest(Some("shop")).text,
            expected.split_once("---\n").unwrap().1
        );
        assert_eq!(suggest(Some("blog")).text, "");
    }

    #[test]
    fn the_members_of_a_cluster_are_told_the_other_directions() {
        let mut survey = survey(&[
            ("shop/db2", "shop/db1", "4567", Verdict::Audited),
            ("shop/db1", "shop/arbiter", "4444", Verdict::Audited),
            ("shop/api", "shop/db1", "3306", Verdict::Audited),
        ]);
        for (service, image) in [("shop/db1", "a"), ("shop/arbiter", "a"), ("shop/api", "b")] {
            survey
                .images
                .insert((identity(service).without_replica(), image.to_owned()));
        }

        let text = Suggestion::new(&survey, None).text;
        for missing in [
            "db1:4567, db2:4444, db2:4567",
            "arbiter:4444, arbiter:4567, db2:4444",
        ] {
            assert!(text.contains(&format!("also needs: {missing}\n")), "{text}");
        }
    }

    #[test]
    fn the_reply_port_of_tftp_becomes_a_range() {
        let survey = survey(&[
            ("lab/pxe", "lab/tftp", "69/udp", Verdict::Audited),
            ("lab/tftp", "lab/pxe", "43210/udp", Verdict::Audited),
        ]);

        let text = Suggestion::new(&survey, None).text;
        let expected = "\"tftp:32768-60999/udp\"\n      # Over UDP, lab/tftp used port 43210";
        assert!(text.contains(expected), "{text}");
    }

    #[test]
    fn only_the_blind_spots_of_the_suggested_projects_are_problems() {
        let mut survey = survey(&[("shop/api", "shop/db", "5432", Verdict::Audited)]);
        for server in ["shop/cache", "blog/db", "other"] {
            let spot = BlindSpot::new(&identity(server), Cause::Uncounted);
            survey.blind_spots.push((spot, "host1".to_owned()));
        }

        let problems = |survey: &Survey, project| Suggestion::new(survey, project).problems;
        for (project, server) in [(None, "shop/cache"), (Some("blog"), "blog/db")] {
            let problems = problems(&survey, project);
            assert_eq!(problems.len(), 1, "{problems:?}");
            assert!(problems[0].starts_with(&format!("{server} has no policy")));
        }

        survey.silent_hosts.push("host2".to_owned());
        assert!(problems(&survey, Some("wiki"))[0].starts_with("host2 did not respond"));
    }

    #[test]
    fn clients_that_a_label_cannot_include_are_problems() {
        let crowded = label((0..300).map(|number| (format!("c{number}"), 80)));
        assert_eq!(crowded.rules.0.len(), MAX_ENTRIES);
        assert_eq!(crowded.problems.len(), 1);

        for name in ["shop/*", "shop/a, *", "*"] {
            let label = label([(name.to_owned(), 80)].into_iter());
            assert_eq!(label.rules, Rules::default(), "{name}");
            assert_eq!(label.problems.len(), 1, "{name}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn a_label_parses_and_allows_all_flows(
            flows in vec((0_u8..40, prop_oneof![1_u16..1024, 1_u16..]), 0..900),
        ) {
            let label = label(flows.iter().map(|(client, port)| (format!("c{client}"), *port)));

            let rules: Rules = label.rules.to_string().parse().unwrap();
            prop_assert!(label.problems.is_empty());
            for (client, port) in flows {
                let source = Source::Named(Name::Plain(format!("c{client}").into()));
                let traffic = Traffic::Port(Protocol::Tcp, port);
                prop_assert!(rules.0.iter().any(|entry| entry.source == source && entry.covers(traffic)));
            }
        }
    }
}
