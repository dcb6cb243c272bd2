//! Tells cheaply whether another program has committed anything to a namespace's ruleset.
//!
//! The kernel increments the ruleset's generation ID with every transaction. This process counts
//! its own, so the difference changes only with those of other programs. A notification does
//! not tell whose transaction it reports.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, Weak};
use std::{fs, io};

use parking_lot::Mutex;

use super::constants::{NFNL_SUBSYS_NFTABLES, NFT_MSG_GETGEN, NFTA_GEN_ID};
use crate::netns::OF_THIS_THREAD;
use crate::nfnetlink::{self, FLAG_ACK, FLAG_REQUEST, find_number, message, skip_netfilter_header};

/// The counters that are in use, by the inode number of their namespace.
static COUNTERS: Mutex<BTreeMap<u64, Weak<Mutex<u32>>>> = Mutex::new(BTreeMap::new());

/// The number of this process's transactions in one network namespace.
#[derive(Debug, Clone)]
pub(super) struct OwnCommits {
    namespace: u64,
    count: Arc<Mutex<u32>>,
}

/// A point in the history of a namespace's ruleset. Two checkpoints are equal if no other program
/// has committed a transaction between them.
#[derive(Debug, Clone)]
pub(crate) struct Checkpoint {
    own: OwnCommits,
    foreign: u32,
}

impl OwnCommits {
    /// Returns the counter of the calling thread's network namespace.
    pub(super) fn current() -> io::Result<Self> {
        let namespace = fs::metadata(OF_THIS_THREAD)?.ino();

        let mut counters = COUNTERS.lock();
        let count = counters.get(&namespace).and_then(Weak::upgrade);
        let count = count.unwrap_or_default();
        counters.insert(namespace, Arc::downgrade(&count));

        Ok(Self { namespace, count })
    }

    /// Calls `commit`, which sends one transaction through `socket`, and counts it if it succeeds.
    pub(super) fn count<E>(
        &self,
        socket: &OwnedFd,
        commit: impl FnOnce() -> Result<(), E>,
    ) -> Result<(), E> {
        let mut count = self.count.lock();
        let before = generation(socket);
        commit()?;

        // A transaction that changes nothing does not start a generation.
        if let (Ok(before), Ok(after)) = (before, generation(socket))
            && before != after
        {
            *count = count.wrapping_add(1);
        }
        Ok(())
    }

    pub(super) fn checkpoint(&self, socket: &OwnedFd) -> io::Result<Checkpoint> {
        let count = self.count.lock();
        Ok(Checkpoint {
            own: self.clone(),
            foreign: generation(socket)?.wrapping_sub(*count),
        })
    }
}

impl Drop for OwnCommits {
    fn drop(&mut self) {
        let mut counters = COUNTERS.lock();
        if Arc::strong_count(&self.count) == 1 {
            counters.remove(&self.namespace);
        }
    }
}

impl PartialEq for Checkpoint {
    fn eq(&self, other: &Self) -> bool {
        self.own.namespace == other.own.namespace && self.foreign == other.foreign
    }
}

fn generation(socket: &OwnedFd) -> io::Result<u32> {
    let kind = (NFNL_SUBSYS_NFTABLES << 8) | NFT_MSG_GETGEN;
    let request = message(kind, FLAG_REQUEST | FLAG_ACK, 0, 0, &[]);

    let mut id = None;
    nfnetlink::query(socket, &request, |_, body| {
        id = find_number(skip_netfilter_header(body), NFTA_GEN_ID);
    })?;
    id.ok_or_else(|| io::Error::other("the response has no generation ID"))
}
