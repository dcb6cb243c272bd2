//! Measures container start time on each kind of network, using real Docker engines.

use std::path::Path;
use std::process::{Command, Stdio};

/// The duration of `docker run --rm` in milliseconds for each network, or an error message.
pub(crate) type Attach = Result<Vec<(String, f64)>, String>;

/// Runs the measurement in the Docker lab.
pub(crate) fn measure() -> Attach {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/lab/measure/attach_figures.sh");
    let output = Command::new(&script)
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output()
        .map_err(|error| format!("cannot run {}: {error}", script.display()))?;
    if !output.status.success() {
        return Err(format!("the Docker lab failed with {}", output.status));
    }
    let lines = String::from_utf8_lossy(&output.stdout);
    let row = |line: &str| {
        let (network, milliseconds) = line.split_once('\t')?;
        Some((network.to_owned(), milliseconds.parse().ok()?))
    };
    let rows: Vec<_> = lines.lines().filter_map(row).collect();
    if rows.is_empty() {
        return Err(format!("expected lines with medians, got {lines:?}"));
    }
    Ok(rows)
}
