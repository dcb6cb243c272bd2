//! Finds the policy for a local network that lacks `works.weave.allow`, although other hosts have it.
//!
//! The network stores that policy, so its containers stay protected while those hosts are away.

use weave_common::types::SegmentId;
use weave_network::{AccessOptions, NetworkRecord, Networks};
use weave_policy::Enforcer;

/// The value of the option that admits everyone.
pub const OPEN: &str = "*";

/// Returns the policy of the other hosts' networks on a segment, if any was created with one.
pub fn of_others(networks: &Networks, segment: &SegmentId) -> Option<AccessOptions> {
    let others = on_segment(networks, segment).filter_map(|record| record.access);

    // Of several, one that denies something is the safer.
    others
        .filter(|access| access.allow.is_some())
        .min_by_key(|access| (access.allow.as_deref() == Some(OPEN), access.audit))
}

/// Like [`of_others`], but also looks at the containers of hosts that do not publish their option.
pub(super) fn for_new_network(
    networks: &Networks,
    policy: &Enforcer,
    segment: &SegmentId,
) -> Option<AccessOptions> {
    of_others(networks, segment).or_else(|| {
        on_segment(networks, segment).find(|record| record.access.is_none())?;
        let rules = policy.option_elsewhere(segment)?;
        Some(AccessOptions {
            allow: Some(rules.to_string().into()),
            audit: false,
        })
    })
}

fn on_segment(networks: &Networks, segment: &SegmentId) -> impl Iterator<Item = NetworkRecord> {
    let records = networks.directory().filter(|one| one.segment == *segment);
    records.into_iter().map(|(_, record)| record)
}
