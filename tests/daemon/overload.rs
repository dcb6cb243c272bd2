//! Docker's requests are served while clients flood the status server or hold idle connections.

use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use crate::process::{Daemon, connect, get, post};
use crate::stopwatch::Stopwatch;

/// A plugin request that takes this long was blocked by the other clients; it normally takes
/// milliseconds.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Number of idle connections, which exceeds the servers' connection limit.
const IDLE_CONNECTIONS: usize = 100;

#[test]
#[ignore = "needs root"]
fn docker_is_served_under_status_load() {
    let sockets = [("WEAVE_LEGACY_SOCKETS", "weavemesh")];
    let daemon = Daemon::start(&[], &sockets);
    let control = daemon.path("run/weave/control.sock");
    let docker = daemon.path("run/docker/plugins/weavemesh.sock");
    let ended = AtomicBool::new(false);
    let answered = AtomicUsize::new(0);
    thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                while !ended.load(Ordering::Relaxed) {
                    assert!(get("/report").starts_with("HTTP/1.1 200"));
                    answered.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        // Stops the threads even if an assertion fails.
        let _end = SetOnDrop(&ended);
        while answered.load(Ordering::Relaxed) < 4 {
            thread::yield_now();
        }
        attach_and_detach(&docker);
    });
    // Idle connections occupy every connection slot.
    let _silent: Vec<_> = (0..IDLE_CONNECTIONS).map(|_| connect()).collect();
    let _quiet: Vec<_> = (0..IDLE_CONNECTIONS)
        .map(|_| UnixStream::connect(&control).unwrap())
        .collect();
    attach_and_detach(&docker);
}

/// Sets a flag when dropped.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Makes the plugin requests that attach and detach a container.
fn attach_and_detach(docker: &std::path::Path) {
    let network = r#""NetworkID":"6e6574776f726b""#;
    let endpoint = format!(r#"{network},"EndpointID":"656e64706f696e74""#);
    let pool = r#"[{"AddressSpace":"","Pool":"10.77.0.0/24","Gateway":"10.77.0.1/24"}]"#;
    for (call, body) in [
        ("GetCapabilities", String::new()),
        (
            "CreateNetwork",
            format!(r#"{{{network},"Options":{{}},"IPv4Data":{pool},"IPv6Data":[]}}"#),
        ),
        (
            "CreateEndpoint",
            format!(r#"{{{endpoint},"Interface":{{"Address":"10.77.0.2/24"}},"Options":{{}}}}"#),
        ),
        (
            "Join",
            format!(r#"{{{endpoint},"SandboxKey":"/run/docker/netns/c","Options":{{}}}}"#),
        ),
        ("Leave", format!("{{{endpoint}}}")),
        ("DeleteEndpoint", format!("{{{endpoint}}}")),
        ("DeleteNetwork", format!("{{{network}}}")),
    ] {
        let begin = Stopwatch::start();
        let response = post(docker, &format!("/NetworkDriver.{call}"), &body);
        let took = begin.elapsed();
        println!("{call}: {took:?}");
        assert!(response.starts_with("HTTP/1.1 200"), "{call}: {response}");
        assert!(took < TIMEOUT, "{call}: {took:?}");
    }
}
