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
//! It says `ready SECONDS` when all hosts know all containers. Then it answers commands, one in a line:
//!
//! | command | answer |
//! |---|---|
//! | `meet ADDRESS` | `ok`: the last host connects to this one, of which the others then hear |
//! | `change MILLISECONDS COUNT` | when all is told: Ethernet address and second of the day (UTC) of each start |
//! | `cpu PID` | nanoseconds of processor time that a process has had |
//!
//! `change` lets containers start and stop by turns, with this pause between two changes.

use std::io::BufRead;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use nix::time::ClockId;
use nix::unistd::Pid;
use tokio::time::sleep;
use weave_net::mesh::{Incarnation, Key, Kind, Mesh, MeshConfig, codec};
use weave_net::types::{Mac, SegmentId};

/// The form of all records here: those of networks (`src/network/record.rs`) and of names (`src/dns/record.rs`).
const FORM: u8 = 1;

/// How long after its endpoint is there a host learns the name of a new container.
const NAMED_AFTER: Duration = Duration::from_millis(400);

/// How many more containers the last host has than it was told: some that can stop.
const SPARE: u32 = 12;

/// A daemon's start, in the records of names.
const INCARNATION: u64 = 1;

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
    let mut records = vec![
        (
            Key::new(Kind::SEGMENT, segment().as_str().to_owned()),
            takes_part,
        ),
        Incarnation::new(INCARNATION).record(Kind::BACKEND),
    ];
    for container in containers {
        records.push(container.endpoint(true));
        records.extend(names.then(|| container.names()));
    }
    records
}

/// Starts host `number` of the crowd, which is told of the first.
fn start(first: Ipv4Addr, number: u32, containers: std::ops::Range<u32>, names: bool) -> Mesh {
    let nickname = format!("crowd{number}");
    let config = MeshConfig {
        bind: Some(Ipv4Addr::from(u32::from(first) + number).into()),
        targets: vec![("settings".to_owned(), vec![IpAddr::from(first).into()])],
        records: records(&nickname, containers.map(Container), names),
        nickname,
        ..MeshConfig::default()
    };
    Mesh::start(config, None)
}

/// Waits until all hosts reach each other and know everything.
async fn formed(hosts: &[Mesh], records: usize) {
    for host in hosts {
        loop {
            let status = host.status();
            let reached = status.peers.iter().filter(|peer| peer.reachable);
            let known: usize = status.peers.iter().map(|peer| peer.records).sum();
            if reached.count() >= hosts.len() && known >= records {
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
    let mut crowd = Vec::new();
    for number in 0..others {
        let range = share(number)..share(number + 1);
        crowd.push(start(first, number, range, names));
    }
    let last = start(first, others, of_others..containers, names);
    crowd.push(last.clone());
    formed(&crowd, containers as usize * (1 + usize::from(names))).await;
    println!("ready {:.1}", began.elapsed().as_secs_f64());

    let mut turn = Turn {
        next: containers,
        stops: false,
    };
    for _ in 0..SPARE {
        begin(&last, Container(turn.next), names).await;
        turn.next += 1;
    }
    for line in std::io::stdin().lock().lines().map_while(Result::ok) {
        let words: Vec<&str> = line.split_whitespace().collect();
        let answer = match words[..] {
            ["meet", address] => {
                let address = address.parse().expect("an address");
                last.set_targets("command", vec![address]);
                "ok".to_owned()
            }
            ["change", pause, count] => {
                let pause = Duration::from_millis(pause.parse().expect("milliseconds"));
                let count = count.parse().expect("a number of changes");
                change(&last, pause, count, &mut turn, names).await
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
