//! Makes Engines before 28 forward connections to the gateways, with one rule in their own chain.
//!
//! Docker puts the rules for `-p` into the same chain, so our rule also runs after `DOCKER-USER`.
//! Docker flushes the chain when it starts. The rule is written with the host's `iptables` program,
//! which may use either the legacy or the nftables backend.

use std::fs;
use std::process::{Command, Stdio};

use tracing::debug;
use weave_linux::interfaces::UPLINK_BRIDGE;
use weave_linux::ip_version::IpVersion;

use crate::uplink::UplinkNetwork;

const CHAIN: &str = "DOCKER";
const RULE: [&str; 8] = [
    "-o",
    UPLINK_BRIDGE,
    "-m",
    "conntrack",
    "--ctstate",
    "DNAT",
    "-j",
    "ACCEPT",
];

/// How long `iptables` waits for another instance to finish, in seconds.
pub const LOCK_TIMEOUT: &str = "2";

/// Adds the rule wherever Docker's chain exists and lacks it. This blocks.
///
/// Failures are only logged, since the probes tell whether the rule was needed.
pub fn allow(network: UplinkNetwork) {
    for program in programs(IpVersion::all(network == UplinkNetwork::DualStack)) {
        if !run(&program, "-C") && run(&program, "-I") {
            debug!(program, "allowed connections to the gateways");
        }
    }
}

/// Removes the rule wherever it exists. This blocks.
pub fn revoke() {
    for program in programs(&IpVersion::BOTH) {
        run(&program, "-D");
    }
}

/// Returns the programs for the filter tables that Docker may be using.
pub fn programs(versions: &[IpVersion]) -> Vec<String> {
    let mut programs = Vec::new();
    for version in versions {
        let family = match version {
            IpVersion::V4 => "ip",
            IpVersion::V6 => "ip6",
        };
        programs.push(format!("{family}tables"));

        // dockerd may find the legacy variant through a different `PATH`. Use that variant only if
        // its filter table exists, because running it would create the table.
        let tables = fs::read_to_string(format!("/proc/net/{family}_tables_names"));
        if tables.is_ok_and(|tables| tables.lines().any(|table| table == "filter")) {
            programs.push(format!("{family}tables-legacy"));
        }
    }
    programs
}

/// Applies an operation to the rule, and returns whether that has succeeded.
fn run(program: &str, operation: &str) -> bool {
    let status = Command::new(program)
        .args(["-w", LOCK_TIMEOUT, operation, CHAIN])
        .args(RULE)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();

    status
        .inspect_err(|error| debug!(program, %error, "failed to run iptables"))
        .is_ok_and(|status| status.success())
}
