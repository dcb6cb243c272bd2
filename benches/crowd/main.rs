//! Plays many hosts of a mesh. Their containers exist only in what they tell: on one network, the one with the
//! subnet 10.0.0.0/8 that nobody gave a name.
//!
//! usage: crowd FIRST-ADDRESS HOSTS CONTAINERS [names]
//!
//! Each host has an address of its own, the first and those after it; all must be addresses of this machine. The
//! containers are shared out evenly, but for the last host: it has 100 at most, as a usual host, and all that changes
//! later happens there. A peer signs all that it says, so a change costs the others more where a host has more
//! containers. With `names`, hosts also tell the names of their containers, as with WEAVE_DNS=true.
//!
//! The last host and the neighbours of the one that is measured run the whole mesh. A thousand of those would be
//! too many for one machine, so all others are [`distant`]. All have [`transports`] that probe and answer probes.
//!
//! It says `ready SECONDS` when the neighbours know all containers. Then it answers commands, one in a line:
//!
//! | command | answer |
//! |---|---|
//! | `meet ADDRESS` | `ok`: the neighbours connect to this host |
//! | `change MILLISECONDS COUNT` | when all is told: Ethernet address and second of the day (UTC) of each start |
//! | `cpu PID` | nanoseconds of processor time that a process has had |
//!
//! `change` lets containers start and stop by turns, with this pause between two changes.

mod distant;
mod transports;

use std::io::BufRead;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use nix::time::ClockId;
use nix::unistd::Pid;
use tokio::time::sleep;
use weave_net::mesh::{Key, Kind, Mesh, MeshConfig, MeshEvent, codec};
use weave_net::types::{Mac, SegmentId};

use self::transports::Transports;

/// The form of all records here: those of networks (`src/network/record.rs`) and of names (`src/dns/record.rs`).
const FORM: u8 = 1;

/// How long after its endpoint is there a host learns the name of a new container.
const NAMED_AFTER: Duration = Duration::from_millis(400);

/// How many more containers the last host has than it was told: some that can stop.
const SPARE: u32 = 12;

/// How many neighbours the measured host gets: one of a large mesh has 8 to 16.
const NEIGHBOURS: u32 = 12;

/// The port of the mesh and of the tunnel.
const PORT: u16 = 6783;

/// A container: its number in the whole crowd says everything about it.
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

    /// What its host tells of its endpoint: without a name until the engine has told that.
    fn endpoint(self, named: bool) -> (Key, Bytes) {
        let name = named.then(|| self.name());
        let (ipv4, ipv6) = (Some(self.address()), None::<Ipv6Addr>);
        let record = (segment(), self.mac(), ipv4, ipv6, name, 1_u64);
        let key = Key::new(Kind::ENDPOINT, format!("{:012x}", self.0));
        (key, codec::encode(FORM, &record))
    }

    /// What its host tells of its names.
    fn names(self) -> (Key, Bytes) {
        let addresses = vec![IpAddr::from(self.address())];
        let names = vec![format!("{}.weave.local", self.name())];
        let bindings = vec![(Some(segment()), addresses, names)];
        let record = (Some(self.name()), bindings);
        let key = Key::new(Kind::NAME, format!("{:012x}", self.0));
        (key, codec::encode(FORM, &record))
    }
}

fn segment() -> SegmentId {
    SegmentId::of_subnets(["10.0.0.0/8".parse().expect("a subnet")])
}

/// What a host with these containers tells before anything else.
fn records(
    host: &str,
    containers: impl Iterator<Item = Container>,
    names: bool,
) -> Vec<(Key, Bytes)> {
    let (underlay_mtu, mtu, encrypted) = (1500_u16, 1450_u16, false);
    let takes_part = codec::encode(FORM, &(underlay_mtu, mtu, host, encrypted));
    let mut records = vec![(
        Key::new(Kind::SEGMENT, segment().as_str().to_owned()),
        takes_part,
    )];
    for container in containers {
        records.push(container.endpoint(true));
        records.extend(names.then(|| container.names()));
    }
    records
}

/// A host of the crowd.
struct Host {
    nickname: String,
    address: IpAddr,
    records: Vec<(Key, Bytes)>,
    /// How many hosts the crowd has.
    among: u32,
}

/// Starts a host that runs the whole mesh, and connects to these others.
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
    let transports = Transports::start(mesh.tunnel_keys(), host.address, host.among, send);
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

/// Waits until the neighbours reach so many hosts and know so many records.
async fn formed(neighbours: &[(IpAddr, Mesh)], hosts: usize, records: usize) {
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

/// Lets a container start as the other hosts see it; returns when that was.
async fn begin(host: &Mesh, container: Container, names: bool) -> f64 {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .expect("a time after 1970");
    let (key, value) = container.endpoint(false);
    publish(host, key, Some(value));
    let host = host.clone();
    tokio::spawn(async move {
        sleep(NAMED_AFTER).await;
        let (key, value) = container.endpoint(true);
        publish(&host, key, Some(value));
        if names {
            let (key, value) = container.names();
            publish(&host, key, Some(value));
        }
    });
    now.as_secs_f64() % 86400.0
}

/// The containers of the last host that start and stop.
struct Turn {
    /// The number of the next one that starts.
    next: u32,
    /// Whether one stops before that.
    stops: bool,
}

/// Carries out `change`.
async fn change(host: &Mesh, pause: Duration, count: u32, turn: &mut Turn, names: bool) -> String {
    let mut starts = Vec::new();
    let mut due = Instant::now();
    for _ in 0..count {
        if turn.stops {
            // Not the one that has just started: its name is still to come.
            let ended = Container(turn.next - SPARE);
            publish(host, ended.endpoint(true).0, None);
            if names {
                publish(host, ended.names().0, None);
            }
        } else {
            let container = Container(turn.next);
            turn.next += 1;
            let at = begin(host, container, names).await;
            starts.push(format!("{} {at:.6}", container.mac()));
        }
        turn.stops = !turn.stops;
        due += pause;
        sleep(due.saturating_duration_since(Instant::now())).await;
    }
    sleep(NAMED_AFTER * 2).await;
    starts.join(" ")
}

#[tokio::main]
async fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [first, hosts, containers, options @ ..] = &arguments[..] else {
        eprintln!("usage: crowd FIRST-ADDRESS HOSTS CONTAINERS [names]");
        std::process::exit(2);
    };
    let first: Ipv4Addr = first.parse().expect("an IPv4 address");
    let hosts: u32 = hosts.parse().expect("a number of hosts");
    let containers: u32 = containers.parse().expect("a number of containers");
    let names = options.iter().any(|option| option == "names");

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
            records: records(&nickname, (share(number)..end).map(Container), names),
            nickname,
            among: hosts,
        }
    };
    weave_net::linux::open_files::raise_limit();
    let distant = hosts.saturating_sub(NEIGHBOURS + 1);
    let mut neighbours = Vec::new();
    for host in (distant..others).map(host) {
        neighbours.push((host.address, start(host, &neighbours)));
    }
    // In a large mesh most changes are made by hosts that are no neighbours, and that few of the neighbours are connected with.
    let last = &start(host(others), &neighbours[..1]);
    distant::start((0..distant).map(host).collect(), &neighbours).await;
    let records = containers as usize * (1 + usize::from(names));
    formed(&neighbours, hosts as usize, records).await;
    println!("ready {:.1}", began.elapsed().as_secs_f64());

    let mut turn = Turn {
        next: containers,
        stops: false,
    };
    for _ in 0..SPARE {
        begin(last, Container(turn.next), names).await;
        turn.next += 1;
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
                change(last, pause, count, &mut turn, names).await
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
