//! The choice of addresses, among hosts that have a public interface and an unreliable, trusted VPN.

use weave_mesh::addresses::{Host, Interface, Route};

use super::*;

/// Interval at which the shell reads the host's addresses.
const HOST_CHECK: Duration = Duration::from_secs(5);

/// A VPN between all nodes.
#[derive(Default)]
pub(super) struct Vpn {
    /// Whether it is running on each node.
    is_up: Vec<bool>,
    /// Whether firewalls block the mesh's port on the public interfaces.
    is_only_way: bool,
    pub(super) pipes: BTreeSet<usize>,
    /// The address that each node has last reported for each peer.
    pub(super) reported: BTreeMap<(usize, PeerId), Option<IpAddr>>,
}

impl Vpn {
    /// Returns the node that a connection from `index` to `to` reaches.
    pub(super) fn target(&self, index: usize, to: SocketAddr) -> Option<usize> {
        (0..self.is_up.len()).find(|&other| {
            (to == address(other) && !self.is_only_way)
                || (to == vpn_address(other) && self.is_up[index] && self.is_up[other])
        })
    }

    /// Does what the shell does before it polls for actions.
    pub(super) fn choose(&self, index: usize, state: &mut MeshState, now: Instant) {
        let lookup = |to: IpAddr| {
            let is_inside = matches!(to, IpAddr::V4(to) if to.octets()[0] == 100);
            let (interface, source) = if is_inside && self.is_up[index] {
                ("wg0", vpn_address(index))
            } else {
                ("eth0", address(index))
            };
            Some(Route {
                source: source.ip(),
                interfaces: [interface.to_owned()].into(),
            })
        };
        if state.choose_addresses(&lookup, now) {
            state.advertise_all(PORT, now);
        }
    }

    fn host(&self, index: usize) -> Host {
        let public = address(index).ip();
        let mut host = Host {
            default_sources: vec![public],
            ..Host::default()
        };
        let mut add = |name: &str, address, is_vpn| {
            let interface = Interface {
                addresses: vec![address],
                is_port: false,
                is_vpn,
            };
            host.interfaces.insert(name.to_owned(), interface);
        };
        add("eth0", ipnet::IpNet::new(public, 16).unwrap(), false);
        if self.is_up[index] {
            add("wg0", vpn_address(index).ip().into(), true);
        }
        host
    }
}

pub(super) fn vpn_address(index: usize) -> SocketAddr {
    ([100, 64, 0, index as u8 + 1], PORT).into()
}

fn target(index: usize) -> TargetStatus {
    TargetStatus {
        target: vpn_address(index).to_string(),
        source: "settings".to_owned(),
        addresses: vec![vpn_address(index)],
        error: None,
    }
}

/// What the operator has told one host.
struct Settings {
    explicit: Option<IpAddr>,
    targets: Vec<TargetStatus>,
}

impl Sim {
    fn vpn(&mut self) -> &mut Vpn {
        self.vpn.as_mut().unwrap()
    }

    fn configure(&mut self, index: usize, settings: &Settings) {
        let state = &mut self.nodes[index].state;
        state.handle_data_path(settings.explicit);
        state.handle_trusted(vec!["100.64.0.0/10".parse().unwrap()]);
        state.handle_targets(settings.targets.clone(), self.now);
        self.check_host(index);
    }

    fn check_host(&mut self, index: usize) {
        let host = self.vpn().host(index);
        self.nodes[index].state.handle_host(host);
        self.drain(index);
    }

    fn set_vpn(&mut self, index: usize, is_up: bool) {
        self.vpn().is_up[index] = is_up;
        if is_up {
            // The shell notices a new address at the latest when a session uses it.
            self.check_host(index);
            return;
        }

        for (pipe, _) in self.nodes[index].pipes.clone().into_values() {
            if self.vpn().pipes.contains(&pipe) {
                self.cut_off(pipe);
            }
        }
    }

    fn reboot_with(&mut self, index: usize, settings: &Settings) {
        self.nodes[index].cached.clear();
        self.restart(index, &Setup::default(), false);
        self.configure(index, settings);
    }

    /// Runs for several host checks, and asserts after each event that plaintext is confined.
    fn run_confined(&mut self, checks: u32) {
        for _ in 0..checks {
            let until = self.now + HOST_CHECK;
            while self.step(until) {
                self.assert_confined();
            }
            (0..self.nodes.len()).for_each(|index| self.check_host(index));
        }
    }

    fn assert_confined(&self) {
        let reported = &self.vpn.as_ref().unwrap().reported;
        for (index, node) in self.nodes.iter().enumerate() {
            // Frames go only to peers whose records have arrived.
            for (peer, _) in node
                .view
                .keys()
                .filter(|(id, _)| node.reachable.contains(id))
            {
                let path = node.state.choices().paths.get(peer);
                let plaintext = path.filter(|path| !path.exits.is_empty());
                let is_confined = plaintext.is_none_or(|path| {
                    reported[&(index, *peer)] == Some(path.remote) && path.exits.iter().eq(["wg0"])
                });
                assert!(is_confined, "seed {}: {index} has {path:?}", self.seed);
            }
        }
    }

    fn assert_all_on_the_vpn(&self) {
        assert_eq!(self.divergence(), "", "seed {}", self.seed);
        for (index, node) in self.nodes.iter().enumerate() {
            for other in (0..self.nodes.len()).filter(|other| *other != index) {
                let path = &node.state.choices().paths[&self.nodes[other].id];
                let is_back = path.remote == vpn_address(other).ip()
                    && !path.exits.is_empty()
                    && path.detour.is_none();
                assert!(is_back, "seed {}: {index} has {path:?}", self.seed);
            }
        }
    }
}

/// Starts hosts that each name an earlier one on the VPN. Some also have an explicit address.
fn start(seed: u64, is_only_way: bool) -> (Sim, Vec<Settings>) {
    let count = 2 + seed as usize % 5;
    let mut sim = Sim::new(seed, count, &Setup::default());
    sim.vpn = Some(Vpn {
        is_up: (0..count).map(|_| sim.rng.random_bool(0.8)).collect(),
        is_only_way,
        ..Vpn::default()
    });

    let mut all = Vec::new();
    for index in 0..count {
        let named = (index > 0).then(|| target(sim.rng.random_range(0..index)));
        let settings = Settings {
            explicit: sim.rng.random_bool(0.4).then(|| vpn_address(index).ip()),
            targets: Vec::from_iter(named),
        };
        sim.configure(index, &settings);
        sim.publish(index, 0, Some(seed));
        all.push(settings);
    }

    sim.run_confined(1);
    (0..count).for_each(|index| sim.set_vpn(index, true));
    sim.run_confined(6);
    sim.assert_all_on_the_vpn();
    (sim, all)
}

#[test]
fn plaintext_stays_on_the_vpn_and_everything_returns_to_it() {
    for seed in 0..scaled(300) {
        let (mut sim, settings) = start(seed, seed % 3 == 0);
        for _ in 0..10 {
            let index = sim.rng.random_range(0..settings.len());
            match sim.rng.random_range(0..4) {
                0 => sim.reboot_with(index, &settings[index]),
                1 => sim.set_vpn(index, true),
                _ => sim.set_vpn(index, false),
            }
            let checks = sim.rng.random_range(0..8);
            sim.run_confined(checks);
        }

        // Of the 30 s that are promised, VXLAN needs 10 for its probes and its hold-down.
        (0..settings.len()).for_each(|index| sim.set_vpn(index, true));
        sim.run_confined(4);
        sim.assert_all_on_the_vpn();
    }
}

#[test]
fn hosts_without_targets_use_the_vpn_on_which_they_were_named() {
    for seed in 0..scaled(30) {
        let mut sim = Sim::new(seed, 3, &Setup::default());
        sim.vpn = Some(Vpn {
            is_up: vec![true; 3],
            ..Vpn::default()
        });
        let settings = [vec![target(1), target(2)], vec![], vec![]].map(|targets| Settings {
            explicit: None,
            targets,
        });
        for (index, settings) in settings.iter().enumerate() {
            sim.configure(index, settings);
        }

        (0..3).for_each(|index| sim.publish(index, 0, Some(seed)));
        sim.run_confined(4);
        sim.assert_all_on_the_vpn();

        sim.set_vpn(1, false);
        sim.run_confined(4);
        sim.reboot_with(1, &settings[1]);
        sim.run_confined(4);
        sim.set_vpn(1, true);
        sim.run_confined(4);
        sim.assert_all_on_the_vpn();
    }
}

#[test]
fn sessions_return_without_interruption() {
    for seed in 0..scaled(100) {
        let (mut sim, _) = start(seed, false);
        sim.set_vpn(1, false);
        sim.run_confined(6);
        assert_eq!(sim.divergence(), "", "seed {seed}");

        let flaps = |sim: &Sim| sim.nodes.iter().map(|node| node.flaps).sum::<usize>();
        let before = flaps(&sim);
        sim.set_vpn(1, true);
        sim.run_confined(4);
        sim.assert_all_on_the_vpn();
        assert_eq!(flaps(&sim), before, "seed {seed}");
    }
}
