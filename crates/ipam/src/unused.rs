//! Skips addresses that are free in the ring but in use by a container.
//!
//! This happens when another host's Engine assigns a network's addresses itself, or when the ring
//! has just been recreated. The network driver would reject such an address, or take it away from
//! its current user. The addresses of a host that has been taken over are skipped too, since it may
//! only be cut off.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use tokio::time::Instant;
use tracing::debug;
use weave_common::types::SegmentId;

use super::allocator::Allocator;
use super::{Granted, Ipam, IpamError, Segments};

/// Time limit for finding an unused address. Docker is blocked in the meantime.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);

impl Ipam {
    /// Makes the allocator skip addresses that are in use on `segments`, unless a specific address
    /// is requested.
    #[must_use]
    pub fn with_segments(mut self, segments: impl Segments + 'static) -> Self {
        self.segments = Some(Arc::new(segments));
        self
    }

    /// Repeats an allocation until it yields an address that no container uses, and releases the
    /// rest.
    ///
    /// If there is none within [`SEARCH_TIMEOUT`], returns an address that is in use, so that the
    /// network driver rejects it and names its user. An address that the container already had is
    /// returned unchecked.
    pub(super) async fn allocate_unused(
        &self,
        segment: Option<&SegmentId>,
        submit: impl Fn(&mut Allocator, u64),
    ) -> Result<Granted, IpamError> {
        let deadline = Instant::now() + SEARCH_TIMEOUT;
        let mut skipped = BTreeSet::new();
        let mut repeats = 0;

        loop {
            let granted = self.request_allocation(&submit).await?;
            let net = granted.net;
            let is_new = granted.undo.is_some();
            if !is_new || !self.is_used_by_endpoint(net, segment) {
                return Ok(granted);
            }

            // The search wraps around once all addresses have been tried. It also goes back when
            // one is released, so a few repeats mean nothing.
            if !skipped.insert(net) {
                repeats += 1;
            }
            if Instant::now() >= deadline || repeats > skipped.len() {
                debug!(address = %net, "found no address that is not in use");
                return Ok(granted);
            }

            debug!(address = %net, "skipping an address that a container already uses");
            self.with(|allocator| allocator.skip(granted))?;
        }
    }

    /// Returns whether the network driver knows an endpoint with this address. Without a named
    /// `segment`, it may be on any segment with the subnet.
    pub(super) fn is_used_by_endpoint(&self, address: IpNet, segment: Option<&SegmentId>) -> bool {
        let Some(segments) = &self.segments else {
            return false;
        };

        match segment {
            Some(segment) => segments.is_used_on(segment, address.addr()),
            None => segments.is_used(address),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;
    use std::path::Path;

    use tokio::sync::mpsc;
    use weave_common::types::PeerId;

    use super::*;
    use crate::{AddressRequest, AddressSpace, Config, PoolRequest};

    /// Segments on which another host's containers have every address of this subnet.
    #[derive(Debug)]
    struct Occupied(IpNet);

    impl Segments for Occupied {
        fn is_used(&self, address: IpNet) -> bool {
            self.0.contains(&address.addr())
        }

        fn is_used_on(&self, _: &SegmentId, address: IpAddr) -> bool {
            self.0.contains(&address)
        }

        fn segment_for_attachments(&self, subnet: IpNet) -> SegmentId {
            SegmentId::of_subnets([subnet])
        }
    }

    fn start(dir: &Path, segments: Occupied) -> Ipam {
        let me = PeerId::from_bytes([1; 16]);
        let config = Config::new(me, "host1", "10.32.0.0/12".parse().unwrap());
        let (_events, of_mesh) = mpsc::channel(1);
        let ipam = Ipam::start(config, dir, drop, of_mesh).unwrap();
        ipam.with_segments(segments)
    }

    #[tokio::test]
    async fn skips_remotely_used_addresses_until_exhausted() {
        let dir = tempfile::tempdir().unwrap();
        // Another host's containers have the lower half of the subnet.
        let ipam = start(dir.path(), Occupied("10.6.0.0/29".parse().unwrap()));

        let request = PoolRequest {
            space: AddressSpace::Local,
            subnet: Some("10.6.0.0/28".parse().unwrap()),
            size: None,
            range: None,
            options: [].into(),
            v6: false,
            continues: false,
        };
        let pool = ipam.request_pool(request).await.unwrap();
        let any = AddressRequest {
            pool,
            address: None,
            gateway: false,
        };
        let mut granted = Vec::new();
        for _ in 0..3 {
            granted.push(ipam.request_address(any.clone()).await.unwrap());
        }
        let subnet = Some("10.6.0.0/28".parse().unwrap());
        for container in ["c1", "c2", "c1"] {
            granted.push(ipam.allocate(container.to_owned(), subnet).await.unwrap());
        }
        let granted: Vec<_> = granted.iter().map(ToString::to_string).collect();
        let expected = [8, 9, 10, 11, 12, 11].map(|last| format!("10.6.0.{last}/28"));
        assert_eq!(granted, expected);

        // Once the subnet is exhausted, a used address is returned so that the network driver can
        // name its user.
        for _ in 13..15 {
            ipam.request_address(any.clone()).await.unwrap();
        }
        let used = ipam.request_address(any.clone()).await.unwrap();
        assert!(used.addr() < "10.6.0.8".parse::<IpAddr>().unwrap());
        // Rejecting an explicitly requested address is left to the network driver.
        let named = AddressRequest {
            address: "10.6.0.5".parse().ok(),
            ..any
        };
        assert_eq!(
            ipam.request_address(named)
                .await
                .unwrap()
                .addr()
                .to_string(),
            "10.6.0.5"
        );
    }
}
