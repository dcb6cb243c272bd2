//! Finds the services that look like the members of one cluster.
//!
//! Which member connects to which depends on the order of their starts and on who leads. No
//! observation shows all directions, so labels that allow only the observed ones break a failover.

use std::collections::{BTreeMap, BTreeSet};

use super::party::Verdict;
use super::rule::Traffic;
use super::survey::{Observation, Survey};
use super::workload::Identity;

/// Services that connect to each other, and have the same image or differ only by a number.
#[derive(Debug)]
pub(super) struct Cluster<'a> {
    pub members: BTreeSet<&'a Identity>,
    /// The traffic that any member has sent to any other.
    pub traffic: BTreeSet<Traffic>,
}

/// Returns the clusters, which have no members in common.
pub(super) fn find(survey: &Survey) -> Vec<Cluster<'_>> {
    let mut images = BTreeMap::<_, BTreeSet<_>>::new();
    for (service, image) in &survey.images {
        images.entry(service).or_default().insert(image);
    }

    let mut clusters = Vec::<Cluster<'_>>::new();
    for Observation { server, flow } in &survey.observations {
        let Some((client, traffic, verdict)) = flow else {
            continue;
        };
        let both_images = images.get(client).zip(images.get(server));
        let are_alike = both_images.is_some_and(|(one, other)| !one.is_disjoint(other))
            || without_digits(client) == without_digits(server);
        if !are_alike
            || client == server
            || *verdict == Verdict::Denied
            || *traffic == Traffic::Ping
        {
            continue;
        }

        let mut joined = Cluster {
            members: [client, server].into(),
            traffic: [*traffic].into(),
        };
        let has_either =
            |one: &mut Cluster<'_>| one.members.contains(client) || one.members.contains(server);
        for cluster in clusters.extract_if(.., has_either) {
            joined.members.extend(cluster.members);
            joined.traffic.extend(cluster.traffic);
        }
        clusters.push(joined);
    }
    clusters
}

fn without_digits(service: &Identity) -> String {
    service
        .to_string()
        .replace(|c: char| c.is_ascii_digit(), "")
}
