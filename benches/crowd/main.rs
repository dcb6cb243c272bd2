//! Simulates a large mesh, for measuring one real host that joins it.
//!
//! Usage: `crowd FIRST-ADDRESS HOSTS CONTAINERS [names] [policy] [networks=COUNT]`
//!
//! The hosts use consecutive addresses, all of which must be local. Their containers exist only as
//! records. They are the replicas of 20,000 Compose services, with one project for each network. The
//! first network has the subnet 10.0.0.0/8 and the project `crowd`. With `names`, each container has
//! three DNS names. With `policy`, it has a label that allows another service.
//!
//! Containers are distributed evenly, except that the last host has at most 100, like a typical
//! host. All later changes happen there. This matters because a peer signs all its records, so a
//! change is more expensive to process if its host has many containers.
//!
//! Only the last host and the neighbours of the host under test run the full mesh protocol. A
//! thousand such hosts would overload one machine, so the rest are [`distant`]. All hosts have
//! [`transports`] that send and respond to probes.
//!
//! The program prints `ready SECONDS` once the neighbours know all containers. It then reads one
//! command per line:
//!
//! | Command | Effect and output |
//! |---|---|
//! | `meet ADDRESS` | Connects the neighbours to that host and prints `ok` |
//! | `change MILLISECONDS COUNT` | Alternately starts and stops containers at this interval |
//! | `cpu PID` | Prints the CPU time of a process in nanoseconds |
//!
//! When `change` has finished, it prints the MAC address and start time of each new container, in
//! seconds since midnight UTC.

#![allow(clippy::unwrap_used, reason = "a panic fails the benchmark")]

mod distant;
mod records;
mod transports;

use std::collections::BTreeMap;
use std::io::BufRead;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use nix::time::ClockId;
use nix::unistd::Pid;
use parking_lot::Mutex;
use tokio::time::sleep;
use weave_mesh::password::PasswordKey;
use weave_mesh::{Kind, Mesh, MeshConfig, MeshEvent, Records};

use self::records::{Container, Options, records};
use self::transports::Transports;

/// The key of the mesh, which `benches/crowd.sh` gives to the host under test as a token.
const KEY: PasswordKey = PasswordKey([0; 32]);

/// Delay between creating a container's endpoint and learning its name.
const NAME_DELAY: Duration = Duration::from_millis(400);

/// Number of extra containers on the last host, so that there are some to stop.
const SPARE_CONTAINERS: u32 = 12;

/// Number of neighbours of the host under test. Hosts in a large mesh have 8 to 16.
const NEIGHBOURS: u32 = 12;

/// The port of the mesh and of the tunnel.
const PORT: u16 = 6783;

/// A simulated host.
struct Host {
    nickname: String,
    address: IpAddr,
    records: BTreeMap<Kind, Records>,
    /// Total number of simulated hosts.
    mesh_size: u32,
}

/// Starts a host that runs the full mesh protocol, and connects it to `others`.
fn start(host: Host, others: &[(IpAddr, Mesh)]) -> Mesh {
    let others = others.iter().map(|(address, _)| (*address).into());
    let config = MeshConfig {
        nickname: host.nickname,
        bind: Some(host.address),
        data_path: Some(host.address),
        discovery: false,
        conn_limit: usize::MAX,
        targets: vec![("settings".to_owned(), others.collect())],
        password: Some(KEY.into()),
        ..MeshConfig::default()
    };
    let mesh = Mesh::start(config, None);
    for (kind, records) in &host.records {
        mesh.set_records(*kind, records);
    }
    let sender = mesh.clone();
    let send = move |to, payload| {
        sender
            .send(to, Kind::TUNNEL, payload)
            .expect("a short message")
    };
    let transports = Transports::start(mesh.tunnel_keys(), host.address, host.mesh_size, send);
    let mut events = mesh.subscribe_to(&[Kind::TUNNEL]);
    tokio::spawn(async move {
        while let Some(event) = events.recv().await {
            if let MeshEvent::Message { from, payload, .. } = event {
                transports.handle_message(from, payload);
            }
        }
    });
    mesh
}

/// Waits until every neighbour reaches at least `hosts` peers and has at least `records` records.
async fn wait_for_convergence(neighbours: &[(IpAddr, Mesh)], hosts: usize, records: usize) {
    for (_, host) in neighbours {
        loop {
            let status = host.status();
            let reached = status.peers.iter().filter(|peer| peer.reachable);
            let known: usize = status.peers.iter().map(|peer| peer.records).sum();
            if reached.count() >= hosts && known >= records {
                break;
            }
            sleep(Duration::from_millis(200)).await;
        }
    }
}

/// The last host, on which containers start and stop.
struct Churn {
    mesh: Mesh,
    nickname: String,
    options: Options,
    /// The running containers by index.
    containers: Mutex<BTreeMap<u32, Container>>,
}

impl Churn {
    /// Executes the `change` command.
    async fn change(self: &Arc<Self>, pause: Duration, count: u32) -> String {
        let mut starts = Vec::new();
        let mut due = Instant::now();
        for number in 0..count {
            if number % 2 == 0 {
                starts.push(self.start());
            } else {
                self.stop();
            }
            due += pause;
            sleep(due.saturating_duration_since(Instant::now())).await;
        }
        sleep(NAME_DELAY * 2).await;
        starts.join(" ")
    }

    /// Starts a container. Returns its MAC address, and the time in seconds since midnight UTC.
    fn start(self: &Arc<Self>) -> String {
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .expect("a time after 1970");
        let index = self.next_index();
        let mut container = Container {
            index,
            network: 0,
            is_named: false,
        };
        self.update(|all| _ = all.insert(index, container));

        let host = Arc::clone(self);
        tokio::spawn(async move {
            sleep(NAME_DELAY).await;
            container.is_named = true;
            host.update(|all| _ = all.insert(index, container));
        });
        format!("{} {:.6}", container.mac(), now.as_secs_f64() % 86400.0)
    }

    /// Stops an older container, because the newest have not published their names yet.
    fn stop(&self) {
        let index = self.next_index() - SPARE_CONTAINERS;
        self.update(|all| _ = all.remove(&index));
    }

    fn next_index(&self) -> u32 {
        self.containers
            .lock()
            .keys()
            .next_back()
            .map_or(0, |last| last + 1)
    }

    fn update(&self, change: impl FnOnce(&mut BTreeMap<u32, Container>)) {
        let mut containers = self.containers.lock();
        change(&mut containers);
        for (kind, records) in records(&self.nickname, containers.values().copied(), self.options) {
            self.mesh.set_records(kind, &records);
        }
    }
}

#[tokio::main]
async fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [first, hosts, containers, options @ ..] = &arguments[..] else {
        eprintln!("usage: crowd FIRST-ADDRESS HOSTS CONTAINERS [names] [policy] [networks=COUNT]");
        std::process::exit(2);
    };
    let first: Ipv4Addr = first.parse().expect("an IPv4 address");
    let hosts: u32 = hosts.parse().expect("a number of hosts");
    let containers: u32 = containers.parse().expect("a number of containers");
    let has = |name: &str| options.iter().any(|option| option == name);
    let networks = options
        .iter()
        .find_map(|option| option.strip_prefix("networks="));
    let networks = networks.map_or(1, |count| count.parse().expect("a number of networks"));
    let container = |index| Container::new(index, networks);
    let options = Options {
        names: has("names"),
        policy: has("policy"),
    };

    let began = Instant::now();
    let of_last = containers.min(100);
    let of_others = containers - of_last;
    let others = hosts.saturating_sub(1).max(1);
    let share = |number: u32| (u64::from(of_others) * u64::from(number) / u64::from(others)) as u32;
    let host = |number: u32| {
        let nickname = format!("crowd{number}");
        let end = if number == others {
            containers
        } else {
            share(number + 1)
        };
        Host {
            address: Ipv4Addr::from(u32::from(first) + number).into(),
            records: records(&nickname, (share(number)..end).map(container), options),
            nickname,
            mesh_size: hosts,
        }
    };
    weave_linux::open_files::raise_limit();
    let distant = hosts.saturating_sub(NEIGHBOURS + 1);
    let mut neighbours = Vec::new();
    for host in (distant..others).map(host) {
        neighbours.push((host.address, start(host, &neighbours)));
    }
    // Connect the last host to only one neighbour. In a large mesh, most changes come from distant
    // hosts.
    let last = start(host(others), &neighbours[..1]);
    distant::start((0..distant).map(host).collect(), &neighbours).await;
    let records =
        containers as usize * (2 + usize::from(options.names) + usize::from(options.policy));
    wait_for_convergence(&neighbours, hosts as usize, records).await;
    println!("ready {:.1}", began.elapsed().as_secs_f64());

    let running = (of_others..containers).map(|index| (index, container(index)));
    let churn = Arc::new(Churn {
        mesh: last,
        nickname: format!("crowd{others}"),
        options,
        containers: Mutex::new(running.collect()),
    });
    for _ in 0..SPARE_CONTAINERS {
        churn.start();
    }

    for line in std::io::stdin().lock().lines().map_while(Result::ok) {
        let words: Vec<&str> = line.split_whitespace().collect();
        let answer = match words[..] {
            ["meet", address] => {
                for (_, neighbour) in &neighbours {
                    neighbour.set_targets("command", vec![address.parse().expect("an address")]);
                }
                "ok".to_owned()
            }
            ["change", pause, count] => {
                let pause = Duration::from_millis(pause.parse().expect("milliseconds"));
                let count = count.parse().expect("a number of changes");
                churn.change(pause, count).await
            }
            ["cpu", pid] => {
                let pid = Pid::from_raw(pid.parse().expect("a process"));
                let clock = ClockId::pid_cpu_clock_id(pid).and_then(ClockId::now);
                clock.map_or_else(
                    |error| error.to_string(),
                    |time| Duration::from(time).as_nanos().to_string(),
                )
            }
            _ => format!("unknown command: {line}"),
        };
        println!("{answer}");
    }
}
