//! A stub resolver for the host names of peers.
//!
//! It follows glibc's lookup rules, and rereads the host's `/etc/hosts` and `/etc/resolv.conf` for
//! every lookup. The C library's resolver is not used, because a static binary has no NSS.

pub(crate) mod client;
mod files;
mod servers;

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::path::Path;

use thiserror::Error;

use self::files::Configuration;
pub use self::files::{DNS_PORT, MAX_SERVERS, name_servers};
use self::servers::Lookup;
use crate::config::Paths;

/// The host's resolver configuration (resolv.conf(5)).
const RESOLV_CONF: &str = "/etc/resolv.conf";

/// The host's static table of host names (hosts(5)).
const HOSTS: &str = "/etc/hosts";

/// An error from resolving a host name.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ResolveError {
    /// The name does not exist or has no addresses.
    #[error("cannot resolve {0}: not found in /etc/hosts or DNS")]
    Unknown(String),
    /// A DNS server refused the query or could not determine whether the name exists.
    #[error("cannot resolve {name}: DNS query failed: {reason}")]
    Refused {
        /// The name being resolved.
        name: String,
        /// The server and its error.
        reason: String,
    },
    /// No DNS server responded.
    #[error("cannot resolve {name}: not in /etc/hosts, and no DNS server responded: {servers}")]
    NoResponse {
        /// The name being resolved.
        name: String,
        /// The servers that were queried, separated by commas.
        servers: String,
    },
}

/// Resolves host names using the host's configuration.
#[derive(Debug, Clone)]
pub struct Resolver {
    paths: Paths,
}

impl Resolver {
    /// Creates a resolver that locates the host's files through `paths`.
    pub const fn new(paths: Paths) -> Self {
        Self { paths }
    }

    /// Returns the current contents of the host's `resolv.conf`, or an empty string if it is
    /// unreadable.
    pub fn resolv_conf(&self) -> String {
        self.read(RESOLV_CONF)
    }

    /// Resolves `name` to its IPv4 and IPv6 addresses.
    ///
    /// # Errors
    /// Fails if the name has no addresses, or if the DNS servers fail or do not respond.
    pub async fn look_up(&self, name: &str) -> Result<BTreeSet<IpAddr>, ResolveError> {
        // An entry in the hosts file overrides DNS for both address families.
        let from_hosts = files::addresses_in(&self.read(HOSTS), name);
        if !from_hosts.is_empty() {
            return Ok(from_hosts);
        }
        let hostname = nix::unistd::gethostname().unwrap_or_default();
        let configuration = Configuration::parse(&self.resolv_conf(), &hostname.to_string_lossy());
        let mut refusal = None;
        for full_name in configuration.full_names(name) {
            match servers::look_up(&configuration.servers, &full_name).await {
                Lookup::Found(addresses) => return Ok(addresses),
                Lookup::NotFound => {}
                Lookup::Refused(reason) => refusal = Some(reason),
                // Trying the remaining search domains would only time out again.
                Lookup::NoResponse => {
                    let servers = configuration.servers.iter().map(|s| s.ip().to_string());
                    return Err(ResolveError::NoResponse {
                        name: name.to_owned(),
                        servers: servers.collect::<Vec<_>>().join(", "),
                    });
                }
            }
        }
        Err(match refusal {
            None => ResolveError::Unknown(name.to_owned()),
            Some(reason) => ResolveError::Refused {
                name: name.to_owned(),
                reason,
            },
        })
    }

    /// Reads a file on the host. Returns an empty string if it cannot be read.
    pub fn read(&self, file: &str) -> String {
        let bytes = fs::read(self.paths.resolve(Path::new(file)));
        String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned()
    }
}

#[cfg(test)]
mod tests;
