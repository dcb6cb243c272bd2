//! Finds the process that has bound a port, as `ss -p` does.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::ops::RangeInclusive;
use std::path::PathBuf;

use super::processes;

/// `TCP_LISTEN`, and `TCP_CLOSE` for an unconnected UDP socket, as proc_net(5) prints them.
const SERVING_STATES: [&str; 2] = ["0A", "07"];

/// Returns the name of another process that serves one of `ports` in this thread's network
/// namespace. `protocol` is `tcp` or `udp`.
///
/// Blocks the thread while it reads the descriptors of all processes.
pub fn process_name(protocol: &str, ports: &RangeInclusive<u16>) -> Option<String> {
    let mut sockets = BTreeSet::new();
    for suffix in ["", "6"] {
        if let Ok(table) = File::open(format!("/proc/thread-self/net/{protocol}{suffix}")) {
            let rows = BufReader::new(table).lines().map_while(Result::ok);
            sockets.extend(rows.filter_map(|row| serving_socket(&row, ports)));
        }
    }
    if sockets.is_empty() {
        return None;
    }

    for pid in processes::all().filter(|pid| *pid != std::process::id()) {
        let Ok(descriptors) = fs::read_dir(format!("/proc/{pid}/fd")) else {
            continue;
        };
        for descriptor in descriptors.flatten() {
            if fs::read_link(descriptor.path()).is_ok_and(|target| sockets.contains(&target)) {
                let name = fs::read(format!("/proc/{pid}/comm")).ok()?;
                return Some(name.trim_ascii().escape_ascii().to_string());
            }
        }
    }
    None
}

/// Returns the target of a descriptor's link for the socket in `row`, if it serves one of `ports`.
fn serving_socket(row: &str, ports: &RangeInclusive<u16>) -> Option<PathBuf> {
    let fields: Vec<_> = row.split_whitespace().collect();
    let [_, local, _, state, _, _, _, _, _, inode, ..] = fields[..] else {
        return None;
    };

    let port = u16::from_str_radix(local.split_once(':')?.1, 16).ok()?;
    let is_serving = ports.contains(&port) && SERVING_STATES.contains(&state);
    is_serving.then(|| format!("socket:[{inode}]").into())
}
