//! CLI commands work in a mesh of 100 peers.

use std::time::{Duration, Instant};

use weave_mesh::password::PasswordKey;
use weave_mesh::{Mesh, MeshConfig};

use crate::process::Daemon;

const PEERS: usize = 100;

/// Time allowed for the mesh to form on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

#[test]
#[ignore = "needs root"]
fn commands_succeed_in_a_mesh_of_a_hundred_peers() {
    let args = ["--port", "7783", "--conn-limit", "0"];
    let password = PasswordKey([1; 32]).token();
    let daemon = Daemon::start(&args, &[("WEAVE_PASSWORD", password.reveal())]);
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
                password: Some(weave_mesh::password::PasswordKeys::derive(&password).unwrap()),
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
            let output = daemon.command(args);
            assert!(output.status.success(), "{args:?}: {output:?}");
        }
        for peer in peers {
            peer.stop().await;
        }
    });
}

fn established(daemon: &Daemon) -> usize {
    let output = daemon.command(&["status", "connections", "--json"]);
    let text = String::from_utf8_lossy(&output.stdout);
    text.matches("\"established\"").count()
}
