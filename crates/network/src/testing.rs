//! Starts [`Networks`] without a kernel or peers, for tests.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::path::Path;
use std::sync::Arc;

use futures_util::FutureExt;
use tokio::sync::mpsc;
use weave_common::store::Store;
use weave_common::types::PeerId;
use weave_datapath::testing::MemoryDatapath;
use weave_mesh::{Kind, Records};

use super::{Config, EncryptionSettings, Networks, Stores};

impl Networks {
    /// Creates an instance backed by an in-memory datapath.
    pub fn in_memory(dir: &Path) -> Self {
        start(dir, Arc::default(), |_, _| {})
    }
}

pub(super) fn start(
    dir: &Path,
    datapath: Arc<MemoryDatapath>,
    publish: impl Fn(Kind, Records) + Send + Sync + 'static,
) -> Networks {
    let config = Config {
        id: PeerId::from_bytes([1; 16]),
        nickname: "host1".to_owned(),
        encryption: EncryptionSettings {
            trusted: vec![ipnet::IpNet::default()],
        },
        mtu: None,
        multicast: false,
    };
    let stores = Stores {
        durable: Store::at(dir.join("lib")),
        runtime: Store::at(dir.join("run")),
    };
    let (_, events) = mpsc::channel(1);
    let started = Networks::start(config, 1500, datapath, stores, events, publish);
    // The in-memory datapath never blocks.
    started.now_or_never().unwrap()
}
