//! Diagnostics: functions from a [`Snapshot`] of this host to warnings, run by one loop.
//!
//! A check needs no task, timer or Engine client of its own, so it takes a few lines and a unit
//! test.
//!
//! To add a check, write a function that takes the snapshot, and list it in [`CHECKS`]. If the
//! snapshot lacks a fact, add it there and in [`observer`], which does all of the I/O.
//!
//! The loop also passes the facts that concern other hosts to [`health`](weave_health).

mod attachable;
mod compatibility;
mod cut_off;
mod fixed_ip;
mod gateway_labels;
mod gwbridge;
mod next_start;
mod observer;
mod probes;
mod route_overlap;
mod snapshot;
mod unknown_keys;

use std::sync::Arc;
use std::time::{Duration, Instant};

use weave_common::suspects::{Grace, Suspects};
use weave_common::tick;
use weave_common::warnings::Warning;
use weave_health::Observations;

use self::observer::Observer;
use self::snapshot::Snapshot;
use crate::subsystems::Subsystems;

/// The time between two rounds of checks.
const INTERVAL: Duration = Duration::from_secs(2);

const AT_ONCE: Grace = Grace::Checks(1);

/// The grace period for problems that also appear briefly while a container starts or stops.
const SECOND_ROUND: Grace = Grace::Checks(2);

/// Returns the problems of one kind. It may have no side effects.
type Check = fn(&Snapshot) -> Vec<Warning>;

/// Each check with the subject of its warnings about the host as a whole, if it has any, and how
/// long a problem must last to be reported.
#[rustfmt::skip]
const CHECKS: &[(&str, Grace, Check)] = &[
    ("api version", AT_ONCE, compatibility::api_version),
    ("docker files", Grace::Checks(5), compatibility::docker_files),
    ("", AT_ONCE, attachable::check),
    ("", AT_ONCE, gwbridge::defaults),
    ("", SECOND_ROUND, gateway_labels::closed_ports),
    ("", AT_ONCE, cut_off::interfaces),
    ("", AT_ONCE, unknown_keys::of_containers),
    ("", SECOND_ROUND, gateway_labels::denied_ports),
    ("", AT_ONCE, gwbridge::ports),
    ("", SECOND_ROUND, fixed_ip::check),
    ("", SECOND_ROUND, gateway_labels::check),
    ("host", AT_ONCE, compatibility::listen_address),
    ("", SECOND_ROUND, next_start::check),
    ("", AT_ONCE, unknown_keys::of_networks),
    ("routes", AT_ONCE, route_overlap::check),
    ("", AT_ONCE, route_overlap::diverted_subnets),
    ("runc", AT_ONCE, compatibility::time_namespaces),
    ("", AT_ONCE, cut_off::sandboxes),
    ("", AT_ONCE, unknown_keys::of_services),
    ("", AT_ONCE, unknown_keys::unusable_networks),
];

/// Runs all checks periodically and maintains their warnings, until shutdown.
pub(super) async fn run(daemon: Arc<Subsystems>) {
    let mut observer = Observer::new(Arc::clone(&daemon));
    let mut checks = Vec::new();
    for &(subject, grace, check) in CHECKS {
        checks.push((daemon.warnings.source(subject), check, Suspects::new(grace)));
    }

    loop {
        let snapshot = observer.observe().await;
        let now = Instant::now();
        for (source, check, suspects) in &mut checks {
            source.replace(lasting(check(snapshot), suspects, now));
        }

        daemon.health.set_observations(observations(snapshot));
        tick::sleep(INTERVAL).await;
    }
}

fn observations(snapshot: &Snapshot) -> Observations {
    Observations {
        paths: snapshot.faulty_paths.clone(),
        addresses: snapshot.addresses.clone(),
    }
}

/// Returns the problems that have outlasted their grace period.
fn lasting(
    mut problems: Vec<Warning>,
    suspects: &mut Suspects<String>,
    now: Instant,
) -> Vec<Warning> {
    suspects.record_check(problems.iter().map(|p| p.subject.clone()), now);
    problems.retain(|problem| suspects.is_due(&problem.subject));
    problems
}

#[cfg(test)]
mod tests {
    use weave_common::warnings::Code;

    use super::*;

    #[test]
    fn a_host_about_which_nothing_is_known_has_no_problems() {
        for (_, _, check) in CHECKS {
            assert_eq!(check(&Snapshot::default()), []);
        }
    }

    #[test]
    fn each_problem_has_its_own_grace_period() {
        let mut suspects = Suspects::new(SECOND_ROUND);
        let mut round = |messages: &[&str]| {
            let problems = messages
                .iter()
                .map(|text| Warning::new(Code::SETTING_INVALID, *text, "fix it").about(text));
            let warnings = lasting(problems.collect(), &mut suspects, Instant::now());
            Vec::from_iter(warnings.into_iter().map(|warning| warning.subject)).join(" ")
        };

        assert_eq!(round(&["a"]), "");
        assert_eq!(round(&["a", "b"]), "a");
        assert_eq!(round(&["a", "b"]), "a b");
        assert_eq!(round(&[]), "");
        assert_eq!(round(&["a"]), "");
    }
}
