//! A pool of slots, of which each client can hold only a share.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

/// Limits the slots that are in use, both in total and for each client `K`.
#[derive(Debug)]
pub struct Quota<K> {
    total: usize,
    per_client: usize,
    usage: Arc<Mutex<Usage<K>>>,
}

/// A slot of a [`Quota`], which is released when dropped.
#[derive(Debug)]
pub struct Slot<K: Ord> {
    client: K,
    usage: Arc<Mutex<Usage<K>>>,
}

#[derive(Debug)]
struct Usage<K> {
    total: usize,
    /// Clients without a slot have no entry.
    by_client: BTreeMap<K, usize>,
}

impl<K: Ord + Copy> Quota<K> {
    /// Creates `total` slots, of which a client can hold `per_client`.
    pub fn new(total: usize, per_client: usize) -> Self {
        let usage = Usage {
            total: 0,
            by_client: BTreeMap::new(),
        };
        Self {
            total,
            per_client,
            usage: Arc::new(Mutex::new(usage)),
        }
    }

    /// Takes a slot, unless the client has its share or none is left.
    pub fn try_acquire(&self, client: K) -> Option<Slot<K>> {
        let mut usage = self.usage.lock();
        let held = usage.by_client.get(&client).copied().unwrap_or(0);
        if held >= self.per_client || usage.total >= self.total {
            return None;
        }

        usage.total += 1;
        usage.by_client.insert(client, held + 1);
        Some(Slot {
            client,
            usage: Arc::clone(&self.usage),
        })
    }

    /// Returns the number of slots in use.
    pub fn used(&self) -> usize {
        self.usage.lock().total
    }
}

impl<K: Ord> Drop for Slot<K> {
    fn drop(&mut self) {
        let mut usage = self.usage.lock();
        usage.total -= 1;

        if let Some((client, held)) = usage.by_client.remove_entry(&self.client)
            && held > 1
        {
            usage.by_client.insert(client, held - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_gets_only_its_share() {
        let quota = Quota::new(3, 2);
        let mut slots: Vec<_> = "aaabb".chars().map(|c| quota.try_acquire(c)).collect();
        let granted: Vec<_> = slots.iter().map(Option::is_some).collect();
        assert_eq!(granted, [true, true, false, true, false]);

        slots[0] = None;
        assert_eq!(quota.used(), 2);
        assert!(quota.try_acquire('a').is_some());

        slots.clear();
        assert!(quota.usage.lock().by_client.is_empty());
    }
}
