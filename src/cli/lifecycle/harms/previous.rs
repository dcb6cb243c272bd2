//! The part of the running daemon's report that every version has in the same form.

use std::io;

use serde::Deserialize;
use serde::de::IgnoredAny;
use weave_common::nicknames::Nicknames;
use weave_common::types::PeerId;
use weave_dns::DnsEntry;

use crate::cli::client::Client;
use crate::cli::error::CommandError;
use crate::status::render::Section;

/// What the version that is about to be replaced knows of its mesh.
#[derive(Debug, Deserialize)]
pub(super) struct Previous {
    pub(super) version: String,
    pub(super) mesh: Mesh,
    /// `None` if weaveDNS is turned off.
    pub(super) dns: Option<Dns>,
    #[serde(default)]
    pub(super) own_warnings: Vec<Warning>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Warning {
    pub(super) code: String,
    pub(super) subject: String,
    pub(super) message: String,
    #[serde(rename = "outage")]
    pub(super) is_outage: bool,
}

#[derive(Debug, Deserialize)]
pub(super) struct Mesh {
    pub(super) id: PeerId,
    /// All hosts, including this one.
    pub(super) peers: Vec<Peer>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Peer {
    pub(super) id: PeerId,
    pub(super) nickname: String,
    pub(super) version: String,
    pub(super) reachable: bool,
}

#[derive(Debug, Deserialize)]
pub(super) struct Dns {
    pub(super) domain: String,
    pub(super) entries: Vec<DnsEntry>,
    /// Present if the version decides on the owners of names as this one does.
    pub(super) standbys: Option<IgnoredAny>,
}

impl Previous {
    pub(super) async fn read(client: &Client) -> Result<Self, CommandError> {
        let sections = [Section::Dns, Section::Peers, Section::Policy];
        let report = client.raw_sections(&sections).await?;
        Ok(serde_json::from_str(&report).map_err(io::Error::from)?)
    }

    pub(super) fn nicknames(&self) -> Nicknames {
        Nicknames::new(
            self.mesh
                .peers
                .iter()
                .map(|peer| (peer.id, peer.nickname.as_str())),
        )
    }
}

/// Returns whether a version is 0c15458a or an earlier one. Those do not name their commit.
pub(super) fn is_early(version: &str) -> bool {
    !version.is_empty() && !version.contains('+')
}
