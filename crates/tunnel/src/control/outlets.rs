//! The outlets that are in use, by underlay address.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use tracing::warn;

use crate::io::outlet::Outlet;
use crate::io::shared::Shared;
use crate::io::stream::StreamAddresses;

/// Gives all paths to the same address one outlet, which closes when no peer or queue needs it.
#[derive(Default)]
pub(super) struct Outlets(BTreeMap<SocketAddr, Weak<Outlet>>);

impl Outlets {
    /// Returns the outlet to an address, or `None` if it cannot be opened. Packets then leave
    /// through the main socket, without a limit.
    pub(super) fn open(
        &mut self,
        to: SocketAddr,
        shared: &Shared,
        streams: &StreamAddresses,
    ) -> Option<Arc<Outlet>> {
        if let Some(outlet) = self.0.get(&to).and_then(Weak::upgrade) {
            return Some(outlet);
        }

        let poller = shared.poller.clone();
        let opened = match streams.backlog(&to) {
            Some(backlog) => Ok(Outlet::stream(backlog, poller)),
            None => Outlet::udp(&shared.socket, poller),
        };
        let outlet = match opened {
            Ok(outlet) => Arc::new(outlet),
            Err(error) => {
                warn!(
                    address = %to,
                    %error,
                    "cannot open a tunnel socket for this address, so bulk transfers to it can \
                     delay other traffic; check the limit on open files"
                );
                return None;
            }
        };

        self.0.retain(|_, outlet| outlet.strong_count() > 0);
        self.0.insert(to, Arc::downgrade(&outlet));
        Some(outlet)
    }
}
