//! A stub resolver for the host names of peers.
//!
//! It follows glibc's lookup rules, and rereads the host's `/etc/hosts` and `/etc/resolv.conf` for
//! every lookup. The C library's resolver is not used, because a static binary has no NSS.
//!
//! Start reading at [`Resolver`]. weaveDNS also uses [`client`] and [`message`] to forward queries.

pub mod client;
mod container;
mod files;
pub mod message;
mod servers;

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use thiserror::Error;
use tokio::time::Instant;
use tracing::debug;
use weave_common::paths::Paths;
use weave_common::text;

use self::files::Configuration;
pub use self::files::{DNS_PORT, MAX_SERVERS, name_servers};
use self::servers::Lookup;

/// The host's resolver configuration (resolv.conf(5)).
const RESOLV_CONF: &str = "/etc/resolv.conf";

/// The host's static table of host names (hosts(5)).
const HOSTS: &str = "/etc/hosts";

/// How long after the start of a lookup another search domain is tried.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(10);

/// An error from resolving a host name.
#[derive(Debug, Error)]
pub enum ResolveError {
    /// The name does not exist or has no addresses.
    #[error("cannot resolve {0}: not found in /etc/hosts or DNS")]
    Unknown(String),
    /// A DNS server refused the query or could not determine whether the name exists.
    #[error("cannot resolve {name}: DNS query failed: {reason}")]
    Refused {
        /// The name that was looked up.
        name: String,
        /// The server and its error.
        reason: String,
    },
    /// No DNS server responded.
    #[error("cannot resolve {name}: not in /etc/hosts, and no DNS server responded: {servers}")]
    NoResponse {
        /// The name that was looked up.
        name: String,
        /// The servers that were queried, separated by commas.
        servers: String,
    },
}

/// Resolves host names using the host's configuration.
#[derive(Debug, Clone)]
pub struct Resolver {
    root: Root,
    is_traced: bool,
}

/// Where a resolver finds its files.
#[derive(Debug, Clone)]
enum Root {
    Host(Paths),
    Container(PathBuf),
}

impl Resolver {
    /// Creates a resolver that locates the host's files through `paths`.
    pub const fn new(paths: Paths) -> Self {
        Self {
            root: Root::Host(paths),
            is_traced: false,
        }
    }

    /// Creates a resolver that uses the untrusted files of a container, given its root directory.
    pub fn of_container(root: impl Into<PathBuf>) -> Self {
        Self {
            root: Root::Container(root.into()),
            is_traced: false,
        }
    }

    /// Sets whether queries have the bit [`message::TRACED`].
    #[must_use]
    pub fn traced(self, is_traced: bool) -> Self {
        Self { is_traced, ..self }
    }

    /// Returns the current contents of the host's `resolv.conf`, or an empty string if it is
    /// unreadable.
    pub fn resolv_conf(&self) -> String {
        self.read(RESOLV_CONF)
    }

    /// Returns the host's current DNS servers.
    pub fn name_servers(&self) -> Vec<SocketAddr> {
        Configuration::parse(&self.resolv_conf(), "").servers
    }

    /// Resolves `name` to its IPv4 and IPv6 addresses.
    ///
    /// # Errors
    /// Fails if the name has no addresses, or if the DNS servers fail or do not respond.
    pub async fn look_up(&self, name: &str) -> Result<BTreeSet<IpAddr>, ResolveError> {
        // An entry in the hosts file overrides DNS for both address families.
        let from_hosts = self.in_hosts_file(name);
        if !from_hosts.is_empty() {
            return Ok(from_hosts);
        }

        look_up_in_dns(&self.configuration(), name, self.is_traced).await
    }

    /// Returns the targets of the MX records of `domain`, or none if the lookup fails.
    ///
    /// This decodes the whole response, which the daemon must avoid (see [`message`]).
    pub async fn mail_servers(&self, domain: &str) -> Vec<String> {
        let targets = servers::mail_servers(&self.name_servers(), domain, self.is_traced).await;
        targets.unwrap_or_default()
    }

    /// Returns the fully qualified names that a lookup of `name` tries, in order.
    pub fn full_names(&self, name: &str) -> Vec<String> {
        self.configuration().full_names(name)
    }

    /// Returns the addresses that the hosts file has for `name`.
    pub fn in_hosts_file(&self, name: &str) -> BTreeSet<IpAddr> {
        files::addresses_in(&self.read(HOSTS), name)
    }

    /// Reads a file of the host or the container. Returns an empty string if it cannot be read.
    pub fn read(&self, file: &str) -> String {
        match &self.root {
            Root::Host(paths) => {
                let bytes = fs::read(paths.resolve(Path::new(file))).unwrap_or_default();
                text::decode(&bytes).into_owned()
            }
            // A trace must fail where the container's C library does, which knows no byte order mark.
            Root::Container(root) => {
                let bytes = container::read(root, file).unwrap_or_default();
                String::from_utf8_lossy(&bytes).into_owned()
            }
        }
    }

    fn configuration(&self) -> Configuration {
        let hostname = nix::unistd::gethostname().unwrap_or_default();
        Configuration::parse(&self.resolv_conf(), &hostname.to_string_lossy())
    }
}

/// Tries `name` with each search domain until one of them has addresses.
async fn look_up_in_dns(
    configuration: &Configuration,
    name: &str,
    is_traced: bool,
) -> Result<BTreeSet<IpAddr>, ResolveError> {
    let mut error = ResolveError::Unknown(name.to_owned());

    let deadline = Instant::now() + SEARCH_TIMEOUT;
    for full_name in configuration.full_names(name) {
        let lookup = if Instant::now() < deadline {
            servers::look_up(&configuration.servers, &full_name, is_traced).await
        } else {
            Lookup::NoResponse
        };
        debug!(name = full_name, outcome = ?lookup, "looked up a host name");

        match lookup {
            Lookup::Found(addresses) => return Ok(addresses),
            Lookup::NotFound => {}
            // The name may exist in this domain, so it must not be reported as unknown.
            Lookup::Refused(reason) => {
                let name = name.to_owned();
                error = ResolveError::Refused { name, reason };
            }
            // Trying the remaining search domains would only time out again.
            Lookup::NoResponse => {
                let servers = configuration.servers.iter();
                let addresses: Vec<_> = servers.map(|server| server.ip().to_string()).collect();
                return Err(ResolveError::NoResponse {
                    name: name.to_owned(),
                    servers: addresses.join(", "),
                });
            }
        }
    }

    Err(error)
}

#[cfg(test)]
mod tests;
