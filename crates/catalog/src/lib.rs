//! The catalog: a read-only Docker API that lists one network's labelled containers on all hosts.
//!
//! Each host whose network has the option [`CATALOG`] gossips a [`Publication`] of its own
//! containers. The sans-IO [`Table`] merges those into a [`Listing`] for each network, which `api/`
//! serves to reverse proxies and monitoring systems. [`Catalog`] connects them, and is the place to
//! start reading.
//!
//! Clients keep their routes while the socket fails, but drop those that a successful response
//! omits. Whenever a list could be incomplete, requests therefore wait.

mod api;
#[cfg(test)]
mod golden;
mod listing;
mod metrics;
mod prefixes;
mod publication;
mod record;
mod seniority;
mod shell;
mod socket;
mod status;
mod table;
#[cfg(test)]
mod testing;

pub use self::listing::{Clash, Listed, Listing};
pub use self::metrics::{MetricsSource, MetricsTarget};
pub use self::prefixes::{CATALOG, Prefixes};
pub use self::publication::{Network, Publication, Withheld, select_labels};
pub use self::record::{Entry, Health, Port};
pub use self::seniority::first_clashes;
pub use self::shell::{Catalog, Dependencies};
pub use self::socket::SOCKET_NAME;
pub use self::status::{CatalogStatus, ListedStatus};
pub use self::table::{KnownHosts, Table};
