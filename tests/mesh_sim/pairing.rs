//! Simulations of hosts that have no password, and pair.

use rand::seq::SliceRandom;

use super::*;

impl Sim {
    /// Stands in for the end of a handshake whose keys differ. Returns the result at each side.
    pub(super) fn pair(&self, one: usize, two: usize) -> [Refusal; 2] {
        let nodes = [&self.nodes[one], &self.nodes[two]];
        let [Some(one), Some(two)] = nodes.map(|node| node.state.invitations()) else {
            return [Refusal::PasswordMismatch, Refusal::PasswordMismatch];
        };
        if !one.greets(nodes[1].id) || !two.greets(nodes[0].id) {
            return [Refusal::PasswordMismatch, Refusal::PasswordMismatch];
        }

        let from_one = one.answer(nodes[1].id, &two.greet(nodes[0].id, "two"));
        let from_two = two.answer(nodes[0].id, &one.greet(nodes[1].id, "one"));
        match (from_one, from_two) {
            (Ok(one), Ok(two)) => [two, one].map(|offer| Refusal::Paired(offer.clone())),
            (one, two) => [one.unwrap_err(), two.unwrap_err()],
        }
    }

    /// Adds a machine that has not been launched.
    fn add_machine(&mut self) -> usize {
        let index = self.add(&signed(), None);
        self.reset(index);
        index
    }

    /// Stops a node, and gives it a new identity and a new key.
    fn reset(&mut self, index: usize) {
        self.kill(index);
        let created = u32::try_from((self.now - self.start).as_secs()).unwrap();
        let key = PasswordKey::generate(self.rng.random(), created);

        let node = &mut self.nodes[index];
        node.seed = self.rng.random();
        node.id = PeerId::of_public_key(&public_key(&node.seed));
        node.passwords = Passwords {
            stored: Some(key.clone()),
            ..Passwords::default()
        };
        node.pairing = Some(Pairing::new(key, BTreeSet::new()));
        node.keys_seen.clear();
        node.stored.clear();
        node.cached.clear();
        node.lapsed.clear();
    }

    /// Stops a node, and restores a backup that has its identity and its peers, but no key yet.
    fn restore_keyless_backup(&mut self, index: usize, members: &[usize]) {
        let Node { seed, id, .. } = self.nodes[index];
        self.reset(index);

        let members = members.iter().map(|&member| self.nodes[member].id);
        let members = members
            .filter(|member| *member != self.nodes[index].id)
            .collect();
        let pairing = Pairing::new(self.key(index), members);
        let node = &mut self.nodes[index];
        (node.seed, node.id, node.pairing) = (seed, id, Some(pairing));
    }

    /// Starts or restarts a node with these targets.
    fn start_naming(&mut self, index: usize, targets: &[usize]) {
        self.restart(index, &signed(), false);
        self.publish(index, 1, Some(1));
        self.target(index, targets);
    }

    /// Launches further machines, which all have the list of each other, and waits for their mesh.
    fn paired<const COUNT: usize>(&mut self) -> [usize; COUNT] {
        let hosts = [(); COUNT].map(|()| self.add_machine());
        for host in hosts {
            self.start_naming(host, &hosts);
        }
        self.expect_mesh_of(&hosts, 10);
        hosts
    }

    /// Starts or restarts a node whose only target is a name with the addresses of these nodes.
    fn start_with_name(&mut self, index: usize, behind: &[usize]) {
        self.start_naming(index, &[]);
        let target = TargetStatus {
            target: "nodes.example.test".to_owned(),
            source: "settings".to_owned(),
            addresses: behind.iter().copied().map(address).collect(),
            error: None,
        };
        self.nodes[index]
            .state
            .handle_targets(vec![target], self.now);
        self.drain(index);
    }

    /// Runs `weave connect` on a node that has no other target.
    fn connect(&mut self, index: usize, other: usize) {
        self.target(index, &[other]);
        let target = address(other).to_string();
        self.nodes[index].state.trust_again(&target, self.now);
        self.drain(index);
    }

    fn waiting_at(&self, index: usize) -> Vec<PeerId> {
        let waiting = self.nodes[index].state.status(self.now).waiting;
        waiting.iter().map(|host| host.id).collect()
    }

    /// Checks that `stranger` has never had a key of the `hosts`, and is not connected to them.
    fn assert_outside(&self, stranger: usize, hosts: &[usize]) {
        for &host in hosts {
            let key = self.key(host);
            let has_key =
                self.key(stranger) == key || self.nodes[stranger].keys_seen.contains(&key);
            let is_inside = has_key
                || self.nodes[host]
                    .reachable
                    .contains(&self.nodes[stranger].id);
            assert!(!is_inside, "seed {}: {host} admitted {stranger}", self.seed);
        }
    }
}

fn empty(seed: u64) -> Sim {
    Sim::new(seed, 0, &signed())
}

/// Launches hosts in a random order amid partitions, restarts and calls from strangers.
fn launch_in_any_order(seed: u64, count: usize, is_chain: bool) {
    let mut sim = empty(seed);
    let hosts: Vec<_> = (0..count).map(|_| sim.add_machine()).collect();
    let strangers = [sim.add_machine(), sim.add_machine()];
    let list_of = |host: usize| {
        let is_named = |other: &usize| !is_chain || other.abs_diff(host) == 1;
        Vec::from_iter(hosts.iter().copied().filter(is_named))
    };

    let mut order = hosts.clone();
    order.shuffle(&mut sim.rng);
    for (launched, &host) in order.iter().enumerate() {
        sim.start_naming(host, &list_of(host));
        match sim.rng.random_range(0..8) {
            0 => {
                let sides: u64 = sim.rng.random();
                sim.partition(|index| u32::from((sides >> index) & 1 == 1));
            }
            1 => sim.partition(|_| 0),
            2 => {
                let earlier = *pick(&mut sim.rng, &order[..=launched]);
                sim.start_naming(earlier, &list_of(earlier));
            }
            3 | 4 => {
                let stranger = *pick(&mut sim.rng, &strangers);
                sim.reset(stranger);
                sim.start_naming(stranger, &hosts);
            }
            _ => {}
        }

        let pause = *pick(&mut sim.rng, &[0, 0, 0, 30, 200, 2000]);
        sim.run(ms(pause));
        for stranger in strangers {
            sim.assert_outside(stranger, &hosts);
        }
    }

    sim.partition(|_| 0);
    sim.expect_mesh_of(&hosts, 120);
    sim.run(ms(6000));

    // The same machine is a stranger once it has been reset, even after the others have restarted.
    let (&reset, others) = order.split_first().unwrap();
    sim.reset(reset);
    for &host in others.iter().take(3) {
        sim.start_naming(host, &list_of(host));
    }
    sim.start_naming(reset, &hosts);
    sim.run(ms(35_000));
    for stranger in [reset, strangers[0], strangers[1]] {
        sim.assert_outside(stranger, others);
    }
}

#[test]
fn hosts_that_name_each_other_end_with_one_key_and_no_stranger() {
    for seed in 0..scaled(60).max(6) {
        launch_in_any_order(seed, 2 + seed as usize % 7, seed % 3 == 2);
    }
}

#[test]
fn many_hosts_pair_with_one_list() {
    launch_in_any_order(1, scaled(50).clamp(16, 50) as usize, false);
}

#[test]
fn the_second_launch_pairs_without_waiting_for_a_backoff() {
    let mut sim = empty(1);
    sim.latency = (1, 2);
    let [one, two] = [(); 2].map(|()| sim.add_machine());
    sim.start_naming(one, &[two]);
    sim.run(ms(60_000));

    sim.start_naming(two, &[one]);
    sim.expect_mesh_of(&[one, two], 1);
}

#[test]
fn any_member_lists_and_admits_a_waiting_host() {
    for by_id in [false, true] {
        let mut sim = empty(2);
        let late = sim.add_machine();
        sim.start_naming(late, &[1]);
        sim.run(ms(5000));
        let [one, two] = sim.paired();
        let key = sim.key(one);

        sim.run(ms(60_000));
        sim.assert_outside(late, &[one, two]);
        for member in [one, two] {
            assert_eq!(sim.waiting_at(member), [sim.nodes[late].id]);
            assert_eq!(sim.nodes[member].state.status(sim.now).warnings, []);
        }

        if by_id {
            let target = TargetStatus {
                target: sim.nodes[late].id.to_string(),
                source: TargetStatus::COMMAND.to_owned(),
                addresses: Vec::new(),
                error: None,
            };
            sim.nodes[two].state.handle_targets(vec![target], sim.now);
            sim.drain(two);
        } else {
            sim.connect(two, late);
        }
        sim.expect_mesh_of(&[one, two, late], 5);
        assert_eq!(sim.key(late), key, "the newcomer's older key has won");
        assert_eq!(sim.waiting_at(one), []);
    }
}

#[test]
fn a_list_in_the_settings_admits_no_host_that_was_reset() {
    let mut sim = empty(4);
    let [one, two, three, late] = [(); 4].map(|()| sim.add_machine());
    sim.start_naming(one, &[two, three, late]);
    sim.start_naming(two, &[one]);
    sim.start_naming(three, &[one]);
    sim.expect_mesh_of(&[one, two, three], 10);
    sim.run(ms(6000));

    // A member lists it only now, and a new host has never met its predecessor.
    sim.reset(three);
    sim.start_naming(three, &[one, two]);
    sim.start_naming(two, &[one, three]);
    sim.start_naming(late, &[one, three]);
    sim.run(ms(60_000));
    sim.assert_outside(three, &[one, two, late]);

    sim.connect(two, three);
    sim.expect_mesh_of(&[one, two, three, late], 40);
}

#[test]
fn a_name_pairs_the_hosts_at_its_first_addresses_and_no_others() {
    for seed in 0..scaled(100).max(6) {
        let mut sim = empty(seed);
        let mut hosts = Vec::from_iter((0..3 + seed % 4).map(|_| sim.add_machine()));
        let stranger = sim.add_machine();
        hosts.shuffle(&mut sim.rng);
        for (launched, &host) in hosts.iter().enumerate() {
            sim.start_with_name(host, &hosts);
            let pause = *pick(&mut sim.rng, &[0, 200, 20_000]);
            sim.run(ms(pause));
            let restarted = *pick(&mut sim.rng, &hosts[..=launched]);
            sim.start_with_name(restarted, &hosts);
        }
        sim.expect_mesh_of(&hosts, 120);
        sim.run(ms(35_000));

        // The name gains an address, and the machine at an earlier one is replaced.
        let later = [&hosts[..], &[stranger]].concat();
        let (&reset, others) = hosts.split_first().unwrap();
        sim.reset(reset);
        for &host in &later {
            sim.start_with_name(host, &later);
        }
        sim.run(ms(60_000));
        for outsider in [stranger, reset] {
            sim.assert_outside(outsider, others);
        }
    }
}

#[test]
fn a_host_that_was_given_the_key_hands_it_only_to_hosts_that_it_is_told_to_admit() {
    for seed in 0..scaled(100).max(6) {
        let mut sim = empty(seed);
        let all @ [member, rebuilt, removed] = sim.paired();
        sim.run(ms(6000));
        sim.remove(member, &[removed]);
        sim.run(ms(6000));

        sim.reset(removed);
        sim.reset(rebuilt);
        sim.nodes[rebuilt].passwords = Passwords::new(sim.key(member));
        let mut order = [removed, rebuilt];
        order.shuffle(&mut sim.rng);
        for host in order {
            sim.start_naming(host, &all);
        }
        sim.expect_mesh_of(&[member, rebuilt], 30);
        sim.run(ms(60_000));
        sim.assert_outside(removed, &[member, rebuilt]);

        sim.connect(rebuilt, removed);
        sim.expect_mesh_of(&all, 40);
    }
}

#[test]
fn two_meshes_merge_only_if_both_sides_ask() {
    let mut sim = empty(3);
    let [a, b] = sim.paired();
    sim.run(ms(2000));
    let [c, d, e] = sim.paired();

    sim.connect(a, c);
    sim.run(ms(60_000));
    assert!(sim.is_mesh_of(&[a, b]) && sim.is_mesh_of(&[c, d, e]));

    sim.kill(e);
    sim.connect(d, a);
    sim.run(ms(20_000));
    sim.start_naming(e, &[]);
    sim.expect_mesh_of(&[a, b, c, d, e], 40);
}

#[test]
fn a_host_that_moves_to_another_mesh_does_not_merge_the_two() {
    let mut sim = empty(4);
    let [a, b] = sim.paired();
    let [c, d] = sim.paired();

    sim.nodes[b].passwords = Passwords::new(sim.key(c));
    sim.start_naming(b, &[a, c]);
    sim.run(ms(60_000));
    sim.assert_outside(a, &[c, d]);
    assert!(sim.is_mesh_of(&[b, c, d]));
}

#[test]
fn a_removed_host_cannot_pair_again_even_through_a_member_that_missed_it() {
    let mut sim = empty(5);
    let [a, offline, thief] = sim.paired();
    sim.run(ms(6000));
    sim.kill(offline);
    sim.remove(a, &[thief]);

    // The thief adds an identity, and moves both to an older key, which the offline host takes.
    let accomplice = sim.add_machine();
    let key = PasswordKey::generate([0; 32], 0);
    let members = [a, offline, thief, accomplice].map(|host| sim.nodes[host].id);
    for host in [thief, accomplice] {
        sim.nodes[host].passwords.stored = Some(key.clone());
        sim.nodes[host].pairing = Some(Pairing::new(key.clone(), members.into()));
    }
    sim.partition(|index| u32::from(index == a));
    for host in [thief, accomplice, offline] {
        sim.start_naming(host, &[a, offline, thief]);
    }
    sim.run(ms(20_000));
    assert_eq!(sim.key(offline), key);

    sim.partition(|_| 0);
    sim.expect_mesh_of(&[a, offline], 60);
    sim.run(ms(60_000));
    for host in [thief, accomplice] {
        sim.assert_outside(host, &[a, offline]);
    }

    // The mesh still admits a host on request.
    sim.reset(thief);
    sim.start_naming(thief, &[a]);
    sim.connect(offline, thief);
    sim.expect_mesh_of(&[a, offline, thief], 10);
}

#[test]
fn a_chosen_password_is_never_handed_out() {
    let mut sim = empty(6);
    let guest = sim.add_machine();
    let one = sim.launch(PasswordKey([1; 32]), &[guest]);
    let two = sim.launch(PasswordKey([1; 32]), &[one]);
    let generated = PasswordKey::generate([2; 32], 0);
    let pairing = Pairing::new(generated, BTreeSet::new());
    sim.nodes[one].state.handle_pairing(pairing);

    sim.start_naming(guest, &[one]);
    sim.run(ms(30_000));
    sim.assert_outside(guest, &[one, two]);
}

/// Whatever has happened to the key since, such a backup readmits a member and nobody else.
#[test]
fn a_backup_from_before_pairing_restores_exactly_the_members() {
    for seed in 0..scaled(200).max(8) {
        let mut sim = empty(seed);
        let hosts @ [one, two, restored, removed] = sim.paired();
        sim.run(ms(6000));

        let mut changes = ["remove", "password", "password"];
        changes.shuffle(&mut sim.rng);
        let count = sim.rng.random_range(1..=changes.len());
        for change in &changes[..count] {
            let author = *pick(&mut sim.rng, &[one, two]);
            if *change == "remove" {
                sim.remove(author, &[removed]);
            } else {
                let keep = hosts.map(|host| sim.nodes[host].id).into();
                let (key, state) = (PasswordKey(sim.rng.random()), &mut sim.nodes[author].state);
                state.rotate(key, &keep, &[].into(), sim.now).unwrap();
                sim.drain(author);
            }
            sim.run(ms(6000));
        }

        let key = sim.key(one);
        let stranger = sim.add_machine();
        let mut outside = vec![stranger];
        sim.restore_keyless_backup(restored, &hosts);
        sim.start_naming(restored, &[one, two]);
        sim.start_naming(stranger, &hosts);
        let mut members = hosts.to_vec();
        if changes[..count].contains(&"remove") {
            outside.extend(members.pop());
            sim.restore_keyless_backup(removed, &hosts);
            sim.start_naming(removed, &hosts);
        }

        sim.expect_mesh_of(&members, 60);
        sim.run(ms(30_000));
        assert_eq!([sim.key(one), sim.key(restored)], [key.clone(), key]);
        for host in outside {
            sim.assert_outside(host, &members);
        }
    }
}
