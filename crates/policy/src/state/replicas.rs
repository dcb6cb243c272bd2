//! Finds containers by their names, for the tools that outlive a container's addresses.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use weave_common::types::SegmentId;

use super::PolicyState;
use crate::flows::Sighting;
use crate::losses::Servers;
use crate::parties::{Parties, Query};
use crate::party::Party;
use crate::rule::Name;
use crate::workload::Identity;

/// The running containers of all hosts, decoded as they are needed.
#[derive(Debug)]
pub(crate) struct Replicas<'a> {
    state: &'a PolicyState,
    segments: BTreeMap<SegmentId, Cow<'a, Parties>>,
    services: BTreeMap<(SegmentId, Name), Vec<Replica>>,
}

/// A container, and whether its host has confirmed it.
type Replica = (Arc<Party>, bool);

impl PolicyState {
    pub(crate) fn replicas(&self) -> Replicas<'_> {
        Replicas {
            state: self,
            segments: BTreeMap::new(),
            services: BTreeMap::new(),
        }
    }

    pub(crate) fn servers(&self) -> Servers {
        let mut servers = Servers::new();
        for (port, local) in &self.local {
            let identity = match local.party.guard {
                Some(_) => local.party.identity.clone(),
                None => None,
            };
            servers.insert(port.clone(), identity);
        }
        servers
    }

    /// Returns the local services of projects that have no policy.
    pub(crate) fn open_services(&self) -> Vec<Identity> {
        let mut services = Vec::new();
        for local in self.local.values() {
            if let Some(identity) = &local.party.identity
                && identity.project.is_some()
                && local.party.guard.is_none()
            {
                services.push(identity.clone());
            }
        }
        services
    }

    /// Returns the local containers of a service, by the short ID of their endpoints.
    pub(crate) fn locate(&self, service: &str) -> BTreeMap<String, Identity> {
        let mut containers = BTreeMap::new();
        for local in self.local.values() {
            if let Some(identity) = &local.party.identity
                && identity.is_of_service(service)
            {
                containers.insert(local.endpoint.short().to_owned(), identity.clone());
            }
        }
        containers
    }
}

impl Replicas<'_> {
    /// Updates the verdict of a flow if the policy now decides differently. It keeps its last
    /// verdict while the server is not running.
    pub(crate) fn review(&mut self, sighting: &mut Sighting) {
        let key = &mut sighting.key;
        let Some(server) = self.find(&key.segment, &key.server, sighting.server_address) else {
            return;
        };

        // A recreated client may have another address, which matters to the rules for subnets.
        if let Some(client) = self.find(&key.segment, &key.client, sighting.client_address) {
            let old = sighting.client_address;
            let is_same_family = |new: &&IpAddr| new.is_ipv4() == old.is_ipv4();
            if !client.all_addresses().any(|address| address == old)
                && let Some(new) = client.addresses.iter().find(is_same_family)
            {
                sighting.client_address = *new;
            }
            sighting.client = Some(client);
        }

        sighting.update_verdict(&server);
    }

    /// Returns the container that had this identity and address, or else its closest successor.
    fn find(
        &mut self,
        segment: &SegmentId,
        identity: &Identity,
        address: IpAddr,
    ) -> Option<Arc<Party>> {
        let key = (segment.clone(), identity.group());
        let replicas = self
            .services
            .entry(key)
            .or_insert_with_key(|(segment, service)| {
                let parties = self
                    .segments
                    .entry(segment.clone())
                    .or_insert_with(|| self.state.parties_of(segment));
                let mut replicas = Vec::new();
                for found in parties.find(Query::Name(service.clone())) {
                    if found
                        .party
                        .identity
                        .as_ref()
                        .is_some_and(|its| its.group() == *service)
                    {
                        replicas.push((Arc::new(found.party), self.state.is_current(found.host)));
                    }
                }
                replicas
            });

        let (party, _) = replicas.iter().max_by_key(|(party, is_reachable)| {
            let has_name = party.identity.as_ref() == Some(identity);
            (*is_reachable, has_name, party.addresses.contains(&address))
        })?;
        Some(Arc::clone(party))
    }
}

#[cfg(test)]
mod tests {
    use crate::counters::{FlowSet, Subject};
    use crate::flows::Attribution;
    use crate::party::Verdict;
    use crate::party::tests::port;
    use crate::state::tests::TestHost;
    use crate::workload::tests::workload;
    use crate::{ALLOW, AUDIT};

    fn audited_flow() -> Subject {
        Subject::Flow {
            set: FlowSet::Audited,
            port: "vpe1".to_owned(),
            mac: port(2, None).mac,
            address: port(2, None).addresses[0],
            traffic: "5432".parse().unwrap(),
        }
    }

    #[test]
    fn packets_that_were_audited_before_a_grant_count_as_allowed() {
        let mut host = TestHost::new(1);
        host.admit(1, None, workload("shop/db", &[(ALLOW, "api:5432")]));
        host.admit(2, None, workload("shop/api", &[]));
        host.state.refresh(host.now);

        let Some(Attribution::Flow(sighting)) = host.state.attribute(&audited_flow()) else {
            panic!("not a flow");
        };
        assert_eq!(sighting.key.verdict, Verdict::Allowed);
    }

    #[test]
    fn a_flow_has_the_verdict_of_the_recreated_server() {
        let mut host = TestHost::new(1);
        host.admit(1, None, workload("shop/db", &[(AUDIT, "true")]));
        host.admit(2, None, workload("shop/api", &[]));
        host.state.refresh(host.now);
        let Some(Attribution::Flow(mut sighting)) = host.state.attribute(&audited_flow()) else {
            panic!("not a flow");
        };
        host.remove(1);
        host.remove(2);

        for (number, allow, expected) in [
            (3, "api:5432", Verdict::Allowed),
            (4, "api:80", Verdict::Denied),
            (5, "10.40.0.2", Verdict::Allowed),
        ] {
            // A new task of a swarm service has another name.
            let mut db = workload("shop/db", &[(ALLOW, allow)]);
            db.identity.as_mut().unwrap().name = format!("task{number}").into();
            host.admit(number, None, db);
            host.state.refresh(host.now);
            host.state.replicas().review(&mut sighting);
            assert_eq!(sighting.key.verdict, expected, "{allow}");

            host.remove(number);
            host.state.refresh(host.now);
            host.state.replicas().review(&mut sighting);
            assert_eq!(sighting.key.verdict, expected, "{allow}, stopped");
        }
    }
}
