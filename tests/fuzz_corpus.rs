//! Runs the fuzz targets, which cover all code that parses network input.
//!
//! `fuzz/` runs the targets under libFuzzer. The tests below replay the corpus, which holds valid
//! inputs and inputs that libFuzzer found.
//!
//! Any peer, or any host that can reach one of our ports, can exercise this code. It must not
//! panic, hang or allocate much more memory than the size of the input, and `make fuzz` fails
//! if an input takes a second. Decoded values must survive an encoding round trip.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::time::ClockId;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha20Rng;

/// A fuzz target. Accepts arbitrary bytes and panics if an invariant is violated.
type Target = fn(&[u8]);

/// All fuzz targets, each with the name of its corpus.
const TARGETS: [(&str, Target); 12] = [
    ("tunnel_datagram", weave_tunnel::fuzz::datagram),
    ("tunnel_bodies", weave_tunnel::fuzz::bodies),
    ("tunnel_frame", weave_tunnel::fuzz::frame),
    ("tunnel_fragments", weave_tunnel::fuzz::fragments),
    ("tunnel_handshake", weave_tunnel::fuzz::handshake),
    ("vxlan_probe", weave_datapath::fuzz::vxlan_probe),
    ("mesh_handshake", weave_mesh::fuzz::handshake),
    ("mesh_message", weave_mesh::fuzz::message),
    ("ipam_message", weave_ipam::fuzz::message),
    ("network_record", weave_network::fuzz::record),
    ("dns_message", weave_dns::fuzz::message),
    ("dns_record", weave_dns::fuzz::record),
];

/// The CPU time that one mutated input may take in an optimised build.
const MAX_CPU_TIME: Duration = Duration::from_millis(100);

fn cpu_time() -> Duration {
    ClockId::CLOCK_THREAD_CPUTIME_ID.now().unwrap().into()
}

fn corpus(name: &str) -> Vec<Vec<u8>> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus");
    let entries = fs::read_dir(directory.join(name)).unwrap();
    let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths.iter().map(|path| fs::read(path).unwrap()).collect()
}

#[test]
fn corpus_inputs_pass() {
    for (name, target) in TARGETS {
        let inputs = corpus(name);
        assert!(!inputs.is_empty(), "{name} has no corpus");
        for input in inputs {
            target(&input);
        }
    }
}

/// Runs each target on mutated inputs for `FUZZ_SECONDS` (default 10).
///
/// Run with `cargo test --release --test fuzz_corpus -- --ignored --nocapture`. The seed is
/// printed, and can be set with `FUZZ_SEED`.
#[test]
#[ignore = "runs for FUZZ_SECONDS per target"]
fn manual_mutated_inputs_pass() {
    let setting = |name: &str, default: u64| {
        std::env::var(name).map_or(default, |text| text.parse().unwrap())
    };
    let seconds = setting("FUZZ_SECONDS", 10);
    let seed = setting("FUZZ_SEED", rand::random());
    println!("FUZZ_SEED={seed}");
    for (name, target) in TARGETS {
        let mut rng = ChaCha20Rng::seed_from_u64(seed);
        let mut inputs = corpus(name);
        let begun = Instant::now();
        let mut runs = 0u64;
        while begun.elapsed() < Duration::from_secs(seconds) {
            for _ in 0..256 {
                let at = rng.random_range(0..inputs.len());
                let other = rng.random_range(0..inputs.len());
                let input = mutated(&inputs[at], &inputs[other], &mut rng);
                let before = cpu_time();
                target(&input);
                assert!(cpu_time() - before < MAX_CPU_TIME, "{name}: {input:?}");
                runs += 1;
                // Keep a few mutated inputs, so that mutations accumulate.
                if rng.random_range(0..64) == 0 && input.len() < 4096 {
                    if inputs.len() < 256 {
                        inputs.push(input);
                    } else {
                        inputs[at] = input;
                    }
                }
            }
        }
        println!("{name}: {runs} executions");
    }
}

fn mutated(input: &[u8], other: &[u8], rng: &mut ChaCha20Rng) -> Vec<u8> {
    let mut mutated = input.to_vec();
    for _ in 0..rng.random_range(1..6) {
        let len = mutated.len();
        let at = rng.random_range(0..=len);
        match rng.random_range(0..7) {
            0 if at < len => mutated[at] ^= 1 << rng.random_range(0..8),
            1 if at < len => mutated[at] = rng.random(),
            2 if at < len => mutated[at] = [0, 1, 0x7f, 0x80, 0xff][rng.random_range(0..5)],
            3 => mutated.truncate(at),
            4 => mutated.insert(at, rng.random()),
            5 => {
                let from = rng.random_range(0..=other.len());
                let to = rng.random_range(from..=other.len());
                mutated.splice(at..at, other[from..to].iter().copied());
            }
            _ if at < len => {
                mutated.remove(at);
            }
            _ => {}
        }
    }
    mutated
}
