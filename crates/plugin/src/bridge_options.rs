//! The options of Docker's bridge driver, which a converted Compose file may still have.
//!
//! Most of them restrict access, so ignoring one would open what it has closed.

use thiserror::Error;
use weave_common::types::parse_bool;

/// The option that sets the host's address for the ports that name none.
pub const HOST_BINDING: &str = "com.docker.network.bridge.host_binding_ipv4";

/// The prefix of the driver's own options (moby, `libnetwork/drivers/bridge/labels.go`).
const PREFIX: &str = "com.docker.network.bridge.";

/// The options for the source address of outbound traffic (libnetwork `netlabel.HostIPv4`).
const SOURCE_OPTIONS: [&str; 2] = [
    "com.docker.network.host_ipv4",
    "com.docker.network.host_ipv6",
];

/// An option that changes what a bridge network does, and would have no effect on ours.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("the option {key}={value} works only on Docker's bridge; remove it, and {remedy}")]
pub struct BridgeOption {
    /// The option's full name.
    pub key: String,
    /// Its value.
    pub value: String,
    /// How to get the same effect.
    pub remedy: &'static str,
}

/// Checks one of a network's options.
///
/// # Errors
/// Fails for an option of the bridge driver, unless it has that driver's default value.
pub fn check(key: &str, value: &str) -> Result<(), BridgeOption> {
    let switch = parse_bool(value).ok();
    let remedy = match key.strip_prefix(PREFIX) {
        None if SOURCE_OPTIONS.contains(&key) => {
            "choose the source address with a rule on the host"
        }
        None => return Ok(()),

        Some("enable_icc" | "enable_ip_masquerade") if switch == Some(true) => return Ok(()),
        Some("inhibit_ipv4") if switch == Some(false) => return Ok(()),
        Some("gateway_mode_ipv4" | "gateway_mode_ipv6") if value == "nat" => return Ok(()),
        Some("host_binding_ipv4") if value == "0.0.0.0" => return Ok(()),

        Some("enable_icc") => "set the option works.weave.allow=none",
        Some("enable_ip_masquerade" | "inhibit_ipv4") => "make the network internal",
        Some("host_binding_ipv4") => "put that address in front of each published port",
        Some("gateway_mode_ipv4" | "gateway_mode_ipv6" | "trusted_host_interfaces") => {
            "make the network internal to isolate it, or route to it with `weave expose`"
        }
        Some("name") => "replace the firewall rules for that interface with network policy",
        Some(_) => "see `weave help compose`",
    };
    Err(BridgeOption {
        key: key.to_owned(),
        value: value.to_owned(),
        remedy,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_option_of_the_bridge_is_refused_unless_it_has_its_default() {
        for (name, default, other) in [
            ("enable_icc", "true", "false"),
            ("enable_ip_masquerade", "1", "0"),
            ("host_binding_ipv4", "0.0.0.0", "127.0.0.1"),
            ("gateway_mode_ipv6", "nat", "routed"),
        ] {
            let key = format!("{PREFIX}{name}");
            assert_eq!(check(&key, default), Ok(()));
            assert!(check(&key, other).is_err(), "{name}");
        }
        assert!(check(&format!("{PREFIX}added_in_future"), "true").is_err());
        assert!(check(SOURCE_OPTIONS[0], "192.0.2.1").is_err());
        assert_eq!(check("com.docker.network.driver.mtu", "1400"), Ok(()));
    }
}
