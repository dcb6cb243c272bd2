//! Holds the reverse lookups of addresses whose name may be on its way.
//!
//! A container can connect to a server before Docker has reported it, and so before it has a name.
//! Servers such as MariaDB would cache "no such name", and refuse that address from then on. The
//! container's endpoint is published earlier, and tells whether a name is to be expected.
//!
//! Forward lookups are not held. Every external name would have to wait, and the name that confirms
//! a reverse lookup arrives in the same record.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use tracing::debug;
use weave_common::task::blocking;
use weave_common::types::{DnsName, SegmentId};

/// How long a record may take to cross the mesh. That usually takes milliseconds.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a lookup waits for a container that is known to be starting. Docker gives an upstream
/// server four seconds, and most resolvers give up after five (resolv.conf(5)).
const START_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a name is still expected after that. A resolver repeats a failed query, by which time a
/// short-lived container has gone, and a denial would be cached against its successor.
const RETRY_PERIOD: Duration = Duration::from_secs(10);

/// Finds the endpoints of all hosts.
pub trait Endpoints: Debug + Send + Sync {
    /// Returns the container's name for each endpoint that has `address` on `segment`, or `None`
    /// where Docker has not reported it yet. This may block.
    fn containers_at(&self, segment: &SegmentId, address: IpAddr) -> Vec<Option<String>>;
}

/// How a hold has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Held {
    /// The name has arrived.
    Named,
    /// No name is expected.
    Nameless,
    /// A name is still expected, so the response must be SERVFAIL, which is not cached.
    Late,
}

/// The state that all held lookups share.
#[derive(Debug, Default)]
pub(crate) struct Holds {
    pub(crate) endpoints: OnceLock<Arc<dyn Endpoints>>,
    /// The addresses whose name was late, with the end of their [`RETRY_PERIOD`].
    late: Mutex<BTreeMap<IpAddr, Instant>>,
}

impl Holds {
    /// Waits for `named`, for as long as a name for `address` on one of `segments` can be expected.
    pub(crate) async fn wait(
        &self,
        address: IpAddr,
        segments: &[SegmentId],
        named: impl Future<Output = ()>,
    ) -> Held {
        let started = Instant::now();
        let mut named = pin!(named);

        // A host with `weave expose`, for one, would wait in vain at each of its connections.
        let containers = self.containers_at(segments, address).await;
        if let [Some(container)] = &containers[..]
            && container.parse::<DnsName>().is_err()
        {
            return Held::Nameless;
        }

        let deadline = started + GOSSIP_TIMEOUT;
        if timeout_at(deadline, &mut named).await.is_ok() {
            return Held::Named;
        }

        let is_starting =
            containers.contains(&None) || containers != self.containers_at(segments, address).await;
        let is_retry = self.late.lock().get(&address) > Some(&started);
        if !is_starting && !is_retry {
            return Held::Nameless;
        }
        if timeout_at(started + START_TIMEOUT, named).await.is_ok() {
            return Held::Named;
        }

        debug!(%address, "failing a reverse lookup, because the container has no name yet");
        if is_starting {
            let mut late = self.late.lock();
            late.retain(|_, until| *until > started);
            late.insert(address, Instant::now() + RETRY_PERIOD);
        }
        Held::Late
    }

    async fn containers_at(&self, segments: &[SegmentId], address: IpAddr) -> Vec<Option<String>> {
        let Some(endpoints) = self.endpoints.get().cloned() else {
            return Vec::new();
        };

        let segments = segments.to_vec();
        blocking(move || {
            let mut containers = Vec::new();
            for segment in &segments {
                containers.extend(endpoints.containers_at(segment, address));
            }
            containers
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const NEVER: u64 = 100_000;

    type Containers = Mutex<Vec<Option<&'static str>>>;

    impl Endpoints for Containers {
        fn containers_at(&self, _: &SegmentId, _: IpAddr) -> Vec<Option<String>> {
            self.lock().iter().map(|c| c.map(str::to_owned)).collect()
        }
    }

    fn holds(containers: &[Option<&'static str>]) -> (Holds, Arc<Containers>) {
        let containers = Arc::new(Mutex::new(containers.to_vec()));
        let holds = Holds::default();
        holds.endpoints.set(Arc::clone(&containers) as _).unwrap();
        (holds, containers)
    }

    /// Returns the outcome and its delay in whole seconds, if the name takes `millis` to arrive.
    async fn look_up(holds: &Holds, millis: u64) -> (Held, u64) {
        let (started, segments) = (Instant::now(), [SegmentId::of_name("web")]);
        let named = sleep(Duration::from_millis(millis));
        let held = holds.wait([10, 1, 0, 2].into(), &segments, named).await;
        (held, started.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn the_endpoint_decides_how_long_a_lookup_waits() {
        for (containers, millis, expected) in [
            (&[][..], 500, (Held::Named, 0)),
            (&[], NEVER, (Held::Nameless, 1)),
            (&[None], 2000, (Held::Named, 2)),
            (&[None], NEVER, (Held::Late, 3)),
            (&[Some("db")], 500, (Held::Named, 0)),
            (&[Some("db")], NEVER, (Held::Nameless, 1)),
            (&[Some("weave:expose")], NEVER, (Held::Nameless, 0)),
        ] {
            let actual = look_up(&holds(containers).0, millis).await;
            assert_eq!(actual, expected, "{containers:?} {millis}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_retry_is_not_denied_after_the_container_has_gone() {
        let (holds, containers) = holds(&[None]);
        assert_eq!(look_up(&holds, NEVER).await.0, Held::Late);

        containers.lock().clear();
        assert_eq!(look_up(&holds, NEVER).await.0, Held::Late);

        sleep(RETRY_PERIOD - START_TIMEOUT).await;
        assert_eq!(look_up(&holds, NEVER).await.0, Held::Nameless);
    }
}
