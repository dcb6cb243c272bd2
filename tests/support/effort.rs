//! Scales the simulations, so that they are quick by default and thorough in the long checks.

use std::env;

/// Per cent of the full effort that a plain `cargo test` spends.
const DEFAULT_PERCENT: u64 = 2;

/// Scales a number of seeds or peers by the variable `EFFORT`, in per cent, and rounds it up.
pub(crate) fn scaled(full: u64) -> u64 {
    let percent = match env::var("EFFORT") {
        Ok(text) => text.parse().expect("EFFORT must be a number, in per cent"),
        Err(_) => DEFAULT_PERCENT,
    };
    assert!(percent > 0, "EFFORT=0 would test nothing");

    (full * percent).div_ceil(100)
}
