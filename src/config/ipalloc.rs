//! The `--ipalloc-init` setting.

use std::fmt;
use std::str::FromStr;

use crate::common::types::ParseError;

/// How the IPAM ring is bootstrapped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AllocationInit {
    /// By consensus among a majority of this many peers. `None` derives the number from the
    /// configured peers.
    Consensus(Option<u16>),
    /// By dividing the range among these peers, given by nickname or ID. All peers must use the
    /// same list.
    Seed(Vec<String>),
    /// By other peers. This peer requests address space from them later.
    Observer,
}

impl fmt::Display for AllocationInit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Consensus(None) => f.write_str("consensus"),
            Self::Consensus(Some(peers)) => write!(f, "consensus={peers}"),
            Self::Seed(peers) => write!(f, "seed={}", peers.join(",")),
            Self::Observer => f.write_str("observer"),
        }
    }
}

impl FromStr for AllocationInit {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let error = || {
            ParseError::new(
                "`consensus`, `consensus=NUMBER`, `seed=PEER,PEER,...` or `observer`",
                text,
            )
        };
        let (word, value) = match text.split_once('=') {
            Some((word, value)) => (word, Some(value)),
            None => (text, None),
        };
        match (word, value) {
            ("observer", None) => Ok(Self::Observer),
            ("consensus", None) => Ok(Self::Consensus(None)),
            ("consensus", Some(peers)) => match peers.parse() {
                Ok(peers) if peers > 0 => Ok(Self::Consensus(Some(peers))),
                _ => Err(error()),
            },
            ("seed", Some(peers)) => {
                let peers: Vec<_> = peers
                    .split(',')
                    .map(str::trim)
                    .filter(|peer| !peer.is_empty())
                    .map(str::to_owned)
                    .collect();
                if peers.is_empty() {
                    Err(error())
                } else {
                    Ok(Self::Seed(peers))
                }
            }
            _ => Err(error()),
        }
    }
}
