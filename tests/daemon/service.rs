//! The daemon as a systemd service.

use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use crate::process::{Daemon, post};

/// Time allowed for the readiness notification on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
#[ignore = "needs root"]
fn readiness_is_signalled_once_plugin_sockets_listen() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("notify");
    let listener = UnixDatagram::bind(&path).unwrap();
    listener.set_read_timeout(Some(TIMEOUT)).unwrap();
    let variables = [("NOTIFY_SOCKET", path.to_str().unwrap())];
    let daemon = Daemon::start(&[], &variables);

    let mut buffer = [0; 64];
    let mut awaited = vec!["READY=1", "FDSTORE=1\nFDPOLL=0\nFDNAME=mesh-"];
    while !awaited.is_empty() {
        let length = listener.recv(&mut buffer).unwrap();
        awaited.retain(|start| !buffer[..length].starts_with(start.as_bytes()));
    }

    for name in ["weave", "weavemesh"] {
        let socket = daemon.path(&format!("run/docker/plugins/{name}.sock"));
        let response = post(&socket, "/Plugin.Activate", "{}");
        assert!(response.contains("NetworkDriver"), "{name}: {response}");
    }
}
