//! Enforces outbound policy, the label `works.weave.egress`.
//!
//! A container with the label is *restricted*. Its networks are internal, so Docker gives it no way
//! out and forwards none of its DNS queries. Its gateways are then the only way out, and their
//! [rules](super::kernel::egress) pass only the listed destinations. Whatever fails, the container
//! is left with less access and not with more.
//!
//! The daemon resolves listed names itself, and has [`Restricted::open`] add their addresses to the
//! rules' sets before it responds. Addresses stay open regardless of their TTL, because clients
//! cache them for longer.

mod answers;
mod filter;
mod flows;
mod restricted;
mod traces;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;
use weave_common::task::blocking;
use weave_common::tick;
use weave_policy::{Flow, NonPublic, Usage};
use weave_resolver::Resolver;

use self::restricted::Context;
pub use self::restricted::Restricted;
pub use self::traces::{Explanation, Probe};
use super::restriction::RestrictedEndpoint;

/// The first Engine that promises not to forward the DNS queries of an internal network from the
/// host (CVE-2024-29018).
pub const MIN_EGRESS_ENGINE: (u16, u16) = (26, 0);

/// Interval for reading the counters, and for restoring the addresses that the kernel has lost.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(10);

/// The restricted containers, by the path of their network namespace.
pub(crate) type RestrictedContainers = BTreeMap<PathBuf, Arc<Restricted>>;

/// A cloneable handle to the restricted containers of this host.
#[derive(Debug, Clone)]
pub struct Egress {
    context: Arc<Context>,
    containers: watch::Sender<RestrictedContainers>,
}

impl Egress {
    /// Creates a handle without containers. `run_dir` is the host's `/run`.
    pub fn new(run_dir: PathBuf, resolver: Resolver) -> Self {
        let context = Context {
            run_dir,
            resolver,
            non_public: Mutex::default(),
            flows: Mutex::default(),
        };
        Self {
            context: Arc::new(context),
            containers: watch::Sender::default(),
        }
    }

    /// Maintains the sets and the flows while there are restricted containers. Never returns.
    pub async fn run(self) {
        let mut containers = self.subscribe();
        while containers.wait_for(|all| !all.is_empty()).await.is_ok() {
            tick::sleep(MAINTENANCE_INTERVAL).await;
            let all = self.all();
            blocking(move || all.iter().for_each(|container| container.maintain())).await;
        }
    }

    /// Returns the container in `sandbox`, if it is restricted.
    pub fn container(&self, sandbox: &Path) -> Option<Arc<Restricted>> {
        self.containers.borrow().get(sandbox).cloned()
    }

    /// Subscribes to the restricted containers.
    pub fn subscribe(&self) -> watch::Receiver<RestrictedContainers> {
        self.containers.subscribe()
    }

    /// Returns the recent flows to external destinations, and the denied lookups. This blocks.
    pub fn flows(&self) -> Vec<Flow> {
        self.read_counters();
        self.context.flows.lock().flows(Instant::now())
    }

    /// Returns the number of denied packets and lookups by service, up to the last maintenance.
    pub fn denials(&self) -> BTreeMap<String, u64> {
        self.context.flows.lock().denials()
    }

    /// Returns the destinations that the running and the recently stopped containers have used.
    /// This blocks.
    pub fn usage(&self) -> BTreeSet<Usage> {
        self.read_counters();
        self.context.flows.lock().usage(Instant::now())
    }

    /// Adopts the endpoints whose rules a previous daemon has installed. This blocks.
    pub(super) fn restore(&self, endpoints: &[RestrictedEndpoint]) {
        self.add(endpoints);
        for endpoint in endpoints {
            self.context
                .flows
                .lock()
                .handle_loss(&endpoint.restriction.identity);
        }
    }

    /// Adds the `endpoints` that are new. The kernel must have their rules. This blocks.
    pub(super) fn add(&self, endpoints: &[RestrictedEndpoint]) {
        for endpoint in endpoints {
            if let Some(container) = self.container(&endpoint.sandbox) {
                container.add(endpoint);
                continue;
            }

            let container = Arc::new(Restricted::new(Arc::clone(&self.context), endpoint));
            self.containers
                .send_modify(|all| _ = all.insert(endpoint.sandbox.clone(), container));
        }
    }

    /// Removes all endpoints except `endpoints`. Call this before deleting their rules, so that the
    /// final counters can be read. This blocks.
    pub(super) fn retain(&self, endpoints: &[RestrictedEndpoint]) {
        let containers = self.containers.borrow().clone();
        for (sandbox, container) in containers {
            if !container.retain(endpoints) {
                self.containers.send_modify(|all| _ = all.remove(&sandbox));
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.containers.borrow().is_empty()
    }

    pub(super) fn set_non_public(&self, non_public: NonPublic) {
        *self.context.non_public.lock() = Some(non_public);
    }

    fn read_counters(&self) {
        for container in self.all() {
            container.read_counters();
        }
    }

    fn all(&self) -> Vec<Arc<Restricted>> {
        self.containers.borrow().values().cloned().collect()
    }
}

#[cfg(any(test, feature = "test-utils"))]
impl Egress {
    /// Returns a handle for a host whose `/run` is `dir`, and whose other files are below `dir`
    /// too.
    pub(crate) fn for_test(dir: &Path) -> Self {
        let resolver = Resolver::new(weave_common::paths::Paths::below(dir));
        let egress = Self::new(dir.to_owned(), resolver);
        egress.set_non_public(NonPublic::default());
        egress
    }
}

#[cfg(test)]
mod tests {
    use weave_common::paths::Paths;
    use weave_policy::Reach;

    use super::*;

    #[test]
    fn no_address_is_public_until_the_subnets_of_the_host_are_known() {
        let dir = Path::new("/nonexistent");
        let egress = Egress::new(dir.to_owned(), Resolver::new(Paths::below(dir)));
        let reach = |address: &str| egress.context.reach(address.parse().unwrap());
        assert_eq!(reach("192.0.2.7"), Reach::Host);
        assert_eq!(reach("169.254.169.254"), Reach::Reserved);

        egress.set_non_public(NonPublic::default());
        assert_eq!(reach("192.0.2.7"), Reach::Public);
    }
}
