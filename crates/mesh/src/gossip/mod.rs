//! Record replication: the local replica, the gossip protocol and the topology derived from it.

pub(super) mod broadcast;
pub(super) mod epoch;
pub(super) mod link_advertiser;
pub mod message;

mod record_set;
pub mod records;
pub mod replica;
mod summary;
pub(super) mod topology;
mod versioned;
