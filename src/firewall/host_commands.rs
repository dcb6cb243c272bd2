//! Builds the commands that open a port in the firewall that this host uses.
//!
//! The daemon cannot open the port itself. An `accept` in its own nftables table does not override
//! a `drop` in another, and it does not modify the tables of other programs.

use std::fs;
use std::net::SocketAddrV4;
use std::path::Path;

use crate::config::Paths;
use crate::linux::nftables::{self, Family, FilterChain, Hook};

/// The name of firewalld's table. While it reloads, it has a second one with this prefix.
const FIREWALLD: &str = "firewalld";

/// The host's firewall configuration for one hook, as far as it determines the commands.
#[derive(Debug, Clone)]
pub(crate) struct HostFirewall {
    hook: Hook,
    /// Whether ufw is enabled. It then manages the iptables rules.
    has_ufw: bool,
    /// The command for the iptables-legacy filter table, if that table is loaded.
    legacy_iptables: Option<&'static str>,
    /// The nftables chains of other programs on the hook.
    chains: Vec<FilterChain>,
}

impl HostFirewall {
    /// Inspects the firewall at `hook`, which is [`Hook::Input`] or [`Hook::Output`].
    pub(crate) fn detect(paths: &Paths, hook: Hook) -> Self {
        let on_host = |path| paths.resolve(Path::new(path));
        let has_line = |path: &Path, wanted| {
            fs::read_to_string(path).is_ok_and(|text| text.lines().any(|line| line == wanted))
        };

        // Before iptables 1.8 there was only one variant, without a suffix.
        let legacy_command = if on_host("/usr/sbin/iptables-legacy").exists() {
            "iptables-legacy"
        } else {
            "iptables"
        };
        let has_legacy_table = has_line(Path::new("/proc/net/ip_tables_names"), "filter");

        let mut chains = nftables::filter_chains(hook).unwrap_or_default();
        chains.retain(|chain| !chain.table.starts_with("weave-"));

        Self {
            hook,
            has_ufw: has_line(&on_host("/etc/ufw/ufw.conf"), "ENABLED=yes"),
            legacy_iptables: has_legacy_table.then_some(legacy_command),
            chains,
        }
    }

    /// Returns whether firewalld filters at the hook.
    pub(crate) fn has_firewalld(&self) -> bool {
        let mut chains = self.chains.iter();
        chains.any(|chain| chain.table.starts_with(FIREWALLD))
    }

    /// Returns a shell command line that allows UDP and TCP to `address`.
    ///
    /// A packet must pass every chain on the hook, so there is a command for each one.
    pub(crate) fn allow(&self, address: SocketAddrV4) -> String {
        let mut commands: Vec<_> = self
            .chains
            .iter()
            .filter_map(|chain| self.allow_in(chain, address))
            .collect();
        if let Some(legacy) = self.legacy_iptables {
            commands.push(self.iptables(legacy, address));
        }

        // If no firewall was recognised, iptables is the best guess.
        if commands.is_empty() {
            commands.push(self.iptables("iptables", address));
        }

        // One command of ufw or firewalld can cover several chains.
        commands.sort();
        commands.dedup();
        commands.join(" && ")
    }

    /// Returns the command that allows `address` in `chain`, or `None` if none is needed.
    fn allow_in(&self, chain: &FilterChain, address: SocketAddrV4) -> Option<String> {
        let FilterChain { table, name, .. } = chain;

        // iptables-nft cannot list a table that contains rules added with `nft`.
        if chain.family == Family::Ipv4 && name == self.iptables_chain() {
            if table != "filter" {
                return None;
            }
            return Some(self.iptables("iptables", address));
        }

        // The rich rules of firewalld apply to input only, and it accepts all output by default.
        if table.starts_with(FIREWALLD) {
            if self.hook != Hook::Input {
                return None;
            }
            return Some(firewalld(address));
        }

        let ip = address.ip();
        let port = address.port();
        let family = if chain.family == Family::Inet {
            "inet"
        } else {
            "ip"
        };
        Some(format!(
            "nft insert rule {family} {table} {name} ip daddr {ip} \
             meta l4proto '{{ udp, tcp }}' th dport {port} accept"
        ))
    }

    fn iptables(&self, command: &str, address: SocketAddrV4) -> String {
        let ip = address.ip();
        let port = address.port();

        if self.has_ufw {
            let direction = if self.hook == Hook::Input {
                "in"
            } else {
                "out"
            };
            return format!("ufw allow {direction} to {ip} port {port}");
        }

        let chain = self.iptables_chain();
        ["udp", "tcp"]
            .map(|protocol| {
                format!("{command} -I {chain} -d {ip} -p {protocol} --dport {port} -j ACCEPT")
            })
            .join(" && ")
    }

    fn iptables_chain(&self) -> &'static str {
        if self.hook == Hook::Input {
            "INPUT"
        } else {
            "OUTPUT"
        }
    }
}

fn firewalld(address: SocketAddrV4) -> String {
    let ip = address.ip();
    let port = address.port();

    let [udp, tcp] = ["udp", "tcp"].map(|protocol| {
        format!(
            "--add-rich-rule='rule family=ipv4 destination address={ip} \
             port port={port} protocol={protocol} accept'"
        )
    });
    format!("firewall-cmd --permanent {udp} {tcp} && firewall-cmd --reload")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn firewall(chains: &[(Family, &str, &str)]) -> HostFirewall {
        let chain = |&(family, table, name): &(Family, &str, &str)| FilterChain {
            family,
            table: table.to_owned(),
            name: name.to_owned(),
        };
        HostFirewall {
            hook: Hook::Input,
            has_ufw: false,
            legacy_iptables: None,
            chains: chains.iter().map(chain).collect(),
        }
    }

    fn allow(firewall: &HostFirewall) -> String {
        firewall.allow("172.17.0.1:53".parse().unwrap())
    }

    #[test]
    fn iptables_rules_use_the_front_end_that_manages_them() {
        let mut firewall = firewall(&[
            (Family::Ipv4, "filter", "INPUT"),
            (Family::Ipv4, "mangle", "INPUT"),
        ]);
        assert_eq!(
            allow(&firewall),
            "iptables -I INPUT -d 172.17.0.1 -p udp --dport 53 -j ACCEPT && \
             iptables -I INPUT -d 172.17.0.1 -p tcp --dport 53 -j ACCEPT"
        );
        firewall.legacy_iptables = Some("iptables-legacy");
        assert!(allow(&firewall).contains("iptables-legacy -I INPUT"));
        firewall.has_ufw = true;
        assert_eq!(allow(&firewall), "ufw allow in to 172.17.0.1 port 53");
    }

    #[test]
    fn every_nftables_chain_gets_a_command() {
        let commands = allow(&firewall(&[
            (Family::Inet, "firewalld", "filter_INPUT"),
            (Family::Inet, "firewalld_policy_drop", "filter_input"),
            (Family::Inet, "site", "incoming"),
        ]));
        assert!(!commands.contains("policy_drop"));
        assert!(commands.starts_with("firewall-cmd --permanent --add-rich-rule="));
        assert!(commands.contains("--reload && nft insert rule inet site incoming ip daddr"));
    }
}
