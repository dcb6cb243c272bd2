//! The daemon resumes from the state that earlier versions wrote; see `tests/golden/README.md`.

use std::fs;
use std::path::{Path, PathBuf};

use crate::process::Daemon;

fn captures() -> Vec<PathBuf> {
    let captures = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/state");
    let captures = fs::read_dir(captures).unwrap();
    captures.map(|capture| capture.unwrap().path()).collect()
}

fn assert_whole(daemon: &Daemon, capture: &Path) {
    let peer = fs::read_to_string(capture.join("peer-id")).unwrap();
    for (command, expected) in [
        ("report --format {{.mesh.id}}", peer.trim()),
        ("ipam lookup low", "10.32.0.77/12"),
        ("ipam lookup high", "10.47.0.77/12"),
        ("status ipam", "host2"),
        ("ps weave:expose", "10.99.0.1/24"),
        ("dns-lookup golden", "203.0.113.1"),
        ("status targets", "192.0.2.9:7000"),
        ("status connections", "192.168.77.2:6783"),
    ] {
        daemon.wait_for_output(command, expected);
    }

    // A host with only the plugin has neither the local network `weave` nor the proxy.
    let has = |file| capture.join("var/lib/weave").join(file).exists();
    if has("launch.json") && !has("plugin.json") {
        daemon.wait_for_output("status networks", "10.32.0.0/12");
        daemon.wait_for_output("env", "the proxy is off");
    }

    // The first capture predates this file.
    if !capture.ends_with("3.0.0") {
        let expected = fs::read_to_string(capture.join("expected.txt")).unwrap();
        for line in expected.lines() {
            let (command, expected) = line.split_once('\t').unwrap();
            daemon.wait_for_output(command, expected);
        }
    }

    let report = daemon.command(&["report", "--json"]).stdout;
    let report = String::from_utf8(report).unwrap();
    assert!(!report.contains("state-unreadable"), "{report}");
}

/// Asserts that the daemon has written no kind of file that all captures lack.
fn assert_captured(daemon: &Daemon) {
    for directory in ["var/lib/weave", "var/lib/weave/ipam"] {
        for file in fs::read_dir(daemon.path(directory)).unwrap() {
            let path = Path::new(directory).join(file.unwrap().file_name());
            let is_passing = path
                .extension()
                .is_some_and(|last| last == "original" || last == "new");
            let is_captured = captures()
                .iter()
                .any(|capture| capture.join(&path).exists());
            assert!(
                is_passing || is_captured,
                "no capture has {}",
                path.display()
            );
        }
    }
}

#[test]
#[ignore = "needs root"]
fn state_of_earlier_versions_is_loaded() {
    for capture in captures() {
        println!("{}", capture.display());
        let daemon = Daemon::start_from(Some(&capture), &[], &[]);
        assert_whole(&daemon, &capture);
        assert_captured(&daemon);
    }
}

#[test]
#[ignore = "needs root"]
fn every_damaged_file_is_kept_and_reported() {
    // These are read only by the plugin or the command or not at all, or the daemon finds their content again.
    let exempt = [
        "chosen-networks.json",
        "launch.json",
        "docker-data-root.json",
        "ipv6-forwarding.json",
        "logged-outages.json",
        "rebuilt-hosts.json",
        "scope-restarts.json",
        "service-faults.json",
    ];
    let capture = captures()
        .into_iter()
        .find(|capture| capture.ends_with("f0543944-swarm"));

    let mut names = vec!["password.json".to_owned()];
    for file in fs::read_dir(capture.unwrap().join("var/lib/weave")).unwrap() {
        let name = file.unwrap().file_name().into_string().unwrap();
        if name.ends_with(".json") && !exempt.contains(&name.as_str()) {
            names.push(name);
        }
    }
    assert!(names.len() > 10);

    // The status lists at most ten warnings with one code.
    names.sort();
    for damaged in names.chunks(10) {
        assert_kept_and_reported(damaged);
    }
}

fn assert_kept_and_reported(damaged: &[String]) {
    let root = tempfile::tempdir().unwrap();
    let state = root.path().join("var/lib/weave");
    fs::create_dir_all(&state).unwrap();
    for name in damaged {
        fs::write(state.join(name), "[{").unwrap();
    }

    let daemon = Daemon::start_from(Some(root.path()), &[], &[]);
    for name in damaged {
        daemon.wait_for_output("report --format {{.own_warnings}}", &format!("/{name}"));
    }
    daemon.command(&["dns-add", "203.0.113.1", "-h", "new"]);
    for name in damaged {
        let path = daemon.path(&format!("var/lib/weave/{name}"));
        let places = [path.clone(), path.with_added_extension("damaged")];
        let mut contents = places.iter().flat_map(fs::read_to_string);
        assert!(contents.any(|content| content == "[{"), "{name}");
    }
}
