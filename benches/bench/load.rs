//! Generates traffic with iperf3 and ping, and collects the metrics.

use std::collections::BTreeMap;
use std::process::{Child, Stdio};
use std::time::Duration;
use std::{fs, thread};

use serde_json::Value;

use crate::lab::{Lab, inside, sh, wait_until};
use crate::metric::{Case, Metric, quantile};
use crate::network::Network;

/// The first iperf3 server port.
const PORT: u16 = 5201;
/// Payload size in bytes for the packet rate test.
const SMALL_DATAGRAM_LEN: u32 = 64;
/// Clock ticks per second in /proc (`USER_HZ`).
const TICKS_PER_SECOND: f64 = 100.0;

type Metrics = BTreeMap<Metric, f64>;

/// Measures all metrics for one case.
pub(crate) fn measure(case: &Case, lab: &Lab, network: &Network, seconds: u32) -> Metrics {
    let mut load = Load {
        lab,
        network,
        seconds,
        metrics: Metrics::new(),
    };
    if case.fan_in {
        load.fan_in();
    } else {
        let server = Server::start(&network.container(lab, 1), PORT);
        load.streams(case.flood.is_none());
        if case.flood.is_none() {
            load.datagrams();
            load.round_trips();
        }
        drop(server);
    }
    load.memory();
    load.metrics
}

struct Load<'a> {
    lab: &'a Lab,
    network: &'a Network,
    seconds: u32,
    metrics: Metrics,
}

impl Load<'_> {
    fn streams(&mut self, all: bool) {
        let before = (busy(), self.daemons());
        let report = self.client("").run();
        let spent = (busy() - before.0, self.daemons() - before.1);
        let gigabytes = received(&report, "sum_received", "bytes") / 1e9;
        self.metrics.insert(Metric::Tcp, rate(&report));
        self.metrics.insert(Metric::Cpu, spent.0 / gigabytes);
        if !self.network.pids().is_empty() {
            self.metrics.insert(Metric::DaemonCpu, spent.1 / gigabytes);
        }
        let more = [
            (Metric::Reverse, "-R"),
            (Metric::TcpFour, "-P 4"),
            (Metric::ReverseFour, "-P 4 -R"),
            (Metric::Bidirectional, "--bidir"),
        ];
        for (metric, options) in more.into_iter().take(if all { more.len() } else { 1 }) {
            self.metrics
                .insert(metric, rate(&self.client(options).run()));
        }
    }

    fn datagrams(&mut self) {
        let before = self.arrived();
        let report = self
            .client(&format!("-u -b 0 -l {SMALL_DATAGRAM_LEN}"))
            .run();
        let per = 1e3 * f64::from(self.seconds);
        let sent = report["end"]["sum"]["packets"].as_f64().unwrap_or(0.0);
        self.metrics.insert(Metric::Sent, sent / per);
        let arrived = self.arrived() - before;
        self.metrics.insert(Metric::Received, arrived / per);
    }

    fn round_trips(&mut self) {
        let idle = self.ping(300, "0.003");
        let beside = self.client("").start(self.seconds + 2);
        // Let the stream ramp up to full speed.
        thread::sleep(Duration::from_millis(500));
        let loaded = self.ping(self.seconds * 100, "0.01");
        beside.stop();
        let kinds = [Metric::IdleMin, Metric::IdleMedian, Metric::IdleTail];
        self.insert_quantiles(kinds, &idle);
        let kinds = [Metric::LoadMin, Metric::LoadMedian, Metric::LoadTail];
        self.insert_quantiles(kinds, &loaded);
    }

    /// Measures throughput while all other hosts send to the first.
    fn fan_in(&mut self) {
        let to = self.network.container(self.lab, 0);
        let numbers = || (1..self.lab.hosts).map(|at| (at, PORT + u16::from(at)));
        let servers: Vec<_> = numbers()
            .map(|(_, port)| Server::start(&to, port))
            .collect();
        let clients: Vec<_> = numbers()
            .map(|(at, port)| {
                let client = Client {
                    from: self.network.container(self.lab, at),
                    to: self.network.address(0),
                    port,
                    options: String::new(),
                    seconds: self.seconds,
                };
                client.start(self.seconds)
            })
            .collect();
        let total = clients.into_iter().map(|run| rate(&run.report())).sum();
        drop(servers);
        self.metrics.insert(Metric::Tcp, total);
    }

    fn memory(&mut self) {
        let peaks = self.network.pids().into_iter().filter_map(|pid| {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
            let line = status.lines().find(|line| line.starts_with("VmHWM:"))?;
            line.split_whitespace().nth(1)?.parse::<f64>().ok()
        });
        if let Some(peak) = peaks.reduce(f64::max) {
            self.metrics.insert(Metric::Memory, peak * 1024.0 / 1e6);
        }
    }

    fn client(&self, options: &str) -> Client {
        Client {
            from: self.network.container(self.lab, 0),
            to: self.network.address(1),
            port: PORT,
            options: options.to_owned(),
            seconds: self.seconds,
        }
    }

    /// Returns round-trip times in microseconds.
    fn ping(&self, count: u32, interval: &str) -> Vec<f64> {
        let from = self.network.container(self.lab, 0);
        let to = self.network.address(1);
        let line =
            format!("ip netns exec {from} ping -n -W 1 -c {count} -i {interval} {to} || true");
        let printed = sh(&line);
        let times = printed.lines().filter_map(|line| {
            let time = line.split("time=").nth(1)?.split(' ').next()?;
            Some(time.parse::<f64>().ok()? * 1e3)
        });
        times.collect()
    }

    fn insert_quantiles(&mut self, metrics: [Metric; 3], values: &[f64]) {
        for (metric, fraction) in metrics.into_iter().zip([0.0, 0.5, 0.99]) {
            if let Some(value) = quantile(values, fraction) {
                self.metrics.insert(metric, value);
            }
        }
    }

    /// Returns the number of datagrams that reached the second container's UDP layer, including
    /// those dropped because the socket buffer was full.
    fn arrived(&self) -> f64 {
        let to = self.network.container(self.lab, 1);
        let snmp = sh(&format!("ip netns exec {to} cat /proc/net/snmp"));
        let mut lines = snmp.lines().filter(|line| line.starts_with("Udp:"));
        let names = lines.next().unwrap_or_default().split_whitespace();
        let values = lines.next().unwrap_or_default().split_whitespace();
        let wanted = names.zip(values).filter_map(|(name, value)| {
            let counts = ["InDatagrams", "RcvbufErrors"].contains(&name);
            value.parse::<f64>().ok().filter(|_| counts)
        });
        wanted.sum()
    }

    /// Returns the total CPU time of all daemons, in seconds.
    fn daemons(&self) -> f64 {
        let ticks = self.network.pids().into_iter().filter_map(|pid| {
            let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
            // The command name, in parentheses, may contain spaces (proc(5)).
            let (_, rest) = stat.rsplit_once(')')?;
            let fields: Vec<&str> = rest.split_whitespace().collect();
            let field = |at: usize| fields.get(at)?.parse::<f64>().ok();
            Some(field(11)? + field(12)?)
        });
        ticks.sum::<f64>() / TICKS_PER_SECOND
    }
}

/// Returns the machine's total busy CPU time, in seconds.
fn busy() -> f64 {
    let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
    let fields = stat.split_whitespace().skip(1).take(8);
    let fields: Vec<f64> = fields.filter_map(|field| field.parse().ok()).collect();
    // Exclude idle, iowait and steal time.
    let works = |at: usize| !matches!(at, 3 | 4 | 7);
    let used = fields.iter().enumerate().filter(|(at, _)| works(*at));
    used.map(|(_, field)| field).sum::<f64>() / TICKS_PER_SECOND
}

fn received(report: &Value, direction: &str, what: &str) -> f64 {
    report["end"][direction][what].as_f64().unwrap_or(0.0)
}

/// Returns the received throughput in Gb/s, summed over both directions.
fn rate(report: &Value) -> f64 {
    let directions = ["sum_received", "sum_received_bidir_reverse"];
    let rates = directions.map(|direction| received(report, direction, "bits_per_second"));
    rates.into_iter().sum::<f64>() / 1e9
}

struct Server(Child);

impl Server {
    fn start(namespace: &str, port: u16) -> Self {
        let server = inside(namespace, "iperf3")
            .args(["-s", "-p", &port.to_string()])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        let server = Self(server.expect("iperf3 is installed"));
        let listening = format!("ip netns exec {namespace} ss -Hltn sport = :{port}");
        wait_until("iperf3 listens", || !sh(&listening).is_empty());
        server
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

struct Client {
    from: String,
    to: String,
    port: u16,
    options: String,
    seconds: u32,
}

struct Running(Child);

impl Client {
    fn start(&self, seconds: u32) -> Running {
        let client = inside(&self.from, "iperf3")
            .args(["-J", "-c", &self.to, "-p", &self.port.to_string()])
            .args(["-t", &seconds.to_string()])
            .args(self.options.split_whitespace())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn();
        Running(client.expect("iperf3 is installed"))
    }

    fn run(&self) -> Value {
        let mut report = Value::Null;
        // Retry, because the server may still be busy with the previous client.
        wait_until("iperf3 succeeds", || {
            report = self.start(self.seconds).report();
            report["end"].is_object() && report["error"].is_null()
        });
        report
    }
}

impl Running {
    fn report(self) -> Value {
        let output = self.0.wait_with_output().expect("iperf3 ends");
        serde_json::from_slice(&output.stdout).unwrap_or(Value::Null)
    }

    fn stop(mut self) {
        let _ = self.0.wait();
    }
}
