//! The nftables rules that load-balance VIPs inside one container's network namespace.
//!
//! Each new connection to a VIP is DNATed to a random task, and conntrack reverses the translation
//! for replies. This also covers traffic that the container forwards, such as that of VPN clients
//! or nested containers. No SNAT is needed, so tasks see the client's real address. Selecting a
//! task takes two map lookups regardless of the number of services and tasks, and updates are
//! incremental.
//!
//! When swarm abandons a task on a dead host, its conntrack entries are deleted. The next packet of
//! each connection then matches no entry and triggers a TCP reset. Swarm may be slow to do so,
//! or have no leader, so the tasks of a silent host are also treated as [`LostBackends`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use tracing::debug;
use weave_firewall::lost_backends::LostBackends;
use weave_linux::conntrack;
use weave_linux::nftables::packet::SYN;
use weave_linux::nftables::table::Table;
use weave_linux::nftables::{
    Batch, ChainKind, ConntrackStatus, Data, Element, Family, Field, Hook, KeyType,
    NAT_PRIORITY_STEP, NftError, PRIORITY_DESTINATION_NAT, Rule, Verdict,
};

use super::balancer::{BackendSet, VipTable};

const TABLE: &str = "weave";
const OUTPUT: &str = "output";
const PREROUTING: &str = "prerouting";
const VIRTUAL: &str = "virtual";
/// The set of all VIPs. It mirrors the keys of the `virtual` map.
const ADDRESSES: &str = "addresses";
const TRACKING: &str = "tracking";

/// The rules installed in one container's namespace.
#[derive(Debug)]
pub(super) struct Sandbox {
    table: Table,
    /// The installed rules, or `None` if this run of the daemon has no table in the namespace.
    applied: Option<BTreeMap<Ipv4Addr, InstalledVip>>,
    /// Whether the namespace may differ from `applied`.
    is_suspect: bool,
    /// The tasks that no host lists any more, although connections to them were left open, as after
    /// a crash and a quick reboot. They are treated as lost.
    departed: BTreeSet<Ipv4Addr>,
    /// The tasks for which the table has the rules of [`watch_lost`].
    watched: BTreeSet<Ipv4Addr>,
}

/// The backends of a VIP, and the map slot of each ready task.
#[derive(Debug, Clone)]
struct InstalledVip {
    backends: Arc<BackendSet>,
    slots: Vec<Ipv4Addr>,
}

/// The changes needed to bring a container's rules up to date.
#[derive(Debug, Default)]
struct Plan {
    changed: BTreeMap<Ipv4Addr, InstalledVip>,
    gone: BTreeSet<Ipv4Addr>,
}

impl Default for Sandbox {
    fn default() -> Self {
        Self {
            table: Table::new(TABLE, &[Family::Ipv4]),
            applied: None,
            is_suspect: false,
            departed: BTreeSet::new(),
            watched: BTreeSet::new(),
        }
    }
}

impl Sandbox {
    /// Creates the state for a namespace that may contain rules from a previous run.
    pub(super) fn inherited() -> Self {
        Self {
            is_suspect: true,
            ..Self::default()
        }
    }

    /// Like [`inherited`](Self::inherited), for a table with another name.
    pub(super) fn with_table(name: &'static str) -> Self {
        Self {
            table: Table::new(name, &[Family::Ipv4]),
            ..Self::inherited()
        }
    }

    /// Removes the table from the calling thread's namespace, if it is there.
    pub(super) fn remove(&mut self) -> Result<(), NftError> {
        if self.table.exists()? {
            self.table.remove()?;
        }
        self.applied = None;
        self.is_suspect = false;
        Ok(())
    }

    /// Returns whether the namespace may contain our table.
    pub(super) fn has_table(&self) -> bool {
        self.applied.is_some() || self.is_suspect
    }

    /// Makes the next [`apply`](Self::apply) look for changes by other programs.
    pub(super) fn mark_suspect(&mut self) {
        self.is_suspect = true;
    }

    /// Returns whether the installed rules already match `wanted`.
    pub(super) fn is_up_to_date(&self, wanted: &VipTable) -> bool {
        if self.is_suspect {
            return false;
        }
        let Some(applied) = &self.applied else {
            return wanted.is_empty();
        };

        if applied.len() != wanted.len() {
            return false;
        }
        wanted.iter().all(|(vip, backends)| {
            let installed = applied.get(vip);
            installed.is_some_and(|installed| installed.has_backends(backends))
        })
    }

    /// Installs `wanted` in the calling thread's namespace.
    ///
    /// If the table is not as expected, it is recreated from scratch.
    ///
    /// # Errors
    /// Fails if the kernel rejects the new table. The next call then recreates it again.
    pub(super) fn apply(&mut self, wanted: &VipTable) -> Result<(), NftError> {
        if self.is_up_to_date(wanted) {
            return Ok(());
        }

        // With the new rules in place, a deleted entry cannot be recreated for the same task.
        let affected = self.install(wanted)?;
        let departed = self.delete_stale_entries(&affected);
        if departed != self.departed {
            self.departed = departed;
            self.install(wanted)?;
        }
        Ok(())
    }

    /// Writes the rules. Returns the VIPs that may now have stale conntrack entries.
    fn install(&mut self, wanted: &VipTable) -> Result<BTreeSet<Ipv4Addr>, NftError> {
        // The flag stays set if this fails.
        self.is_suspect = true;
        let is_intact = self.table.verify();

        // A table without VIPs is only needed for the connections that it has translated.
        if self.applied.is_none() && wanted.is_empty() && !self.table.exists()? {
            self.table.remove()?;
            self.is_suspect = false;
            return Ok(BTreeSet::new());
        }

        // Send only the differences if the table is as we left it. Otherwise, start afresh.
        let mut plan = Plan::default();
        let nothing = BTreeMap::new();
        let applied = self.applied.as_ref().unwrap_or(&nothing);
        let changes = |batch: &mut Batch| plan = Plan::new(batch, applied, wanted);
        let lost = wanted.values().flat_map(|backends| &backends.lost);
        let lost = BTreeSet::from_iter(lost.chain(&self.departed).copied());
        let is_updated = is_intact && lost == self.watched && self.table.update(changes);
        if !is_updated {
            debug!(
                is_intact,
                vips = wanted.len(),
                "creating the table of service VIPs"
            );
            let mut batch = self.table.batch();
            create_table(&mut batch);
            watch_lost(&mut batch, &lost);
            plan = Plan::new(&mut batch, &nothing, wanted);
            self.table.replace(&batch)?;
            self.applied = None;
            self.watched = lost;
        }
        self.is_suspect = false;
        Ok(self.record_applied(plan))
    }

    /// Records a plan that the kernel has accepted. Returns the VIPs that may now have stale
    /// conntrack entries.
    fn record_applied(&mut self, plan: Plan) -> BTreeSet<Ipv4Addr> {
        let applied = self.applied.get_or_insert_default();
        applied.retain(|vip, _| !plan.gone.contains(vip));

        let mut affected = plan.gone;
        for (vip, installed) in plan.changed {
            // A new VIP may have entries from before its rules existed.
            let before = applied.get(&vip);
            if before.is_none_or(|before| before.backends.loses_task(&installed.backends)) {
                affected.insert(vip);
            }
            applied.insert(vip, installed);
        }
        affected
    }

    /// Deletes the conntrack entries that lead from `vips` to tasks that are gone. Returns the
    /// [`departed`](Self::departed) tasks of all VIPs.
    fn delete_stale_entries(&self, vips: &BTreeSet<Ipv4Addr>) -> BTreeSet<Ipv4Addr> {
        let mut departed = BTreeSet::new();
        if vips.is_empty() && self.departed.is_empty() {
            return departed;
        }

        let deleted = conntrack::delete_if(|entry| {
            let is_stale = self.is_stale(entry, vips);
            if !is_stale {
                departed.extend(self.departed_task(entry));
            }
            is_stale
        });
        // If this fails, the entries expire after their idle timeout.
        if let Err(error) = deleted {
            debug!(%error, "failed to delete conntrack entries of removed tasks");
        }
        departed
    }

    /// Returns the task of an open connection to a VIP, if no host lists it.
    fn departed_task(&self, entry: &conntrack::Entry) -> Option<Ipv4Addr> {
        let (vip, task) = entry.ipv4_destinations()?;
        let backends = &self.applied.as_ref()?.get(&vip)?.backends;
        let is_listed = backends.contains(task) || backends.listed.contains(&task);
        (entry.is_open && !entry.can_move() && !is_listed).then_some(task)
    }

    /// Returns whether a conntrack entry is for one of `vips`, and should be deleted.
    fn is_stale(&self, entry: &conntrack::Entry, vips: &BTreeSet<Ipv4Addr>) -> bool {
        let destinations = entry.ipv4_destinations();
        let Some((vip, task)) = destinations.filter(|(vip, _)| vips.contains(vip)) else {
            return false;
        };

        if let Some(installed) = self.applied.as_ref().and_then(|applied| applied.get(&vip)) {
            let backends = &installed.backends;
            if backends.ready.contains(&task) {
                return false;
            }
            if backends.stopping.contains(&task) {
                return !entry.is_connection() && !backends.ready.is_empty();
            }
            if backends.abandoned.contains(&task) {
                return true;
            }
        }

        // An entry that leads to the VIP itself was created before the rules were installed.
        if task == vip {
            return true;
        }

        // The task may just be unreachable for a while, so established connections are kept.
        // Connectionless traffic would never recover, and an unanswered connection attempt moves to
        // another task when it is retransmitted.
        entry.can_move()
    }
}

impl Plan {
    /// Adds the commands that turn `applied` into `wanted` to `batch`.
    fn new(
        batch: &mut Batch,
        applied: &BTreeMap<Ipv4Addr, InstalledVip>,
        wanted: &VipTable,
    ) -> Self {
        let mut plan = Self::default();
        for (vip, backends) in wanted {
            let before = applied.get(vip);
            if before.is_some_and(|before| before.has_backends(backends)) {
                continue;
            }

            let old_slots = before.map_or(&[][..], |before| &before.slots);
            let slots = assign_slots(old_slots, backends);
            change(batch, *vip, before, &slots);

            let backends = Arc::clone(backends);
            plan.changed.insert(*vip, InstalledVip { backends, slots });
        }

        for vip in applied.keys().filter(|vip| !wanted.contains_key(vip)) {
            forget(batch, *vip);
            plan.gone.insert(*vip);
        }
        plan
    }
}

impl BackendSet {
    /// Returns whether `task` may keep its connections.
    fn contains(&self, task: Ipv4Addr) -> bool {
        self.ready.contains(&task) || self.stopping.contains(&task)
    }

    /// Returns whether a task may have to give up connections or flows in the change to `next`.
    fn loses_task(&self, next: &Self) -> bool {
        !self.ready.is_subset(&next.ready)
            || !self.stopping.is_empty()
            || !self.listed.is_subset(&next.listed)
            || !next.abandoned.is_subset(&self.abandoned)
    }
}

impl InstalledVip {
    fn has_backends(&self, backends: &Arc<BackendSet>) -> bool {
        Arc::ptr_eq(&self.backends, backends) || self.backends == *backends
    }
}

/// Assigns map slots to the ready tasks. A task keeps its slot unless that would leave a gap.
fn assign_slots(before: &[Ipv4Addr], backends: &BackendSet) -> Vec<Ipv4Addr> {
    // The rule picks a random number below the task count, so any higher slot must be vacated.
    let count = backends.ready.len();
    let staying: BTreeSet<_> = before
        .iter()
        .take(count)
        .filter(|task| backends.ready.contains(*task))
        .collect();

    let mut unplaced = backends.ready.iter().filter(|task| !staying.contains(task));
    let mut slots = Vec::with_capacity(count);
    for slot in 0..count {
        let task = match before.get(slot) {
            Some(task) if staying.contains(task) => task,
            _ => unplaced.next().expect("there are as many tasks as slots"),
        };
        slots.push(*task);
    }
    slots
}

fn create_table(batch: &mut Batch) {
    let destination = [Field::IPV4_DESTINATION];
    batch.add_table();
    batch.add_verdict_map(VIRTUAL, KeyType::Ipv4);
    batch.add_set(ADDRESSES, KeyType::Ipv4);

    // Removing the last NAT rule disables conntrack in the namespace, which would break all
    // translated connections. This unreachable rule keeps it enabled.
    batch.add_chain(TRACKING);
    batch.add_rule(TRACKING, &Rule::new().dnat(Ipv4Addr::LOCALHOST));

    for (chain, hook) in [(OUTPUT, Hook::Output), (PREROUTING, Hook::Prerouting)] {
        let priority = PRIORITY_DESTINATION_NAT + NAT_PRIORITY_STEP;
        batch.add_base_chain(chain, ChainKind::Nat, hook, priority);
    }

    // NAT chains only see packets without a conntrack entry, so a TCP packet without SYN belongs to
    // a connection whose entry was deleted. Redirect it to the local stack, which resets it.
    // Forwarded packets cannot be redirected to loopback, so for those the backend resets the
    // connection.
    let reset = Rule::new()
        .tcp_flags(SYN, 0)
        .in_set(&destination, ADDRESSES)
        .dnat(Ipv4Addr::LOCALHOST);
    batch.add_rule(OUTPUT, &reset);

    for chain in [OUTPUT, PREROUTING] {
        batch.add_rule(chain, &Rule::new().dispatch(&destination, VIRTUAL));
    }
}

/// Adds the rules for the `lost` tasks. They see every packet, so they exist only while needed.
fn watch_lost(batch: &mut Batch, lost: &BTreeSet<Ipv4Addr>) {
    if lost.is_empty() {
        return;
    }

    let through_vip = Rule::new().has_status(ConntrackStatus::DestinationNat);
    let (source, destination) = ([Field::IPV4_SOURCE], [Field::IPV4_DESTINATION]);
    let lost = Vec::from_iter(lost.iter().copied().map(Element::ipv4));
    LostBackends::add(batch, through_vip, &source, &destination, &lost).add_local(batch);
}

/// Adds the commands that balance `vip` across `slots`.
///
/// Each VIP has its own chain and map, so an update only touches the changed elements of one map.
fn change(batch: &mut Batch, vip: Ipv4Addr, before: Option<&InstalledVip>, slots: &[Ipv4Addr]) {
    let chain = chain_of(vip);
    let map = map_of(vip);
    if before.is_none() {
        batch.add_address_map(&map);
        batch.add_chain(&chain);
        batch.add_elements(VIRTUAL, &[dispatch_element(vip)]);
        batch.add_elements(ADDRESSES, &[Element::ipv4(vip)]);
    }

    let old_slots = before.map_or(&[][..], |before| &before.slots);
    batch.delete_elements(&map, &differing_slots(old_slots, slots));
    batch.add_elements(&map, &differing_slots(slots, old_slots));

    // The rules depend only on the number of tasks.
    if before.is_some() {
        if old_slots.len() == slots.len() {
            return;
        }
        batch.flush_chain(&chain);
    }

    if !slots.is_empty() {
        let random_slot = Field::random(slots.len() as u32);
        batch.add_rule(&chain, &Rule::new().dnat_from(&[random_slot], &map));
    }

    // Drop packets while there is no task. An untranslated connection would stay untranslated,
    // whereas a retransmission reaches a task as soon as one exists.
    batch.add_rule(&chain, &Rule::new().then(Verdict::Drop));
}

/// Returns the map elements for those of `slots` in which `other` does not have the same task.
fn differing_slots(slots: &[Ipv4Addr], other: &[Ipv4Addr]) -> Vec<Element> {
    let mut elements = Vec::new();
    for (slot, task) in slots.iter().enumerate() {
        if other.get(slot) != Some(task) {
            elements.push(Element::number(slot as u32, Data::Address((*task).into())));
        }
    }
    elements
}

fn forget(batch: &mut Batch, vip: Ipv4Addr) {
    batch.delete_elements(VIRTUAL, &[dispatch_element(vip)]);
    batch.delete_elements(ADDRESSES, &[Element::ipv4(vip)]);
    batch.delete_chain(&chain_of(vip));
    batch.delete_set(&map_of(vip));
}

/// Returns the element of the `virtual` map that leads to a VIP's chain.
fn dispatch_element(vip: Ipv4Addr) -> Element {
    Element::ipv4(vip).to(Data::Verdict(Verdict::Goto(chain_of(vip))))
}

fn chain_of(vip: Ipv4Addr) -> String {
    format!("vip-{vip}")
}

fn map_of(vip: Ipv4Addr) -> String {
    format!("tasks-{vip}")
}

#[cfg(test)]
mod tests {
    use std::io::{self, ErrorKind, Read, Write};
    use std::net::{TcpListener, TcpStream, UdpSocket};
    use std::process::Command;
    use std::time::{Duration, Instant};

    use proptest::prelude::*;
    use weave_linux::netns::NetNs;
    use weave_linux::testing::{in_namespace, reload_ruleset};

    use super::*;

    /// Timeout for events that are expected to happen.
    const TIMEOUT: Duration = Duration::from_secs(30);

    #[test]
    #[ignore = "needs root"]
    fn rules_follow_the_backends() {
        in_namespace(|| {
            let mut sandbox = Sandbox::default();
            sandbox.apply(&VipTable::new()).unwrap();
            assert_eq!(nft("list ruleset"), "");

            let wanted = vip_table(&[(2, &[3, 4]), (5, &[])]);
            sandbox.apply(&wanted).unwrap();
            assert_eq!(tasks(2), [3, 4]);
            assert_eq!(tasks(5), [0; 0]);
            let shown = nft("list ruleset");
            assert!(shown.contains("10.0.0.5 : goto vip-10.0.0.5"), "{shown}");
            assert!(sandbox.is_up_to_date(&wanted));
            reload_ruleset();

            sandbox.apply(&vip_table(&[(2, &[6])])).unwrap();
            assert_eq!(tasks(2), [6]);
            assert!(!nft("list ruleset").contains("10.0.0.5"));

            // Another program flushes the rules.
            nft("flush ruleset");
            sandbox.apply(&vip_table(&[(2, &[7])])).unwrap();
            assert_eq!(tasks(2), [7]);

            sandbox.mark_suspect();
            nft("flush map ip weave tasks-10.0.0.2");
            sandbox.apply(&vip_table(&[(2, &[7])])).unwrap();
            assert_eq!(tasks(2), [7]);

            // A restarted daemon does not know the existing rules.
            let mut again = Sandbox::inherited();
            again.apply(&vip_table(&[(2, &[8])])).unwrap();
            assert_eq!(tasks(2), [8]);
            Sandbox::inherited().apply(&VipTable::new()).unwrap();
            assert!(!nft("list ruleset").contains("10.0.0.2"));
        });
    }

    #[test]
    fn update_size_is_independent_of_the_service_count() {
        let many: Vec<u8> = (100..200).collect();
        let mut sizes = Vec::new();
        for services in [1, 90] {
            let mut wanted: VipTable = (2..=services)
                .map(|vip| (ip(&vip), backends(&[100, 101])))
                .collect();
            wanted.insert(ip(&1), backends(&many));
            let mut sandbox = Sandbox::default();
            sandbox.note(&wanted);
            wanted.insert(ip(&1), backends(&many[1..]));
            sizes.push(sandbox.update_size(&wanted));
        }
        println!("one of 100 tasks gone, among 1 and 90 services: {sizes:?} bytes");
        assert_eq!(sizes[0], sizes[1]);
        assert!(sizes[0] < 1024, "{sizes:?}");
    }

    #[test]
    #[ignore = "needs root"]
    fn connections_outlive_the_last_task_unless_swarm_gives_it_up() {
        in_namespace(|| {
            ip_commands(&[
                "link set lo up",
                "address add 10.0.0.2/32 dev lo",
                "address add 10.0.0.3/32 dev lo",
            ]);
            let mut sandbox = Sandbox::default();
            sandbox.apply(&vip_table(&[(2, &[3])])).unwrap();
            let server = TcpListener::bind("10.0.0.3:80").unwrap();
            let mut client = TcpStream::connect("10.0.0.2:80").unwrap();
            let (mut accepted, _) = server.accept().unwrap();
            client.set_read_timeout(Some(TIMEOUT)).unwrap();
            accepted.set_read_timeout(Some(TIMEOUT)).unwrap();
            for wanted in [vip_table(&[(2, &[])]), vip_table(&[])] {
                sandbox.apply(&wanted).unwrap();
                send_and_receive(&mut client, &mut accepted).unwrap();
                send_and_receive(&mut accepted, &mut client).unwrap();
            }
            // Test both with and without a replacement task.
            for ready in [&[4][..], &[]] {
                sandbox.apply(&vip_table(&[(2, &[3])])).unwrap();
                let mut client = TcpStream::connect("10.0.0.2:80").unwrap();
                let (mut accepted, _) = server.accept().unwrap();
                client.set_read_timeout(Some(TIMEOUT)).unwrap();
                accepted.set_read_timeout(Some(TIMEOUT)).unwrap();
                send_and_receive(&mut client, &mut accepted).unwrap();
                let abandoned = BackendSet {
                    ready: ready.iter().map(ip).collect(),
                    abandoned: [ip(&3)].into(),
                    ..BackendSet::default()
                };
                let wanted = VipTable::from([(ip(&2), Arc::new(abandoned))]);
                sandbox.apply(&wanted).unwrap();
                client.write_all(b"still").unwrap();
                let error = client.read(&mut [0]).unwrap_err();
                assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{error}");
            }
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn forwarded_traffic_is_balanced() {
        in_namespace(|| {
            // `ip` identifies the namespace by the ID of a thread inside it.
            let behind = nix::unistd::gettid();
            let container = NetNs::anonymous().unwrap();
            let server = container.run(|| {
                ip_commands(&[
                    "link set lo up",
                    "address add 10.0.0.3/32 dev lo",
                    &format!("link add in0 type veth peer name eth0 netns {behind}"),
                    "address add 10.9.0.1/24 dev in0",
                    "link set in0 up",
                ]);
                Sandbox::default().apply(&vip_table(&[(2, &[3])])).unwrap();
                TcpListener::bind("10.0.0.3:80").unwrap()
            });
            ip_commands(&[
                "address add 10.9.0.2/24 dev eth0",
                "link set eth0 up",
                "route add default via 10.9.0.1",
            ]);
            let address = "10.0.0.2:80".parse().unwrap();
            let mut client = TcpStream::connect_timeout(&address, TIMEOUT).unwrap();
            let (mut accepted, from) = server.unwrap().accept().unwrap();
            assert_eq!(from.ip(), Ipv4Addr::new(10, 9, 0, 2));
            send_and_receive(&mut client, &mut accepted).unwrap();
            send_and_receive(&mut accepted, &mut client).unwrap();
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn flows_without_connections_leave_a_task_that_is_gone() {
        in_namespace(|| {
            for last in [2, 3, 4] {
                let address = format!("10.0.0.{last}/32");
                let arguments = ["address", "add", &address, "dev", "lo"];
                Command::new("ip").args(arguments).status().unwrap();
            }
            let up = ["link", "set", "lo", "up"];
            Command::new("ip").args(up).status().unwrap();
            let server = |last: u8| {
                let server = UdpSocket::bind((ip(&last), 53)).unwrap();
                server.set_nonblocking(true).unwrap();
                server
            };
            let (three, four) = (server(3), server(4));
            let received = |server: &UdpSocket| server.recv(&mut [0; 8]).is_ok();
            let client = UdpSocket::bind("10.0.0.2:0").unwrap();
            let send = || drop(client.send_to(b"hello", "10.0.0.2:53"));

            let mut sandbox = Sandbox::default();
            sandbox.apply(&vip_table(&[(2, &[3])])).unwrap();
            send();
            assert!(received(&three));
            // A stopping task keeps its flows only until another is ready.
            let mut stopping = BackendSet::default();
            stopping.stopping.insert(ip(&3));
            sandbox
                .apply(&VipTable::from([(ip(&2), Arc::new(stopping.clone()))]))
                .unwrap();
            send();
            assert!(received(&three) && !received(&four));
            stopping.ready.insert(ip(&4));
            sandbox
                .apply(&VipTable::from([(ip(&2), Arc::new(stopping))]))
                .unwrap();
            send();
            assert!(!received(&three) && received(&four));
            // A flow that starts while there is no task reaches one that appears later.
            sandbox.apply(&vip_table(&[(2, &[])])).unwrap();
            send();
            assert!(!received(&three) && !received(&four));
            sandbox.apply(&vip_table(&[(2, &[3])])).unwrap();
            send();
            assert!(received(&three));
        });
    }

    /// Also prints the time taken to install and update the rules.
    #[test]
    #[ignore = "needs root"]
    fn hundreds_of_services_are_installed_in_one_batch() {
        in_namespace(|| {
            let ip = |n: u32| Ipv4Addr::from(0x0a00_0000 + n);
            let backends = |n: u32| {
                let ready = (0..10).map(|task| ip(n * 16 + 1 + task)).collect();
                Arc::new(BackendSet {
                    ready,
                    ..BackendSet::default()
                })
            };
            let mut wanted: VipTable = (1..=500).map(|n| (ip(n * 16), backends(n))).collect();
            let mut sandbox = Sandbox::default();
            let begin = Instant::now();
            sandbox.apply(&wanted).unwrap();
            let first = begin.elapsed();
            let mut less = (*wanted[&ip(16)]).clone();
            less.ready.pop_first();
            wanted.insert(ip(16), Arc::new(less));
            let size = sandbox.update_size(&wanted);
            let begin = Instant::now();
            sandbox.apply(&wanted).unwrap();
            let change = begin.elapsed();
            println!(
                "500 services of 10 tasks: {first:?}; one task less: {change:?}, {size} bytes"
            );
            assert!(change < Duration::from_secs(5));
        });
    }

    proptest! {
        #[test]
        fn slots_have_no_gaps_and_move_no_more_than_needed(
            before: Vec<Ipv4Addr>, after: Vec<Ipv4Addr>,
        ) {
            let before: BTreeSet<_> = before.into_iter().collect();
            let after: BTreeSet<_> = after.into_iter().collect();
            let of = |ready: &BTreeSet<Ipv4Addr>| BackendSet { ready: ready.clone(), ..BackendSet::default() };
            let old = assign_slots(&[], &of(&before));
            let new = assign_slots(&old, &of(&after));
            prop_assert_eq!(&new.iter().copied().collect::<BTreeSet<_>>(), &after);
            prop_assert_eq!(new.len(), after.len());
            let moved = new.iter().zip(&old).filter(|(new, old)| new != old).count();
            let gone = before.difference(&after).count();
            prop_assert!(moved <= gone);
        }
    }

    impl Sandbox {
        fn note(&mut self, vip_table: &VipTable) {
            let plan = Plan::new(&mut self.table.batch(), &BTreeMap::new(), vip_table);
            self.applied = Some(plan.changed);
        }

        fn update_size(&self, wanted: &VipTable) -> usize {
            let mut batch = self.table.batch();
            Plan::new(&mut batch, self.applied.as_ref().unwrap(), wanted);
            batch.size()
        }
    }

    fn ip_commands(commands: &[&str]) {
        for command in commands {
            let done = Command::new("ip").args(command.split(' ')).status();
            assert!(done.unwrap().success(), "{command}");
        }
    }

    /// Sends data over a connection and waits for it to arrive.
    fn send_and_receive(from: &mut TcpStream, to: &mut TcpStream) -> io::Result<()> {
        from.write_all(b"hello")?;
        to.read_exact(&mut [0; 5])
    }

    fn nft(command: &str) -> String {
        let output = Command::new("nft").args(command.split(' ')).output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    }

    /// Returns the last octet of each task address in the kernel's map for a VIP.
    fn tasks(vip: u8) -> Vec<u8> {
        let shown = nft(&format!("list map ip weave tasks-10.0.0.{vip}"));
        let found = shown.split(" : 10.0.0.").skip(1);
        let number = |text: &str| text.split([',', ' ']).next().unwrap().trim().parse();
        let mut found: Vec<_> = found.map(|text| number(text).unwrap()).collect();
        found.sort_unstable();
        found
    }

    fn ip(last: &u8) -> Ipv4Addr {
        Ipv4Addr::from([10, 0, 0, *last])
    }

    fn backends(ready: &[u8]) -> Arc<BackendSet> {
        let ready = ready.iter().map(ip).collect();
        Arc::new(BackendSet {
            ready,
            ..BackendSet::default()
        })
    }

    fn vip_table(of: &[(u8, &[u8])]) -> VipTable {
        let of = of.iter();
        of.map(|(vip, ready)| (ip(vip), backends(ready))).collect()
    }
}
