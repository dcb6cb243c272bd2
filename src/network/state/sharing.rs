//! Decides which hosts share the segment of a local-scope network.

use ipnet::IpNet;

use super::NetworkState;
use crate::common::types::{NetworkId, SegmentId};
use crate::network::{NetworkError, NetworkSpec, Sharing};

impl NetworkState {
    /// Returns a network's definition.
    pub(in crate::network) fn spec(&self, id: &NetworkId) -> Option<&NetworkSpec> {
        self.networks.get(id)
    }

    /// Sets the sharing of a network that is still [`Sharing::Undecided`], and ignores any other.
    pub(in crate::network) fn handle_decided(
        &mut self,
        id: &NetworkId,
        sharing: Sharing,
    ) -> Result<(), NetworkError> {
        let Some(spec) = self.networks.get(id) else {
            return Ok(());
        };
        if !matches!(spec.options.sharing, Sharing::Undecided { .. }) {
            return Ok(());
        }

        let mut spec = spec.clone();
        spec.options.sharing = sharing;
        self.handle_create_network(spec)?;
        Ok(())
    }

    /// Returns the segment that `weave attach` and `weave expose` join for an address in `subnet`.
    pub(in crate::network) fn segment_for_attachments(&self, subnet: IpNet) -> SegmentId {
        match self.network_selected_by(subnet) {
            Some(spec) => spec.segment(),
            None => SegmentId::of_subnets([subnet]),
        }
    }

    /// Returns the sharing that puts an attachment on [`Self::segment_for_attachments`].
    pub(super) fn sharing_for_attachments(&self, subnet: IpNet) -> Sharing {
        match self.network_selected_by(subnet) {
            Some(spec) => spec.options.sharing.clone(),
            None => Sharing::BySubnets,
        }
    }

    /// Returns the network whose segment an attachment in `subnet` joins: that of the existing
    /// attachments, or else a Docker network that has the subnet but is not identified by it.
    fn network_selected_by(&self, subnet: IpNet) -> Option<&NetworkSpec> {
        let has_subnet = |spec: &&NetworkSpec| spec.pools.iter().any(|pool| pool.subnet == subnet);
        let candidates = || self.networks.values().filter(has_subnet);

        candidates()
            .find(|spec| spec.options.for_attachments)
            .or_else(|| candidates().find(|spec| spec.options.sharing != Sharing::BySubnets))
    }
}
