//! Record replication: the local replica, the gossip protocol and the topology derived from it.

pub(crate) mod broadcast;
pub(crate) mod epoch;
pub(crate) mod link_advertiser;
pub mod message;
mod record_set;
pub mod records;
pub mod replica;
mod summary;
pub(crate) mod topology;
