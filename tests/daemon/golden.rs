//! The daemon resumes from the state that earlier versions wrote; see `tests/golden/README.md`.

use std::fs;

use crate::process::Daemon;

#[test]
#[ignore = "needs root"]
fn state_of_earlier_versions_is_loaded() {
    let captures = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/state");
    for capture in fs::read_dir(captures).unwrap() {
        let capture = capture.unwrap().path();
        let peer = fs::read_to_string(capture.join("peer-id")).unwrap();
        let daemon = Daemon::start_from(Some(&capture), &[], &[]);
        for (command, expected) in [
            ("report --format {{.mesh.id}}", peer.trim()),
            ("ipam lookup low", "10.32.0.77/12"),
            ("ipam lookup high", "10.47.0.77/12"),
            ("status ipam", "host2"),
            ("status networks", "10.32.0.0/12"),
            ("ps weave:expose", "10.99.0.1/24"),
            ("dns-lookup golden", "203.0.113.1"),
            ("status targets", "192.0.2.9:7000"),
            ("status connections", "192.168.77.2:6783"),
            ("env", "the proxy is off"),
        ] {
            daemon.wait_for_output(command, expected);
        }
        let report = daemon.command(&["report", "--json"]).stdout;
        let report = String::from_utf8(report).unwrap();
        assert!(!report.contains("invalid state file"), "{report}");
    }
}
