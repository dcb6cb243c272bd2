//! Simulates a large mesh, for measuring one real host that joins it.
//!
//! Usage: `crowd FIRST-ADDRESS HOSTS CONTAINERS [names] [policy]`
//!
//! The hosts use consecutive addresses, all of which must be local. Their containers exist only as
//! records, on one unnamed network with the subnet 10.0.0.0/8. With `names`, the hosts also publish
//! DNS records, as they would with `WEAVE_DNS=true`. With `policy`, they publish the
//! records of network policy, in which every container belongs to the service `crowd/client`.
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

mod distant;
mod transports;

use std::io::BufRead;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use nix::time::ClockId;
use nix::unistd::Pid;
use tokio::time::sleep;
use weave_net::common::types::{Mac, SegmentId};
use weave_net::mesh::{Key, Kind, Mesh, MeshConfig, MeshEvent, codec};

use self::transports::Transports;

/// The format version of the records (`docs/protocol.md`).
const RECORD_VERSION: u8 = 1;

/// Delay between creating a container's endpoint and learning its name.
const NAME_DELAY: Duration = Duration::from_millis(400);

/// Number of extra containers on the last host, so that there are some to stop.
const SPARE_CONTAINERS: u32 = 12;

/// Number of neighbours of the host under test. Hosts in a large mesh have 8 to 16.
const NEIGHBOURS: u32 = 12;

/// The port of the mesh and of the tunnel.
const PORT: u16 = 6783;

/// The optional records that the hosts publish.
#[derive(Clone, Copy)]
struct Options {
    names: bool,
    policy: bool,
}

/// A simulated container. All its properties are derived from its global index.
#[derive(Clone, Copy)]
struct Container(u32);

impl Container {
    fn address(self) -> Ipv4Addr {
        (u32::from(Ipv4Addr::new(10, 0, 0, 2)) + self.0).into()
    }

    fn mac(self) -> Mac {
        Mac::of_ip(self.address().into())
    }

    fn name(self) -> String {
        format!("container-{}", self.0)
    }

    /// Returns the endpoint record, which has no name until the engine has reported one.
    fn endpoint(self, named: bool) -> (Key, Bytes) {
        let name = named.then(|| self.name());
        let (ipv4, ipv6) = (Some(self.address()), None::<Ipv6Addr>);
        let record = (segment(), self.mac(), ipv4, ipv6, name, 1_u64);
        let key = Key::new(Kind::ENDPOINT, format!("{:012x}", self.0));
        (key, codec::encode(RECORD_VERSION, &record))
    }

    /// Returns the records that `options` select.
    fn optional(self, options: Options) -> impl Iterator<Item = (Key, Bytes)> {
        let names = options.names.then(|| self.names());
        names
            .into_iter()
            .chain(options.policy.then(|| self.party()))
    }

    /// Returns the record for network policy.
    fn party(self) -> (Key, Bytes) {
        let identity = Some((self.name(), Some("crowd"), Some("client")));
        let addresses = vec![IpAddr::from(self.address())];
        let guard = None::<()>;
        let has_ranges = false;
        let siblings = Vec::<IpAddr>::new();
        let record = (
            segment(),
            self.mac(),
            addresses,
            identity,
            guard,
            has_ranges,
            siblings,
        );
        let key = Key::new(Kind::PARTY, format!("{:012x}", self.0));
        (key, codec::encode(RECORD_VERSION, &record))
    }

    /// Returns the DNS record.
    fn names(self) -> (Key, Bytes) {
        let addresses = vec![IpAddr::from(self.address())];
        let names = vec![format!("{}.weave.local", self.name())];
        let bindings = vec![(Some(segment()), addresses, names)];
        let record = (Some(self.name()), bindings);
        let key = Key::new(Kind::NAME, format!("{:012x}", self.0));
        (key, codec::encode(RECORD_VERSION, &record))
    }
}

fn segment() -> SegmentId {
    SegmentId::of_subnets(["10.0.0.0/8".parse().expect("a subnet")])
}

/// Returns the initial records of a host with these containers.
fn records(
    host: &str,
    containers: impl Iterator<Item = Container>,
    options: Options,
) -> Vec<(Key, Bytes)> {
    let (underlay_mtu, mtu, encrypted) = (1500_u16, 1450_u16, false);
    let membership = codec::encode(RECORD_VERSION, &(underlay_mtu, mtu, host, encrypted));
    let mut records = vec![(
        Key::new(Kind::SEGMENT, segment().as_str().to_owned()),
        membership,
    )];
    let support = codec::encode(RECORD_VERSION, &None::<String>);
    records.extend(
        options
            .policy
            .then(|| (Key::new(Kind::POLICY, ""), support)),
    );
    for container in containers {
        records.push(container.endpoint(true));
        records.extend(container.optional(options));
    }
    records
}

/// A simulated host.
struct Host {
    nickname: String,
    address: IpAddr,
    records: Vec<(Key, Bytes)>,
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
        ..MeshConfig::default()
    };
    let mesh = Mesh::start(config, None);
    for (key, value) in host.records {
        publish(&mesh, key, Some(value));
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

fn publish(host: &Mesh, key: Key, value: Option<Bytes>) {
    host.publish(key, value).expect("a short record");
}

/// Publishes the records of a new container. Returns its start time in seconds since midnight UTC.
async fn start_container(host: &Mesh, container: Container, options: Options) -> f64 {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .expect("a time after 1970");
    let (key, value) = container.endpoint(false);
    publish(host, key, Some(value));
    let host = host.clone();
    tokio::spawn(async move {
        sleep(NAME_DELAY).await;
        let (key, value) = container.endpoint(true);
        publish(&host, key, Some(value));
        for (key, value) in container.optional(options) {
            publish(&host, key, Some(value));
        }
    });
    now.as_secs_f64() % 86400.0
}

/// State of the container churn on the last host.
struct Churn {
    /// Index of the next container to start.
    next: u32,
    /// Whether the next change stops a container.
    stops: bool,
}

/// Executes the `change` command.
async fn change(
    host: &Mesh,
    pause: Duration,
    count: u32,
    churn: &mut Churn,
    options: Options,
) -> String {
    let mut starts = Vec::new();
    let mut due = Instant::now();
    for _ in 0..count {
        if churn.stops {
            // Stop an older container, because the newest has not published its name yet.
            let ended = Container(churn.next - SPARE_CONTAINERS);
            publish(host, ended.endpoint(true).0, None);
            for (key, _) in ended.optional(options) {
                publish(host, key, None);
            }
        } else {
            let container = Container(churn.next);
            churn.next += 1;
            let at = start_container(host, container, options).await;
            starts.push(format!("{} {at:.6}", container.mac()));
        }
        churn.stops = !churn.stops;
        due += pause;
        sleep(due.saturating_duration_since(Instant::now())).await;
    }
    sleep(NAME_DELAY * 2).await;
    starts.join(" ")
}

#[tokio::main]
async fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [first, hosts, containers, options @ ..] = &arguments[..] else {
        eprintln!("usage: crowd FIRST-ADDRESS HOSTS CONTAINERS [names] [policy]");
        std::process::exit(2);
    };
    let first: Ipv4Addr = first.parse().expect("an IPv4 address");
    let hosts: u32 = hosts.parse().expect("a number of hosts");
    let containers: u32 = containers.parse().expect("a number of containers");
    let has = |name: &str| options.iter().any(|option| option == name);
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
            records: records(&nickname, (share(number)..end).map(Container), options),
            nickname,
            mesh_size: hosts,
        }
    };
    weave_net::linux::open_files::raise_limit();
    let distant = hosts.saturating_sub(NEIGHBOURS + 1);
    let mut neighbours = Vec::new();
    for host in (distant..others).map(host) {
        neighbours.push((host.address, start(host, &neighbours)));
    }
    // Connect the last host to only one neighbour. In a large mesh, most changes come from distant
    // hosts.
    let last = &start(host(others), &neighbours[..1]);
    distant::start((0..distant).map(host).collect(), &neighbours).await;
    let records = containers as usize * (1 + Container(0).optional(options).count());
    wait_for_convergence(&neighbours, hosts as usize, records).await;
    println!("ready {:.1}", began.elapsed().as_secs_f64());

    let mut churn = Churn {
        next: containers,
        stops: false,
    };
    for _ in 0..SPARE_CONTAINERS {
        start_container(last, Container(churn.next), options).await;
        churn.next += 1;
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
                change(last, pause, count, &mut churn, options).await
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
