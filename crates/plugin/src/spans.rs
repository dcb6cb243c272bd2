//! The log spans that name the network and the endpoint being worked on.

use tracing::{Span, info_span};

/// Returns the span for work on a network, shown as `network{id=...}`.
pub fn network(id: &str) -> Span {
    info_span!("network", %id)
}

/// Returns the span for work on an endpoint, shown as `network{id=...}:endpoint{id=...}`.
pub fn endpoint(network_id: &str, id: &str) -> Span {
    info_span!(parent: &network(network_id), "endpoint", %id)
}
