//! Compares the performance of container networks between two hosts. Run as root with `make bench`.
//!
//! Hosts and containers are network namespaces that share this machine's CPUs. Every round measures
//! all networks in sequence, so background load affects them equally, and the report shows the
//! median of the rounds. Finally, container start time is measured on real Docker engines.
//!
//! - `BENCH_SECONDS`: duration of each measurement (default 5).
//! - `BENCH_ROUNDS`: number of rounds (default 3).
//! - `BENCH_ONLY`: measure only networks whose name contains this text, and write no files.

mod attach;
mod flood;
mod lab;
mod load;
mod metric;
mod network;
mod report;
mod worker;

use std::collections::BTreeMap;
use std::env;
use std::path::Path;
use std::process::ExitCode;

use lab::Lab;
use metric::{Case, Metric, Results, cases};
use network::Network;

fn main() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).collect();
    match args.first().map(String::as_str) {
        Some("worker") => worker::run(&args[1..]),
        Some("flood") => flood::run(&args[1..]),
        Some("--bench") => bench(),
        _ => println!("skipped; run with: cargo bench --bench bench"),
    }
    ExitCode::SUCCESS
}

fn bench() {
    assert!(
        nix::unistd::geteuid().is_root(),
        "this benchmark creates network namespaces and must run as root"
    );
    let setting = |name: &str, default: u32| {
        env::var(name).map_or(default, |text| text.parse().expect("a number"))
    };
    let seconds = setting("BENCH_SECONDS", 5);
    let rounds = setting("BENCH_ROUNDS", 3);
    let only = env::var("BENCH_ONLY").unwrap_or_default();
    let mut results = Results::default();
    for round in 1..=rounds {
        for case in cases().filter(|case| case.name().contains(&only)) {
            match case.missing() {
                Some(reason) => results.skip(case, &reason),
                None => {
                    let metrics = measure(&case, seconds);
                    eprintln!("round {round}: {}: {}", case.name(), line(&metrics));
                    results.add(case, metrics);
                }
            }
        }
    }
    let attach = only.is_empty().then(attach::measure);
    let report = report::markdown(&results, attach.as_ref(), seconds, rounds);
    println!("{report}");
    if only.is_empty() {
        let to = Path::new(env!("CARGO_MANIFEST_DIR")).join("benches");
        std::fs::write(to.join("RESULTS.md"), report).expect("benches/ can be written");
        std::fs::write(to.join("RESULTS.svg"), report::chart(&results))
            .expect("benches/ can be written");
    }
}

fn measure(case: &Case, seconds: u32) -> BTreeMap<Metric, f64> {
    let lab = Lab::new(case.hosts(), case.underlay);
    let network = Network::start(case.kind, &lab);
    let _flood = case.flood.map(|at| flood::Flood::start(&lab, at));
    load::measure(case, &lab, &network, seconds)
}

fn line(metrics: &BTreeMap<Metric, f64>) -> String {
    let args = metrics
        .iter()
        .map(|(metric, value)| format!("{} {}", metric.name(), metric::number(*value)));
    args.collect::<Vec<_>>().join(", ")
}
