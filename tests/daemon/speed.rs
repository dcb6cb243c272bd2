//! CLI commands stay fast in a mesh of 100 peers.

use std::time::{Duration, Instant};

use weave_net::mesh::{Mesh, MeshConfig};

use crate::process::Daemon;

/// Maximum acceptable latency of a command.
const MAX_LATENCY: Duration = Duration::from_millis(50);

/// How long to keep sampling for one run below [`MAX_LATENCY`]. Retrying filters out noise from
/// other processes, while an inherently slow command still fails.
const SAMPLING_TIMEOUT: Duration = Duration::from_secs(60);

/// Number of samples from which the median is taken.
const SAMPLES: usize = 21;

const PEERS: usize = 100;

/// Time allowed for the mesh to form on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

#[test]
fn commands_are_fast_in_a_mesh_of_a_hundred_peers() {
    let args = ["--port", "7783", "--conn-limit", "0"];
    let Some(daemon) = Daemon::start(&args, &[]) else {
        return;
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let mut peers = Vec::new();
        for number in 0..PEERS {
            let config = MeshConfig {
                nickname: format!("peer{number}"),
                bind: Some([127, 0, 1, number as u8 + 1].into()),
                port: 7784,
                discovery: false,
                targets: vec![("test".to_owned(), vec!["127.0.0.1:7783".parse().unwrap()])],
                ..MeshConfig::default()
            };
            peers.push(Mesh::start(config, None));
        }
        let deadline = Instant::now() + TIMEOUT;
        while established(&daemon) < PEERS {
            assert!(Instant::now() < deadline, "the mesh did not form");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        for args in [
            &["status"][..],
            &["status", "connections"],
            &["status", "peers"],
            &["ps"],
            &["report", "--json"],
            &["report", "--format", "{{len .mesh.peers}}"],
            &["connect", "127.0.1.1:7784"],
            &["forget", "127.0.1.1:7784"],
            &["hide"],
        ] {
            assert_fast(&daemon, args);
        }
        for peer in peers {
            peer.stop().await;
        }
    });
}

fn assert_fast(daemon: &Daemon, args: &[&str]) {
    let begin = Instant::now();
    let mut times: Vec<_> = (0..SAMPLES).map(|_| time(daemon, args)).collect();
    times.sort_unstable();
    let (line, median) = (args.join(" "), times[SAMPLES / 2]);
    println!("weave {line}: fastest {:?}, median {median:?}", times[0]);
    // Release builds are measured on an idle machine, where the median must meet the limit too.
    if !cfg!(debug_assertions) {
        assert!(median < MAX_LATENCY, "weave {line}: {median:?}");
    }
    let mut fastest = times[0];
    while fastest >= MAX_LATENCY {
        let tried = begin.elapsed();
        assert!(
            tried < SAMPLING_TIMEOUT,
            "weave {line}: never below {fastest:?}"
        );
        fastest = fastest.min(time(daemon, args));
    }
}

fn time(daemon: &Daemon, args: &[&str]) -> Duration {
    let begin = Instant::now();
    let output = daemon.command(args);
    let took = begin.elapsed();
    assert!(output.status.success(), "{args:?}: {output:?}");
    took
}

fn established(daemon: &Daemon) -> usize {
    let output = daemon.command(&["status", "connections", "--json"]);
    let text = String::from_utf8_lossy(&output.stdout);
    text.matches("\"established\"").count()
}
