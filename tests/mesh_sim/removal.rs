//! Simulations of `weave remove`, and of other ways in which a peer loses its membership.

use super::*;

/// The password from the settings.
const ORIGIN: PasswordKey = PasswordKey([1; 32]);

impl Sim {
    /// Starts a node whose settings have this password, and which targets `targets`.
    pub(super) fn launch(&mut self, key: PasswordKey, targets: &[usize]) -> usize {
        let index = self.add(&signed(), None);
        self.set_passwords(index, Passwords::new(key));
        self.publish(index, 1, Some(1));
        self.target(index, targets);
        index
    }

    fn set_passwords(&mut self, index: usize, passwords: Passwords) {
        let node = &mut self.nodes[index];
        node.passwords = passwords.clone();
        node.state.handle_passwords(passwords, self.now);
    }

    /// Runs `weave remove` on a node, and keeps all other members that it lists.
    pub(super) fn remove(&mut self, index: usize, victims: &[usize]) {
        let keep = self.listed_by(index);
        self.rotate(index, &keep, victims);
    }

    fn listed_by(&self, index: usize) -> BTreeSet<PeerId> {
        let mut candidates = self.nodes[index].state.candidates();
        candidates.retain(|candidate| candidate.is_member);
        candidates
            .iter()
            .map(|candidate| candidate.peer.id)
            .collect()
    }

    fn rotate(&mut self, index: usize, keep: &BTreeSet<PeerId>, victims: &[usize]) {
        let remove = victims
            .iter()
            .map(|victim| self.nodes[*victim].id)
            .collect();
        let key = self.key(index).successor(self.rng.random());
        let state = &mut self.nodes[index].state;
        state.rotate(key, keep, &remove, self.now).unwrap();
        self.drain(index);
    }

    /// Restarts a node without its cache, as after a reboot.
    pub(super) fn reboot(&mut self, index: usize) {
        self.nodes[index].cached.clear();
        self.restart(index, &signed(), false);
    }

    pub(super) fn key(&self, index: usize) -> PasswordKey {
        self.nodes[index].passwords.current().unwrap().clone()
    }

    /// Returns whether `observer` has a session with `other`, reaches it, or shows its records to
    /// the subscribers, any of which would let its traffic pass.
    pub(super) fn lets_in(&self, observer: usize, other: usize) -> bool {
        let node = &self.nodes[observer];
        let id = self.nodes[other].id;
        let connections = node.state.status(self.now).connections;
        let has_session = connections.iter().any(|connection| {
            connection.state == ConnectionState::Established && connection.peer == Some(id)
        });
        has_session || node.reachable.contains(&id) || node.view.keys().any(|(o, _)| *o == id)
    }

    /// Returns whether the `members` have the same key, let each other in, and nobody else.
    pub(super) fn is_mesh_of(&self, members: &[usize]) -> bool {
        members.iter().all(|&member| {
            let node = &self.nodes[member];
            let is_right = |other: usize| {
                let id = self.nodes[other].id;
                if members.contains(&other) {
                    node.reachable.contains(&id) && node.view.keys().any(|(o, _)| *o == id)
                } else {
                    !self.lets_in(member, other)
                }
            };
            let mut others = (0..self.nodes.len()).filter(|other| *other != member);
            self.key(member) == self.key(members[0]) && others.all(is_right)
        })
    }

    pub(super) fn expect_mesh_of(&mut self, members: &[usize], seconds: u64) {
        let limit = Duration::from_secs(seconds);
        let what = format!("forming a mesh of {members:?}");
        self.run_until(&what, limit, |sim| sim.is_mesh_of(members));
    }

    /// Returns the nodes that `index` lists as not having learned of the latest rotation.
    fn pending(&self, index: usize) -> Vec<usize> {
        let rotation = self.nodes[index].state.status(self.now).rotation.unwrap();
        let nodes = 0..self.nodes.len();
        nodes
            .filter(|node| rotation.pending.contains(&self.nodes[*node].id))
            .collect()
    }

    /// Checks that no node lets in a host whose removal it has accepted, or shares a key with it.
    fn assert_removals_hold(&self) {
        for (index, node) in self.nodes.iter().enumerate() {
            let Some(keyring) = &node.passwords.keyring else {
                continue;
            };
            for (other, removed) in self.nodes.iter().enumerate() {
                if node.alive && node.removed.contains(&removed.id) {
                    let seed = self.seed;
                    assert!(
                        !self.lets_in(index, other),
                        "seed {seed}: {index} lets {other} in"
                    );
                    let has_key = removed.keys_seen.contains(keyring.key());
                    assert!(!has_key, "seed {seed}: {other} knows the key of {index}");
                }
            }
        }
    }
}

/// Returns a mesh with a password, in which every node targets the first three.
fn mesh(seed: u64, count: usize) -> Sim {
    let mut sim = Sim::new(seed, 0, &signed());
    for _ in 0..count {
        sim.launch(ORIGIN, &[0, 1, 2]);
    }
    sim.expect_mesh_of(&Vec::from_iter(0..count), 30);
    // Let the nodes store their peers.
    sim.run(ms(10_000));
    sim
}

#[test]
fn a_removal_spreads_without_disturbing_the_members() {
    for count in [4, 30] {
        let mut sim = mesh(1, count);
        let members = Vec::from_iter(1..count);
        sim.nodes.iter_mut().for_each(|node| node.flaps = 0);

        sim.remove(3, &[0]);
        sim.expect_mesh_of(&members, 2);
        sim.run(ms(3000));
        for member in members {
            assert_eq!(sim.nodes[member].flaps, 1);
            assert!(sim.pending(member).is_empty());
        }
    }
}

#[test]
fn the_address_of_a_removed_host_is_dialled_only_as_a_target() {
    let mut sim = mesh(1, 5);
    for victim in [0, 4] {
        sim.kill(victim);
    }
    sim.remove(1, &[0, 4]);
    sim.run(ms(5000));
    sim.reboot(2);
    sim.target(2, &[0, 1]);

    sim.nodes.iter_mut().for_each(|node| node.dialled = 0);
    sim.run(ms(600_000));
    assert!(sim.nodes[0].dialled > 0);
    assert_eq!(sim.nodes[4].dialled, 0);
}

#[test]
fn a_removed_host_admits_no_newcomer_until_it_has_a_mesh_of_its_own() {
    let mut sim = mesh(1, 4);
    sim.remove(0, &[2, 3]);
    sim.run(ms(20_000));

    // What the removed hosts have learned outlasts a reboot, even if no member answers any more.
    sim.kill(0);
    sim.kill(1);
    sim.reboot(3);
    let rebuilt = sim.launch(ORIGIN, &[2, 3]);
    sim.run(ms(60_000));
    assert!(!sim.lets_in(rebuilt, 2) && !sim.lets_in(rebuilt, 3));
    assert!(sim.lets_in(2, 3));

    // It was a thief who removed them, and another host has obeyed it.
    sim.kill(rebuilt);
    let keep = [1, 2, 3].map(|node| sim.nodes[node].id).into();
    sim.rotate(2, &keep, &[0]);
    sim.run(ms(5000));
    let newcomer = sim.launch(sim.key(2), &[3]);
    sim.run_until("the newcomer has joined", ms(60_000), |sim| {
        sim.lets_in(newcomer, 2) && sim.lets_in(3, newcomer)
    });
}

#[test]
fn a_removed_host_learns_of_its_removal_after_it_has_met_another() {
    let mut sim = mesh(1, 4);
    sim.kill(3);
    sim.remove(0, &[2, 3]);
    sim.run(ms(20_000));

    sim.kill(0);
    sim.kill(1);
    sim.reboot(3);
    sim.run(ms(20_000));
    assert!(sim.lets_in(3, 2));

    sim.reboot(0);
    sim.run_until("the host admits no newcomer", ms(600_000), |sim| {
        sim.nodes[3].state.closed_membership().is_some()
    });
}

#[test]
fn a_removed_host_stays_closed_until_it_moves_to_another_mesh() {
    const OTHER: PasswordKey = PasswordKey([9; 32]);
    let setup = Setup {
        forget_after: Duration::from_secs(60),
        ..signed()
    };
    let mut sim = mesh(1, 3);
    sim.restart(2, &setup, false);
    sim.run(ms(10_000));
    sim.remove(0, &[2]);
    sim.run(ms(600_000));
    assert!(sim.nodes[2].state.closed_membership().is_some());

    sim.set_passwords(2, Passwords::new(OTHER));
    let state = &mut sim.nodes[2].state;
    state.handle_credentials_changed(Some(Lapse::PasswordRetired), sim.now);
    sim.drain(2);

    // It forgets the old mesh, but keeps dialling it, and is refused each time.
    sim.run(ms(1_800_000));

    let other = sim.launch(OTHER, &[2]);
    sim.expect_mesh_of(&[2, other], 60);
}

#[test]
fn an_offline_member_rejoins_through_a_host_that_it_has_never_met() {
    let mut sim = mesh(1, 5);
    sim.kill(3);
    sim.remove(0, &[4]);
    sim.run(ms(2000));
    assert_eq!(sim.pending(1), [3]);

    let newcomer = sim.launch(sim.key(0), &[0]);
    sim.run(ms(5000));
    sim.remove(newcomer, &[0, 1, 2]);
    sim.run(ms(2000));

    // The member returns to the hosts that were removed meanwhile, and then meets the newcomer.
    sim.reboot(3);
    sim.expect_mesh_of(&[3, newcomer], 60);
    sim.run(ms(2000));
    assert!(sim.pending(newcomer).is_empty());
}

#[test]
fn a_member_restored_from_a_backup_does_not_readmit_the_removed_host() {
    let mut sim = mesh(1, 4);
    let stored = sim.nodes[2].stored.clone();
    sim.remove(0, &[3]);
    sim.run(ms(5000));

    sim.partition(|node| u32::from(node >= 2));
    sim.nodes[2].passwords = Passwords::new(ORIGIN);
    sim.nodes[2].stored = stored;
    sim.reboot(2);
    sim.run(ms(20_000));
    assert!(sim.lets_in(2, 3));
    let extra = sim.launch(ORIGIN, &[2]);
    sim.partition(|node| u32::from(node >= 2));
    sim.run(ms(5000));
    assert!(sim.lets_in(2, extra));

    sim.partition(|_| 0);
    for _ in 0..3000 {
        sim.run(ms(20));
        assert!(!sim.lets_in(0, 3) && !sim.lets_in(0, extra) && !sim.lets_in(1, extra));
    }
    assert!(sim.is_mesh_of(&[0, 1, 2]));
}

#[test]
fn an_identity_that_joins_after_the_listing_is_not_a_member() {
    let mut sim = mesh(1, 4);
    let listed = sim.listed_by(0);
    let extra = sim.launch(ORIGIN, &[1, 3]);
    sim.expect_mesh_of(&[0, 1, 2, 3, extra], 10);

    sim.rotate(0, &listed, &[3]);
    sim.expect_mesh_of(&[0, 1, 2], 2);
    sim.launch(ORIGIN, &[0, 1, 2]);
    sim.run(ms(120_000));
    assert!(sim.is_mesh_of(&[0, 1, 2]));
    assert!(!sim.listed_by(0).contains(&sim.nodes[extra].id));
}

#[test]
fn hosts_that_join_later_are_admitted_everywhere() {
    let mut sim = mesh(1, 20);
    sim.remove(0, &[]);
    sim.run(ms(2000));

    let first = sim.launch(sim.key(0), &[]);
    let second = sim.launch(sim.key(0), &[first]);
    sim.run(ms(2000));
    sim.target(first, &[5]);
    sim.expect_mesh_of(&Vec::from_iter(0..=second), 10);

    sim.restart(7, &signed(), false);
    sim.reboot(second);
    sim.expect_mesh_of(&Vec::from_iter(0..=second), 10);
}

#[test]
fn concurrent_removals_of_different_hosts_both_take_effect() {
    for seed in 0..scaled(10) {
        let mut sim = mesh(seed, 6);
        if seed % 2 == 0 {
            sim.partition(|node| node as u32 % 2);
        }
        sim.remove(0, &[5]);
        sim.remove(1, &[4]);
        sim.run(ms(10_000));

        sim.partition(|_| 0);
        sim.expect_mesh_of(&[0, 1, 2, 3], 60);
        sim.assert_removals_hold();
    }
}

#[test]
fn hosts_that_remove_each_other_split_the_mesh() {
    let mut sim = mesh(1, 4);
    sim.partition(|node| node as u32 % 2);
    sim.remove(0, &[1]);
    sim.remove(1, &[0]);
    sim.run(ms(10_000));

    sim.partition(|_| 0);
    sim.expect_mesh_of(&[0, 2], 60);
    sim.expect_mesh_of(&[1, 3], 60);
    let flaps = sim.nodes[2].flaps;
    sim.run(ms(300_000));
    assert_eq!(sim.nodes[2].flaps, flaps);

    let warnings = sim.nodes[2].state.status(sim.now).warnings;
    assert!(
        warnings
            .iter()
            .any(|warning| warning.message.contains("has split"))
    );

    // The remedy in that warning.
    sim.nodes[3].passwords = Passwords::new(sim.key(0));
    sim.reboot(3);
    sim.expect_mesh_of(&[0, 2, 3], 60);
}

#[test]
fn a_removed_host_cannot_harm_the_mesh_through_an_offline_member() {
    let mut sim = mesh(1, 5);
    sim.partition(|node| u32::from(node >= 3));
    sim.remove(0, &[4]);
    sim.remove(4, &[1, 2]);
    sim.run(ms(10_000));

    sim.partition(|_| 0);
    sim.run(ms(120_000));
    assert!(sim.is_mesh_of(&[0, 1, 2]));
}

#[test]
fn a_host_cannot_outrun_its_removal_by_changing_the_password() {
    for seed in 0..scaled(5) {
        let mut sim = mesh(seed, 5);
        for round in 0..20 {
            sim.remove(4, &[]);
            if round == 10 {
                sim.remove(0, &[4]);
            }
            sim.run(ms(3));
        }
        sim.expect_mesh_of(&[0, 1, 2, 3], 10);
    }
}

#[test]
fn a_peer_that_published_nothing_loses_its_tunnel_with_its_session() {
    let mut sim = mesh(1, 3);
    let silent = sim.launch(ORIGIN, &[]);
    sim.nodes[silent].hides = true;
    sim.target(silent, &[0]);
    sim.run(ms(2000));

    let id = sim.nodes[silent].id;
    assert!(sim.nodes[0].reachable.contains(&id));
    sim.kill(silent);
    sim.run(ms(2000));
    assert!(sim.nodes[0].excluded.contains(&id));
}

/// Runs commands on any nodes, including removed ones, between partitions, crashes and reboots.
#[test]
fn removals_hold_under_random_faults() {
    const NODES: usize = 7;
    for seed in 0..scaled(25) {
        let mut sim = mesh(seed, NODES);
        let mut victims = BTreeSet::new();

        for _ in 0..14 {
            let node = sim.rng.random_range(0..NODES);
            let other = (node + sim.rng.random_range(1..NODES)) % NODES;
            let sides: u32 = sim.rng.random();
            match sim.rng.random_range(0..9) {
                0 | 1 if sim.nodes[node].alive && victims.len() < 3 => {
                    sim.remove(node, &[other]);
                    victims.insert(other);
                }
                2 if sim.nodes[node].alive => sim.remove(node, &[]),
                3 | 4 => sim.partition(|node| sides >> node & 1),
                5 => sim.partition(|_| 0),
                6 if sim.nodes[node].alive => sim.kill(node),
                7 => sim.reboot(node),
                _ => sim.restart(node, &signed(), false),
            }

            for _ in 0..sim.rng.random_range(0..12) {
                sim.assert_removals_hold();
                let pause = *pick(&mut sim.rng, &[5, 50, 2000]);
                sim.run(ms(pause));
            }
        }

        sim.partition(|_| 0);
        for node in 0..NODES {
            if !sim.nodes[node].alive {
                sim.reboot(node);
            }
        }
        sim.run(ms(120_000));
        sim.assert_removals_hold();

        // The mesh may split only if a removed host has made a rotation, by command or by merging.
        if victims.iter().all(|victim| !sim.nodes[*victim].has_rotated) {
            let members = Vec::from_iter((0..NODES).filter(|node| !victims.contains(node)));
            sim.expect_mesh_of(&members, 300);
        }
    }
}

/// The settings are changed host by host, with `docker plugin set`.
#[test]
fn a_host_lapses_when_the_last_member_drops_its_password() {
    const NEW: PasswordKey = PasswordKey([2; 32]);
    for count in [3, 24] {
        let mut sim = mesh(1, count);
        let thief = count - 1;
        let members = Vec::from_iter(0..thief);

        // The thief gives no evidence, because it has stopped answering.
        sim.partition(|node| u32::from(node == thief));
        for &member in &members {
            sim.nodes[member].passwords = Passwords::new(NEW);
            sim.restart(member, &signed(), false);
            let state = &mut sim.nodes[member].state;
            state.handle_credentials_changed(Some(Lapse::PasswordRetired), sim.now);
            sim.drain(member);
        }
        sim.expect_mesh_of(&members, 60);

        sim.restart(0, &signed(), false);
        sim.run(ms(500));
        assert!(!sim.lets_in(0, thief));

        sim.remove(0, &[]);
        sim.partition(|_| 0);
        sim.run(ms(120_000));
        assert!(sim.is_mesh_of(&members));
    }
}

#[test]
fn a_refused_host_lapses_everywhere_until_it_returns() {
    let mut sim = mesh(1, 24);
    let all = Vec::from_iter(0..24);

    // Without evidence, an unreachable host keeps its records.
    sim.kill(23);
    sim.run(ms(60_000));
    assert!((0..23).all(|member| sim.lets_in(member, 23)));

    sim.nodes[23].passwords = Passwords::new(PasswordKey([9; 32]));
    sim.reboot(23);
    sim.expect_mesh_of(&all[..23], 10);

    sim.nodes[23].passwords = Passwords::new(ORIGIN);
    sim.reboot(23);
    sim.expect_mesh_of(&all, 10);

    sim.run(ms(60_000));
    sim.kill(23);
    sim.run(ms(60_000));
    assert!((0..23).all(|member| sim.lets_in(member, 23)));
}
