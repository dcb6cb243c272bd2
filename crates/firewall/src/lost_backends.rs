//! Resets the TCP connections whose backend is dead, so that their clients connect again instead of
//! waiting for a quarter of an hour.
//!
//! A host that has left the mesh and misses its heartbeats may only have stopped its daemon, while
//! VXLAN keeps working. The connections to such a *lost* backend therefore pass until it has left a
//! segment unanswered for five seconds.

use std::time::Duration;

use weave_linux::nftables::packet::{RST, SYN, TCP};
use weave_linux::nftables::{Batch, ChainKind, Element, Field, Hook, PRIORITY_FILTER, Rule};

/// How long a lost backend may take to respond.
const PATIENCE: Duration = Duration::from_secs(5);

/// How long an unanswered segment is remembered, which covers several retransmissions.
const MEMORY: Duration = Duration::from_secs(60);

const LOST: &str = "lost";
/// The lost backends that have not responded since they were sent a segment.
const ASKED: &str = "asked";
/// The lost backends that have responded, or were asked, within [`PATIENCE`].
const TRUSTED: &str = "trusted";

/// The rules for the lost backends of one table.
#[derive(Debug)]
pub struct LostBackends {
    replies: [Rule; 2],
    request: Rule,
}

impl LostBackends {
    /// Adds the rules for forwarded connections that match `scope`. A backend is identified by the
    /// fields `destination` of a request and `source` of a reply, whose values are in `lost`.
    pub fn add(
        batch: &mut Batch,
        scope: Rule,
        source: &[Field],
        destination: &[Field],
        lost: &[Element],
    ) -> Self {
        let key = Field::key_type(destination);
        batch.add_set(LOST, key);
        batch.add_elements(LOST, lost);
        batch.add_dynamic_set(ASKED, key, MEMORY, None);
        batch.add_dynamic_set(TRUSTED, key, PATIENCE, None);

        let reset = Rule::new().protocol(TCP).in_set(destination, ASKED).reset();
        let ask = [(TRUSTED, PATIENCE), (ASKED, MEMORY)]
            .map(|(set, timeout)| Rule::new().update(destination, set, timeout));
        batch.add_chain("to-lost");
        batch.add_rules("to-lost", [reset].into_iter().chain(ask));

        let reply = Rule::new().is_reply();
        let request = scope.is_original().tcp_flags(SYN | RST, 0);
        let request = request.in_set(destination, LOST);
        let rules = Self {
            replies: [
                reply.clone().in_set(source, ASKED).delete(source, ASKED),
                reply.in_set(source, LOST).update(source, TRUSTED, PATIENCE),
            ],
            request: request.not_in_set(destination, TRUSTED).goto("to-lost"),
        };

        let both = rules.replies.iter().chain([&rules.request]).cloned();
        add_chain(batch, LOST, Hook::Forward, both);
        rules
    }

    /// Extends the rules to the namespace's own connections.
    pub fn add_local(self, batch: &mut Batch) {
        // Our own resets pass the output hook as replies, and must not count as signs of life.
        add_chain(batch, "lost-output", Hook::Output, [self.request]);
        add_chain(batch, "lost-input", Hook::Input, self.replies);
    }
}

fn add_chain(batch: &mut Batch, name: &str, hook: Hook, rules: impl IntoIterator<Item = Rule>) {
    batch.add_base_chain(name, ChainKind::Filter, hook, PRIORITY_FILTER + 1);
    batch.add_rules(name, rules);
}
