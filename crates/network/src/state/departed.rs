//! The endpoints that hosts had when the mesh dropped their records.
//!
//! Such a host may only be cut off. Its addresses have another owner by then, which should give them
//! to new containers last.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weave_common::types::{PeerId, SegmentId};
use weave_mesh::Records;

use crate::record::EndpointRecord;

/// Maximum number of hosts that are remembered.
const CAPACITY: usize = 32;

/// How long a host is remembered, from the first allocation after its departure.
const LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);

/// The last endpoint records of the departed hosts, oldest first.
#[derive(Debug, Default)]
pub(super) struct Departed(VecDeque<Host>);

#[derive(Debug)]
struct Host {
    id: PeerId,
    endpoints: Records,
    expires_at: Option<Instant>,
}

impl Departed {
    pub(super) fn insert(&mut self, id: PeerId, endpoints: Records) {
        if self.0.len() == CAPACITY {
            self.0.pop_front();
        }
        self.0.push_back(Host {
            id,
            endpoints,
            expires_at: None,
        });
    }

    /// Forgets a host that has returned.
    pub(super) fn remove(&mut self, id: PeerId) {
        self.0.retain(|host| host.id != id);
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.0
            .retain_mut(|host| now < *host.expires_at.get_or_insert(now + LIFETIME));
    }

    /// Returns whether a departed host had an endpoint with `address` on a segment.
    pub(super) fn had(&self, segment: &SegmentId, address: IpAddr) -> bool {
        let values = self.0.iter().flat_map(|host| host.endpoints.iter());
        let mut records = values.filter_map(|(_, value)| EndpointRecord::decode(value));
        records.any(|record| {
            record.segment == segment.as_str() && record.addresses().any(|own| own == address)
        })
    }
}

#[cfg(test)]
mod tests {
    use weave_mesh::MeshEvent;

    use super::super::tests::{Host, exchange};
    use super::*;

    #[test]
    fn the_address_of_an_absent_host_is_avoided_but_not_refused() {
        let (mut one, mut two) = (Host::new(1), Host::new(2));
        one.network("n1", "10.5.0.0/16");
        two.network("n2", "10.5.0.0/16");
        for number in [3, 4] {
            let (id, address) = (format!("e{number}"), format!("10.5.0.{number}/16"));
            two.endpoint("n2", &id, &address).unwrap();
        }
        exchange(&mut one, &mut two);
        let is_avoided = |host: &Host| host.state.is_used("10.5.0.3/16".parse().unwrap());

        let peer = two.id;
        one.state.handle_mesh_event(MeshEvent::Unreachable { peer });
        assert!(is_avoided(&one));
        one.state.handle_mesh_event(MeshEvent::Forgotten { peer });
        assert!(is_avoided(&one));
        one.endpoint("n1", "e1", "10.5.0.4/16").unwrap();

        let now = Instant::now();
        one.state.expire_departed(now);
        assert!(is_avoided(&one));
        one.state.expire_departed(now + LIFETIME);
        assert!(!is_avoided(&one));
    }
}
