//! Measures IP allocation throughput and the cost of a large ring.
//!
//! Concurrent clients call a real daemon over its plugin socket, as the Docker Engine does. The
//! daemon keeps its state on disk.
//!
//! Run as root with `make bench NAME=ipam`. The thresholds assume an idle machine. With
//! `IPAM_BENCH_BOUNDS=off`, missing them is not a failure.

#![allow(clippy::unwrap_used, reason = "a panic fails the benchmark")]

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

#[path = "../tests/support/ipam_ring.rs"]
mod ipam_ring;

/// Number of concurrent clients.
const CLIENTS: usize = 8;

/// Number of calls per measurement.
const CALLS: usize = 40_000;

/// Number of addresses already allocated in the first and second measurement.
const FEW: usize = 100;
const MANY: usize = 100_000;

/// Minimum number of calls per second.
const MIN_CALLS_PER_SECOND: f64 = 10_000.0;
/// Minimum ratio between the throughput of the second and the first measurement.
const MIN_THROUGHPUT_RATIO: f64 = 0.9;

fn main() -> ExitCode {
    let daemon = Daemon::start();
    let pool = daemon.pool();
    daemon.request(&pool, FEW);
    let (few, granted) = daemon.measure(&pool);
    println!("{CLIENTS} clients, {FEW} addresses owned: {few:.0} RequestAddress calls per second");
    daemon.release(&pool, granted);
    daemon.request(&pool, MANY - FEW);
    let (many, _) = daemon.measure(&pool);
    println!(
        "{CLIENTS} clients, {MANY} addresses owned: {many:.0} RequestAddress calls per second"
    );
    drop(daemon);
    let ring = ipam_ring::converge(1000, 100);
    println!("{ring}");
    let bounds = [
        (
            few >= MIN_CALLS_PER_SECOND && many >= MIN_CALLS_PER_SECOND,
            format!("at least {MIN_CALLS_PER_SECOND} calls per second"),
        ),
        (
            many >= few * MIN_THROUGHPUT_RATIO,
            format!("a throughput ratio of at least {MIN_THROUGHPUT_RATIO} with many addresses"),
        ),
        (ring.within_bounds(), "a ring within its bounds".to_owned()),
    ];
    let missed: Vec<&String> = bounds
        .iter()
        .filter(|(met, _)| !met)
        .map(|(_, what)| what)
        .collect();
    if missed.is_empty() || std::env::var("IPAM_BENCH_BOUNDS").is_ok_and(|v| v == "off") {
        return ExitCode::SUCCESS;
    }
    for bound in missed {
        eprintln!("missed: {bound}");
    }
    ExitCode::FAILURE
}

/// A daemon with its own network namespace and state directory.
struct Daemon {
    process: Child,
    socket: PathBuf,
    _dir: tempfile::TempDir,
}

impl Daemon {
    fn start() -> Self {
        // Keep the state next to the binary, which is on disk. The temporary directory may be a
        // tmpfs.
        let binary = env!("CARGO_BIN_EXE_weave");
        let beside = Path::new(binary).parent().unwrap();
        let dir = tempfile::tempdir_in(beside).unwrap();
        for below in ["run/docker/plugins", "var/lib"] {
            std::fs::create_dir_all(dir.path().join(below)).unwrap();
        }
        let process = Command::new("unshare")
            .args(["-n", "-m", "--", "sh", "-c"])
            .arg("mount --bind \"$WEAVE_HOST_ROOT/run\" \"$WEAVE_HOST_ROOT/run\" && mount --make-shared \"$WEAVE_HOST_ROOT/run\" && ip link set lo up && exec \"$0\" daemon --legacy-sockets weavemesh --ipalloc-init consensus=1 --log-level error")
            .arg(binary)
            .env("WEAVE_HOST_ROOT", dir.path())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let socket = dir.path().join("run/docker/plugins/weavemesh.sock");
        let deadline = Instant::now() + Duration::from_secs(10);
        while UnixStream::connect(&socket).is_err() {
            assert!(
                Instant::now() < deadline,
                "timed out waiting for the plugin socket"
            );
            std::thread::sleep(Duration::from_millis(10));
        }
        Self {
            process,
            socket,
            _dir: dir,
        }
    }

    fn pool(&self) -> String {
        let request =
            json!({"AddressSpace": "weavelocal", "Options": {"works.weave.network": "weave"}});
        let response = Client::new(&self.socket).call("RequestPool", &request);
        response["PoolID"].as_str().unwrap().to_owned()
    }

    /// Allocates `count` addresses and returns them.
    fn request(&self, pool: &str, count: usize) -> Vec<String> {
        let body = json!({"PoolID": pool, "Address": ""});
        self.in_parallel(count, |client, _| {
            let response = client.call("RequestAddress", &body);
            let address = response["Address"].as_str();
            let address = address.unwrap_or_else(|| panic!("{response}"));
            address.split('/').next().unwrap_or_default().to_owned()
        })
    }

    fn release(&self, pool: &str, addresses: Vec<String>) {
        self.in_parallel(addresses.len(), |client, nth| {
            let body = json!({"PoolID": pool, "Address": addresses[nth]});
            client.call("ReleaseAddress", &body)
        });
    }

    fn measure(&self, pool: &str) -> (f64, Vec<String>) {
        let begin = Instant::now();
        let granted = self.request(pool, CALLS);
        let speed = CALLS as f64 / begin.elapsed().as_secs_f64();
        let mut unique = granted.clone();
        unique.sort();
        unique.dedup();
        assert_eq!(
            unique.len(),
            granted.len(),
            "an address was allocated twice"
        );
        (speed, granted)
    }

    fn in_parallel<T: Send>(
        &self,
        count: usize,
        call: impl Fn(&mut Client, usize) -> T + Sync,
    ) -> Vec<T> {
        std::thread::scope(|scope| {
            let clients: Vec<_> = (0..CLIENTS)
                .map(|first| {
                    let call = &call;
                    scope.spawn(move || {
                        let mut client = Client::new(&self.socket);
                        (first..count)
                            .step_by(CLIENTS)
                            .map(|nth| call(&mut client, nth))
                            .collect::<Vec<T>>()
                    })
                })
                .collect();
            let responses = clients
                .into_iter()
                .flat_map(|client| client.join().unwrap());
            responses.collect()
        })
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// A persistent connection to the plugin socket, like the Engine's.
struct Client(BufReader<UnixStream>);

impl Client {
    fn new(socket: &Path) -> Self {
        Self(BufReader::new(UnixStream::connect(socket).unwrap()))
    }

    fn call(&mut self, method: &str, body: &Value) -> Value {
        let body = body.to_string();
        let message = format!(
            "POST /IpamDriver.{method} HTTP/1.1\r\nHost: plugin.moby.localhost\r\n\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        self.0.get_mut().write_all(message.as_bytes()).unwrap();
        let mut length = 0;
        loop {
            let mut line = String::new();
            self.0.read_line(&mut line).unwrap();
            if line.trim_end().is_empty() {
                break;
            }
            if let Some((name, value)) = line.split_once(':')
                && name.eq_ignore_ascii_case("content-length")
            {
                length = value.trim().parse().unwrap();
            }
        }
        let mut response = vec![0; length];
        self.0.read_exact(&mut response).unwrap();
        serde_json::from_slice(&response).unwrap()
    }
}
