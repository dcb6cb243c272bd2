//! Advice that several commands give. Most of it depends on which tools this host has.

use std::env;
use std::path::Path;

/// The file to which init scripts without systemd send dockerd's output.
const DOCKER_LOG_FILE: &str = "/var/log/docker.log";

/// Returns where to find the output of dockerd, which includes that of the plugin.
pub(super) fn docker_log() -> String {
    if has_systemd() {
        "run: journalctl -t dockerd -t docker.dockerd".to_owned()
    } else if Path::new(DOCKER_LOG_FILE).exists() {
        format!("see {DOCKER_LOG_FILE}")
    } else {
        "see the output of dockerd".to_owned()
    }
}

/// Returns how to stop a daemon that is not the plugin. `verb` is the one for `systemctl`.
pub(super) fn stop_service(verb: &str) -> String {
    if has_systemd() {
        format!("if it is a service, run: systemctl {verb} weave")
    } else {
        "stop the process `weave daemon`, or the service that runs it".to_owned()
    }
}

/// Returns where to find the log of a daemon that is not the plugin.
pub(super) fn service_log() -> &'static str {
    if has_systemd() {
        "if it is a service, run: journalctl -u weave"
    } else {
        "see the output of the process `weave daemon`"
    }
}

/// Returns how to run `command` as root.
pub(super) fn as_root(command: &str) -> String {
    if has_command("sudo") {
        format!("try: sudo {command}")
    } else {
        format!("as root, run: {command}")
    }
}

/// Returns whether a shell would find the program `name`.
pub(super) fn has_command(name: &str) -> bool {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path).any(|directory| directory.join(name).is_file())
}

/// Returns whether systemd manages this host (sd_booted(3)). Its tools are often installed where it
/// does not.
fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}
