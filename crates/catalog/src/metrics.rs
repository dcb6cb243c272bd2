//! Lists the daemons of all hosts as containers, for a monitoring system that asks for them.
//!
//! They appear only in a list that is filtered by [`METRICS_LABEL`], so other clients never see them.

use std::collections::BTreeSet;
use std::net::SocketAddrV4;
use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use weave_common::http_server::ClientProcess;
use weave_common::labels::LabelMap;
use weave_common::types::PeerId;

use crate::listing::Listed;
use crate::record::{Entry, Port, Protocol};

/// The label of a daemon. Its value is the path of the daemon's metrics.
pub(crate) const METRICS_LABEL: &str = "works.weave.metrics";

/// Where one client can read the metrics of one host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MetricsTarget {
    /// The host.
    pub host: PeerId,
    /// The host's nickname.
    pub name: String,
    /// The address of an HTTP server.
    pub address: SocketAddrV4,
    /// The path on that server.
    pub path: String,
}

/// Makes the metrics of all hosts available to a client, and says where. It may block.
pub type MetricsSource = Box<dyn Fn(ClientProcess) -> io::Result<Vec<MetricsTarget>> + Send + Sync>;

/// The source of the targets, which exists only once the daemon has started.
#[derive(Clone, Default)]
pub(crate) struct Metrics(pub Arc<OnceLock<MetricsSource>>);

impl Metrics {
    /// Returns the daemons as containers. This blocks.
    pub(crate) fn list(&self, client: Option<ClientProcess>) -> io::Result<Vec<Arc<Listed>>> {
        let source = self.0.get();
        let source = source.ok_or_else(|| io::Error::other("the daemon is starting"))?;
        let client = client.ok_or_else(|| io::Error::other("the client's process is unknown"))?;
        Ok(source(client)?.into_iter().map(as_container).collect())
    }
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Metrics").finish_non_exhaustive()
    }
}

fn as_container(target: MetricsTarget) -> Arc<Listed> {
    let port = Port {
        number: target.address.port(),
        protocol: Protocol::Tcp,
    };
    let entry = Entry {
        id: target.host.to_string(),
        name: target.name,
        started: 0,
        health: None,
        is_paused: false,
        ports: BTreeSet::from([port]),
        labels: LabelMap::from([(METRICS_LABEL.to_owned(), target.path)]),
        compose: None,
        group: String::new(),
    };
    Arc::new(Listed {
        owner: target.host,
        address: *target.address.ip(),
        entry,
    })
}
