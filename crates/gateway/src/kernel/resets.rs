//! Resets the TCP connections through a gateway whose [backend is dead](LostBackends).

use std::collections::BTreeSet;

use weave_firewall::lost_backends::LostBackends;
use weave_linux::ip_version::IpVersion;
use weave_linux::nftables::packet::TCP;
use weave_linux::nftables::{Batch, ChainKind, Field, Hook, PRIORITY_MANGLE, Rule};

use crate::layout::Socket;

/// Routes the gateway's own resets like the replies of their connections.
pub(super) fn route_resets(batch: &mut Batch) {
    let reset = Rule::new().protocol(TCP).is_reply();
    batch.add_base_chain("resets", ChainKind::Route, Hook::Output, PRIORITY_MANGLE);
    batch.add_rule("resets", &reset.copy_to_mark(&Field::CONNTRACK_MARK));
}

/// Adds the rules that reset the connections to those of the `lost` backends that do not respond.
pub(super) fn watch_lost(batch: &mut Batch, version: IpVersion, lost: &BTreeSet<Socket>) {
    let (source, destination) = (version.source_socket(), version.destination_socket());
    let lost = Vec::from_iter(lost.iter().map(Socket::element));

    batch.family = version.family();
    LostBackends::add(batch, Rule::new(), &source, &destination, &lost);
}
