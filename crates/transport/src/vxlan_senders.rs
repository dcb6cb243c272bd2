//! Restricts VXLAN traffic when the daemon starts or its settings change.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weave_common::task::blocking;
use weave_common::warnings::{Code, Warning, WarningSource};
use weave_firewall::vxlan_filter;
use weave_network::EncryptionSettings;

use super::vxlan_rules::VxlanRules;

/// Limits the existing VXLAN sender filter to what `encryption` allows, and returns the allowed
/// senders. After a restart, that filter applies until the current peers are known.
///
/// If the filter cannot be installed, removes all trusted subnets from `encryption`.
pub async fn restore_filter(
    encryption: &mut EncryptionSettings,
    rules: &VxlanRules,
    known: BTreeSet<IpAddr>,
    source: &WarningSource,
) -> BTreeSet<IpAddr> {
    let allowed = encryption.clone();
    let (port, is_blocked) = (rules.port(), rules.is_blocked());
    let is_allowed = move |sender| allowed.allows_vxlan_to(sender) && !is_blocked;
    let filter = move || vxlan_filter::resume(port, known, is_allowed);
    let error = match blocking(filter).await {
        Ok(senders) => {
            source.clear();
            return senders;
        }
        Err(error) => error,
    };

    // Without the filter, VXLAN cannot be limited to the trusted subnets, so none is trusted.
    let message =
        format!("ignoring WEAVE_TRUSTED_SUBNETS: failed to filter VXLAN senders: {error}");
    let remedy = "enable NF_TABLES in the kernel, and restart the daemon; until then all traffic is \
                  encrypted";

    // A host that never uses VXLAN does not miss the filter.
    if encryption.allows_vxlan() {
        source.set(Warning::new(Code::VXLAN_FAILED, message, remedy));
    } else {
        source.clear();
    }

    encryption.trusted.clear();
    BTreeSet::new()
}
