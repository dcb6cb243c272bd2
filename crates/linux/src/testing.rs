//! Helpers for tests that run in network namespaces.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use super::netns::NetNs;

/// Runs a test in a new network namespace. Needs root.
pub fn in_namespace(test: impl FnOnce() + Send) {
    NetNs::anonymous().unwrap().run(test).unwrap();
}

/// Runs a script in the current namespace, and returns its output. Every command must succeed.
pub fn sh(script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{script}: {error}");
    String::from_utf8(output.stdout).unwrap()
}

/// Polls `condition` until it holds. The timeout only detects a hang.
#[track_caller]
pub fn eventually(mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(120);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out");
        thread::sleep(Duration::from_millis(20));
    }
}

/// Runs `nft`, which must succeed without a complaint, and returns its output.
pub fn nft(arguments: &[&str]) -> String {
    let output = Command::new("nft").args(arguments).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && errors.is_empty(),
        "nft {arguments:?}: {errors}"
    );
    String::from_utf8(output.stdout).unwrap()
}

/// Saves the ruleset and loads it in one transaction, as `systemctl reload nftables` does.
pub fn reload_ruleset() {
    let saved = tempfile::NamedTempFile::new().unwrap();
    let script = format!("flush ruleset\n{}", nft(&["list ruleset"]));
    std::fs::write(saved.path(), script).unwrap();
    nft(&["-f", saved.path().to_str().unwrap()]);
}
