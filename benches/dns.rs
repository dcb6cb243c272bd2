//! Measures weaveDNS throughput, latency and propagation delay.
//!
//! Two peers form a mesh on the loopback interface. Throughput is measured with eight dnsperf
//! clients, and latency with one synchronous client.
//!
//! Run with `make bench NAME=dns`; dnsperf must be installed. The thresholds assume an idle
//! machine. With `DNS_BENCH_BOUNDS=off`, missing them is reported but is not a failure.

#![allow(clippy::unwrap_used, reason = "a panic fails the benchmark")]

use std::collections::BTreeSet;
use std::io::Write;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::process::{Command, ExitCode};
use std::thread;
use std::time::{Duration, Instant};

use weave_dns::{Binding, LocalContainer};

#[path = "../tests/support/dns_peer.rs"]
mod dns_peer;

use dns_peer::{Peer, answers, client_socket, query, request};

/// Number of containers on the queried host. Each has two names. `benches/crowd.sh` measures the
/// names of many hosts.
const CONTAINERS: u32 = 2_000;

/// Every nth container is stopped and restarted to measure the cost of an update.
const UPDATE_STRIDE: usize = 5;

/// Number of distinct names that dnsperf queries.
const QUERIED_NAMES: u32 = CONTAINERS;

/// Number of dnsperf runs, and the duration of each. The median is reported.
const ROUNDS: usize = 3;
const SECONDS: &str = "5";

/// Number of queries sent by the synchronous client.
const LATENCY_SAMPLES: usize = 50_000;

/// Number of registrations used to measure the propagation delay.
const REGISTRATIONS: u64 = 200;

// Thresholds.
const MIN_QPS: f64 = 80_000.0;
const MAX_MEDIAN_LATENCY: Duration = Duration::from_micros(50);
/// Latency allowed on top of a plain UDP echo, for machines too slow to meet `MAX_MEDIAN_LATENCY`.
const MAX_LATENCY_OVER_ECHO: Duration = Duration::from_micros(10);

const MAX_PROPAGATION_DELAY: Duration = Duration::from_millis(5);

fn main() -> ExitCode {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let mut bounds = Vec::new();
    let one = runtime.block_on(Peer::start(None));
    one.dns
        .update_containers((0..CONTAINERS).map(container).collect());
    let change = one_change(&one);
    println!("one update among {CONTAINERS} local containers: p50 {change:?}");

    let two = runtime.block_on(async { Peer::start(Some(one.mesh_address().await)).await });
    wait_for("all names", || known(&two, "alias-0"));

    let bare = echo_latency();
    let median = one_client(one.server);
    bounds.push((
        median <= MAX_MEDIAN_LATENCY.max(bare + MAX_LATENCY_OVER_ECHO),
        format!("latency of at most {MAX_MEDIAN_LATENCY:?}, or {MAX_LATENCY_OVER_ECHO:?} more than a UDP echo"),
    ));
    let found = eight_clients(one.server, "container");
    println!("8 clients, existing names: {found:.0} queries per second");
    let unknown = eight_clients(one.server, "nobody");
    println!("8 clients, unknown names: {unknown:.0} queries per second");
    bounds.push((
        found >= MIN_QPS,
        format!("at least {MIN_QPS} queries per second for existing names"),
    ));
    let propagation_delay = propagation_delay(&one, &two);
    bounds.push((
        propagation_delay <= MAX_PROPAGATION_DELAY,
        format!("propagation to the other host within {MAX_PROPAGATION_DELAY:?}"),
    ));
    let missed: Vec<_> = bounds.iter().filter(|(met, _)| !met).collect();
    for (_, bound) in &missed {
        println!("missed: {bound}");
    }
    if missed.is_empty() || std::env::var("DNS_BENCH_BOUNDS").is_ok_and(|v| v == "off") {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Returns the median time to process the start or stop of one container.
fn one_change(peer: &Peer) -> Duration {
    let mut times = Vec::new();
    for number in (0..CONTAINERS).step_by(UPDATE_STRIDE) {
        let (id, container) = container(number);
        for container in [None, container] {
            let begin = Instant::now();
            peer.dns.update_containers([(id.clone(), container)].into());
            times.push(begin.elapsed());
        }
    }
    times.sort_unstable();
    times[times.len() / 2]
}

/// Returns the median round-trip time to a UDP echo thread, as a baseline.
fn echo_latency() -> Duration {
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
    let address = socket.local_addr().expect("an address");
    let echo = thread::spawn(move || {
        let mut buffer = [0; 512];
        for _ in 0..LATENCY_SAMPLES {
            let (length, from) = socket.recv_from(&mut buffer).expect("a datagram");
            socket.send_to(&buffer[..length], from).expect("an echo");
        }
    });
    let (client, message) = (client_socket(address), query("container-471"));
    let median = exchanges("UDP echo", || {
        client.send(&message).expect("a datagram");
        client.recv(&mut [0; 512]).expect("an echo");
    });
    echo.join().expect("an end");
    median
}

fn one_client(server: SocketAddr) -> Duration {
    let (socket, message) = (client_socket(server), query("container-471"));
    exchanges("one synchronous client", || {
        assert_eq!(answers(&socket, &message), Some(1));
    })
}

/// Times `exchange` repeatedly, prints its percentiles and returns the median.
fn exchanges(what: &str, mut exchange: impl FnMut()) -> Duration {
    let mut times: Vec<_> = (0..LATENCY_SAMPLES)
        .map(|_| {
            let begin = Instant::now();
            exchange();
            begin.elapsed()
        })
        .collect();
    times.sort_unstable();
    let (median, slow) = (
        times[LATENCY_SAMPLES / 2],
        times[LATENCY_SAMPLES * 99 / 100],
    );
    println!("{what}: p50 {median:?}, p99 {slow:?}");
    median
}

/// Returns the median number of queries per second that dnsperf achieves.
fn eight_clients(server: SocketAddr, prefix: &str) -> f64 {
    let mut file = tempfile::NamedTempFile::new().expect("a file");
    for number in 0..QUERIED_NAMES {
        writeln!(file, "{prefix}-{number}.weave.local. A").expect("a line");
    }
    let port = server.port().to_string();
    let round = || {
        let mut dnsperf = Command::new("dnsperf");
        dnsperf.args([
            "-s",
            "127.0.0.1",
            "-p",
            &port,
            "-c",
            "8",
            "-l",
            SECONDS,
            "-d",
        ]);
        let output = dnsperf.arg(file.path()).output();
        let output = output.expect("dnsperf should be installed");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let line = text
            .lines()
            .find(|line| line.contains("Queries per second"));
        let number = line.and_then(|line| line.split_whitespace().last());
        let number: Option<f64> = number.and_then(|number| number.parse().ok());
        number.unwrap_or_else(|| panic!("no query rate in the output of dnsperf: {text}"))
    };
    let mut figures: Vec<f64> = (0..ROUNDS).map(|_| round()).collect();
    println!("  rounds: {figures:.0?}");
    figures.sort_unstable_by(f64::total_cmp);
    figures[ROUNDS / 2]
}

/// Returns the median time from registering a name until the other peer resolves it.
fn propagation_delay(here: &Peer, there: &Peer) -> Duration {
    let socket: UdpSocket = client_socket(there.server);
    let mut times = Vec::new();
    for number in 0..REGISTRATIONS {
        let name = format!("new-{number}");
        let message = query(&name);
        let begin = Instant::now();
        here.dns
            .add(request(&name, [192, 0, 2, 1]))
            .expect("a name");
        while answers(&socket, &message) != Some(1) {}
        times.push(begin.elapsed());
        // Vary the delay to avoid synchronising with any timer.
        std::thread::sleep(Duration::from_millis(number % 7));
    }
    times.sort_unstable();
    let median = times[times.len() / 2];
    let longest = times[times.len() - 1];
    println!("propagation to the other peer: p50 {median:?}, max {longest:?}");
    median
}

fn container(number: u32) -> (String, Option<LocalContainer>) {
    let [_, a, b, c] = number.to_be_bytes();
    let names = ["container", "alias"].map(|kind| {
        let name = format!("{kind}-{number}.weave.local");
        name.parse().expect("a name")
    });
    let container = LocalContainer {
        name: format!("container-{number}"),
        bindings: vec![Binding {
            segment: None,
            addresses: vec![[10, a, b, c].into()],
            names: names.into(),
        }],
        ..LocalContainer::default()
    };
    (
        format!("{:08x}{:056}", number.reverse_bits(), 0),
        Some(container),
    )
}

fn known(peer: &Peer, name: &str) -> bool {
    let name = name.parse().expect("a name");
    let addresses: BTreeSet<IpAddr> = peer
        .dns
        .lookup(weave_dns::Lookup::Name(&name), |_, _| true)
        .into_iter()
        .collect();
    !addresses.is_empty()
}

fn wait_for(what: &str, holds: impl Fn() -> bool) {
    let begin = Instant::now();
    while !holds() {
        assert!(
            begin.elapsed() < dns_peer::TIMEOUT,
            "timed out waiting for {what}"
        );
        std::thread::sleep(Duration::from_millis(1));
    }
}
