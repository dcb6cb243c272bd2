//! Reads connection targets from the file `peers` in the state directory.
//!
//! The file is written by operators or their tools. It lists one peer per line, and `#` starts a
//! comment.

use std::io;
use std::path::Path;
use std::time::Duration;

use weave_common::peer_address::{self, PeerAddress};
use weave_common::store::Store;
use weave_common::tick;
use weave_common::warnings::{Code, Warning, Warnings};
use weave_mesh::Mesh;

const FILE_NAME: &str = "peers";

/// Source of these peers, as shown by `weave status hosts`.
const SOURCE: &str = "file";

/// Polling interval. Reads are cheap because the file stays in the page cache.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum size of the file, in bytes.
const MAX_SIZE: u64 = 1 << 20;

/// Keeps the mesh's targets in sync with the file until shutdown.
pub(super) async fn watch(mesh: Mesh, store: Store, warnings: Warnings) {
    let file = store.dir().join(FILE_NAME);
    let source = warnings.source("peers file");
    let mut previous_read = None;
    let mut applied = None;

    loop {
        // Errors are kept as text, so that they can be compared.
        let parsed = read(&file).map_err(|error| error.to_string());

        // The file may be half written, so apply a change only after two identical reads.
        let is_settled = match previous_read.replace(parsed.clone()) {
            Some(previous) => previous == parsed,
            None => true,
        };

        if is_settled && applied.as_ref() != Some(&parsed) {
            match &parsed {
                Ok(peers) => {
                    tracing::debug!(count = peers.len(), "read the peers file");
                    source.clear();
                    mesh.set_targets(SOURCE, peers.clone());
                }
                Err(error) => {
                    let message = format!("failed to read hosts from {}: {error}", file.display());
                    let remedy = "write one host[:port] per line; until then the previous list \
                                  stays in effect";
                    source.set(Warning::new(Code::SETTING_INVALID, message, remedy));
                }
            }
            applied = Some(parsed);
        }

        tick::sleep(POLL_INTERVAL).await;
    }
}

fn read(file: &Path) -> io::Result<Vec<PeerAddress>> {
    let bytes = match std::fs::metadata(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Ok(metadata) if metadata.len() > MAX_SIZE => {
            return Err(io::Error::other(format!("file exceeds {MAX_SIZE} bytes")));
        }
        _ => std::fs::read(file)?,
    };

    peer_address::parse_file(&bytes).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_and_blank_lines_are_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(FILE_NAME);
        assert_eq!(read(&file).unwrap(), []);
        std::fs::write(&file, "# ours\nhost2 host3:7\n\n[fd00::1]:7 # far\n").unwrap();
        let expected = ["host2", "host3:7", "[fd00::1]:7"].map(|peer| peer.parse().unwrap());
        assert_eq!(read(&file).unwrap(), expected);
        std::fs::write(&file, "host2\nh:x\n").unwrap();
        let error = read(&file).unwrap_err().to_string();
        assert!(error.contains("h:x"), "{error}");
    }
}
