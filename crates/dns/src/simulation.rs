//! weaveDNS on one host without any I/O, for simulations and tests.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Instant, SystemTime};

use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::{Name, RecordType};
use weave_common::nicknames::Nicknames;
use weave_common::types::{PeerId, SegmentId};
use weave_common::warnings::Warning;
use weave_mesh::{Kind, MeshEvent, Records};
use weave_resolver::client::Transport;
use weave_resolver::message::answers;

use crate::answer::intercepted::{Intercepted, Interception};
use crate::answer::{Parsed, Scratch, Zone};
use crate::owners::stored::Memory;
use crate::table::Table;
use crate::{
    LocalChanges, LocalTask, Move, MoveError, NameTaken, NewContainer, OtherNames, Sandbox,
    SandboxNetwork, Standby, Target, Verdicts, qualify,
};

/// The domain of all simulated hosts.
pub const DOMAIN: &str = "weave.local";

/// What a simulated host has stored.
#[derive(Debug, Clone, Default)]
pub struct Disk(pub(crate) Memory);

/// The state of weaveDNS in one daemon. Call [`settle`](Self::settle) after every change.
#[derive(Debug)]
pub struct Host {
    pub(crate) zone: Zone,
    /// What the next daemon starts from.
    pub disk: Disk,
}

impl Disk {
    /// Returns the number of claims, including those of free names.
    pub fn claims(&self) -> usize {
        self.0.claims.len()
    }
}

impl Host {
    /// Starts a daemon that does not know its containers yet.
    pub fn start(id: PeerId, disk: Disk, now: Instant) -> Self {
        let domain = DOMAIN.parse().unwrap();
        let table = Table::new(id, &domain);
        let mut zone = Zone::new(domain, 1, table, now);
        zone.restore(disk.0.clone(), now);
        Self { zone, disk }
    }

    /// Applies an event of the mesh.
    pub fn handle_mesh_event(&mut self, event: MeshEvent, now: Instant) {
        self.zone.handle_mesh_event(event, now);
    }

    /// Applies changes to the running containers.
    pub fn handle_containers(&mut self, changes: LocalChanges) {
        self.zone.handle_containers(changes);
    }

    /// Replaces the tasks of swarm services.
    pub fn handle_tasks(&mut self, tasks: Vec<LocalTask>) {
        self.zone.handle_tasks(Some(tasks));
    }

    /// Notes that Docker has no containers but those for which `exists` holds, given a short ID.
    pub fn handle_removals(&mut self, exists: impl Fn(&str) -> bool, now: Instant) {
        for id in self.zone.owners.holders() {
            if !exists(&id) {
                self.zone.handle_removed(&id, now);
            }
        }
    }

    /// See [`Dns::admit`](crate::Dns::admit).
    pub fn admit(&mut self, new: &NewContainer) -> Result<(), NameTaken> {
        self.zone.admit(new)
    }

    /// See [`Dns::move_to`](crate::Dns::move_to).
    pub fn move_to(
        &mut self,
        target: &Target,
        name: Option<&str>,
        clock: SystemTime,
        now: Instant,
    ) -> Result<Vec<Move>, MoveError> {
        let name = name.map(|name| qualify(&self.zone.domain, &name.parse().unwrap()).unwrap());
        self.zone.move_to(target, name.as_ref(), clock, now)
    }

    /// See [`Dns::free`](crate::Dns::free).
    pub fn free(&mut self, target: &Target, now: Instant) -> Result<Vec<Move>, MoveError> {
        self.zone.free(target, None, now)
    }

    /// See [`Dns::free_host`](crate::Dns::free_host).
    pub fn free_host(&mut self, host: PeerId, now: Instant) {
        self.zone.free_host(host, now);
    }

    /// Draws the consequences of the changes, saves them, and returns the records to publish.
    pub fn settle(&mut self, now: Instant) -> Vec<(Kind, Records)> {
        let outputs = self.zone.settle(now);
        if outputs.must_save {
            self.disk = Disk(self.zone.memory(now));
        }
        let claims = outputs.claims.map(|records| (Kind::CLAIM, records));
        let names = outputs.names.map(|records| (Kind::NAME, records));
        claims.into_iter().chain(names).collect()
    }

    /// Returns when [`settle`](Self::settle) is due without a change.
    pub fn poll_timeout(&self) -> Instant {
        self.zone.owners.poll_timeout()
    }

    /// Returns whether each running container stands by.
    pub fn verdicts(&self) -> Verdicts {
        self.zone.local.verdicts()
    }

    /// Returns the containers that the status shows as standing by.
    pub fn standbys(&self) -> Vec<Standby> {
        self.zone.standbys()
    }

    /// Returns the warnings about them.
    pub fn warnings(&self, now: Instant) -> Vec<Warning> {
        self.zone.standby_warnings(&Nicknames::default(), now)
    }

    /// Resolves `name` in the container `client`, which searches `segments` in this order. Docker's own
    /// server has the addresses `from_docker` for it, each of which is in `10.0.0.0/8`.
    pub fn resolve(
        &mut self,
        client: &str,
        segments: &[SegmentId],
        name: &str,
        from_docker: &[IpAddr],
    ) -> BTreeSet<IpAddr> {
        let subnets =
            |segment: &SegmentId| (segment.clone(), ["10.0.0.0/8".parse().unwrap()].into());
        self.zone.subnets = segments.iter().map(subnets).collect();

        let network = |segment: &SegmentId| SandboxNetwork {
            endpoint: "e1".parse().unwrap(),
            segment: segment.clone(),
            name: None,
            links: BTreeMap::new(),
        };
        let sandbox = Sandbox {
            container: Some(client.to_owned()),
            is_inspected: true,
            networks: segments.iter().map(network).collect(),
            other_names: OtherNames::Within(Vec::new()),
            ..Sandbox::default()
        };

        let mut query = Message::new(7, MessageType::Query, OpCode::Query);
        query.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
        let query = query.to_vec().unwrap();
        let mut intercepted = Intercepted {
            query: &Parsed::new(&query),
            transport: Transport::Tcp,
            from_docker: None,
        };

        let mut scratch = Scratch::new([0; 32]);
        loop {
            match self.zone.intercept(intercepted, &sandbox, &mut scratch) {
                Interception::Probe => intercepted.from_docker = Some(from_docker),
                Interception::Reply(..) => break,
                _ => return from_docker.iter().copied().collect(),
            }
        }
        let answers = answers(&scratch.out).unwrap();
        answers.iter().filter_map(|one| one.address()).collect()
    }
}
