//! The `--ipalloc-init` setting.

use std::fmt;
use std::num::NonZeroU16;
use std::str::FromStr;

use weave_common::types::ParseError;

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
        let (word, value) = text.split_once('=').unzip();
        let mode = match (word.unwrap_or(text).to_ascii_lowercase().as_str(), value) {
            ("observer", None) => Some(Self::Observer),
            ("consensus", None) => Some(Self::Consensus(None)),
            ("consensus", Some(count)) => parse_consensus(count),
            ("seed", Some(peers)) => parse_seed(peers),
            _ => None,
        };

        let expected = "`consensus`, `consensus=NUMBER`, `seed=HOST,HOST,...` or `observer`";
        mode.ok_or_else(|| ParseError::new(expected, text))
    }
}

fn parse_consensus(count: &str) -> Option<AllocationInit> {
    let count: NonZeroU16 = count.parse().ok()?;
    Some(AllocationInit::Consensus(Some(count.get())))
}

fn parse_seed(list: &str) -> Option<AllocationInit> {
    let peers = Vec::from_iter(weave_common::text::entries(list).map(str::to_owned));
    if peers.is_empty() {
        return None;
    }
    Some(AllocationInit::Seed(peers))
}
