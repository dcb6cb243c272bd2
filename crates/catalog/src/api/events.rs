//! The event stream, which tells a client when to list the containers again.
//!
//! Each event makes Traefik inspect every container, so one event stands for all changes since the
//! previous one. It only reacts to `start`, `die` and `health_status`, so those are the only actions.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::request::Filters;
use crate::listing::Listing;
use crate::record::Entry;

/// Minimum interval between two events. Traefik reloads 2,000 containers in about this time.
pub(super) const EVENT_INTERVAL: Duration = Duration::from_millis(500);

/// One client's position in the stream.
#[derive(Debug)]
pub(super) struct Subscription {
    listings: watch::Receiver<Option<Arc<Listing>>>,
    filters: Filters,
    /// The listing that the client knows, or `None` if its last list may be outdated or have failed.
    known: Option<Arc<Listing>>,
    next_at: Instant,
}

impl Subscription {
    pub(super) fn new(
        mut listings: watch::Receiver<Option<Arc<Listing>>>,
        filters: Filters,
    ) -> Self {
        listings.mark_changed();
        Self {
            listings,
            filters,
            known: None,
            next_at: Instant::now(),
        }
    }

    /// Waits for the next event. Returns `None` once the socket has been closed.
    pub(super) async fn next(&mut self) -> Option<Value> {
        loop {
            sleep_until(self.next_at).await;
            self.listings.changed().await.ok()?;

            let current = self.listings.borrow_and_update().clone();
            let known = std::mem::replace(&mut self.known, current.clone());
            let event = match (known, current) {
                // The client may have listed a change that has been undone since.
                (Some(known), Some(current)) if current.generation > known.generation + 1 => self
                    .change(&known, &current)
                    .or_else(|| self.greeting(&current)),
                (Some(known), Some(current)) => self.change(&known, &current),
                (None, Some(current)) => self.greeting(&current),
                (_, None) => None,
            };
            if event.is_some() {
                self.next_at = Instant::now() + EVENT_INTERVAL;
                return event;
            }
        }
    }

    /// Returns the first event. Traefik lists before it subscribes, and would miss a change between
    /// the two.
    fn greeting(&self, listing: &Listing) -> Option<Value> {
        let placeholder = Entry {
            id: "0".repeat(64),
            ..Entry::default()
        };
        let mut entries = listing.containers.values().map(|listed| &listed.entry);
        let selected = entries.find(|entry| self.filters.selects(entry, &listing.network));

        let is_wanted = self.filters.selects_action("start");
        is_wanted.then(|| event("start", selected.unwrap_or(&placeholder)))
    }

    /// Returns an event for the first change that passes the filters.
    fn change(&self, old: &Listing, new: &Listing) -> Option<Value> {
        let mut changes = Vec::new();
        for (id, listed) in &old.containers {
            if !new.containers.contains_key(id) {
                changes.push(("die".to_owned(), &listed.entry));
            }
        }
        for (id, listed) in &new.containers {
            let action = match (old.containers.get(id), listed.entry.health) {
                (Some(before), _) if before == listed => continue,
                (Some(before), Some(health)) if before.entry.health != Some(health) => {
                    format!("health_status: {health}")
                }
                _ => "start".to_owned(),
            };
            changes.push((action, &listed.entry));
        }

        let (action, entry) = changes.into_iter().find(|(action, entry)| {
            self.filters.selects_action(action) && self.filters.selects(entry, &new.network)
        })?;
        Some(event(&action, entry))
    }
}

fn event(action: &str, entry: &Entry) -> Value {
    let time = SystemTime::now().duration_since(UNIX_EPOCH);
    json!({
        "Type": "container",
        "Action": action,
        "Actor": {"ID": entry.id, "Attributes": {"name": entry.name}},
        "status": action,
        "id": entry.id,
        "scope": "local",
        "time": time.unwrap_or_default().as_secs(),
    })
}
