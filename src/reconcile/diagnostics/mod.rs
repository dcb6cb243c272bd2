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
mod observer;
mod probes;
mod route_overlap;
mod snapshot;
mod unknown_keys;

use std::collections::BTreeSet;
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

/// Each check with the subject of its warning, and how long a problem must last to be reported.
#[rustfmt::skip]
const CHECKS: &[(&str, Grace, Check)] = &[
    ("api version", AT_ONCE, compatibility::api_version),
    ("attachable networks", AT_ONCE, attachable::check),
    ("bridge defaults", AT_ONCE, gwbridge::defaults),
    ("closed ports", SECOND_ROUND, gateway_labels::closed_ports),
    ("container interfaces", AT_ONCE, cut_off::interfaces),
    ("container keys", AT_ONCE, unknown_keys::of_containers),
    ("denied ports", SECOND_ROUND, gateway_labels::denied_ports),
    ("docker ports", AT_ONCE, gwbridge::ports),
    ("fixed addresses", SECOND_ROUND, fixed_ip::check),
    ("gateway labels", SECOND_ROUND, gateway_labels::check),
    ("host", AT_ONCE, compatibility::listen_address),
    ("network keys", AT_ONCE, unknown_keys::of_networks),
    ("routes", AT_ONCE, route_overlap::check),
    ("routes of exposed subnets", AT_ONCE, route_overlap::diverted_subnets),
    ("runc", AT_ONCE, compatibility::time_namespaces),
    ("sandboxes", AT_ONCE, cut_off::sandboxes),
    ("service keys", AT_ONCE, unknown_keys::of_services),
    ("unusable networks", AT_ONCE, unknown_keys::unusable_networks),
];

/// Runs all checks periodically and maintains their warnings, until shutdown.
pub(super) async fn run(daemon: Arc<Subsystems>) {
    let mut observer = Observer::new(Arc::clone(&daemon));
    let mut checks = Vec::new();
    for &(subject, grace, check) in CHECKS {
        checks.push((subject, check, Suspects::new(grace)));
    }

    loop {
        let snapshot = observer.observe().await;
        let now = Instant::now();
        for (subject, check, suspects) in &mut checks {
            let warning = lasting(check(snapshot), suspects, now);
            daemon.warnings.note(subject, warning);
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

/// Combines the problems that have outlasted their grace period into one warning. A check's
/// problems all have the same code.
fn lasting(
    mut problems: Vec<Warning>,
    suspects: &mut Suspects<String>,
    now: Instant,
) -> Option<Warning> {
    suspects.record_check(problems.iter().map(|p| p.subject.clone()), now);
    problems.retain(|problem| suspects.is_due(&problem.subject));
    let first = problems.first()?;

    let messages: BTreeSet<_> = problems.iter().map(|p| p.message.as_str()).collect();
    let remedies: BTreeSet<_> = problems.iter().map(|p| p.remedy.as_str()).collect();
    Some(Warning {
        code: first.code.clone(),
        subject: String::new(),
        message: Vec::from_iter(messages).join("; "),
        remedy: Vec::from_iter(remedies).join("; "),
        is_outage: problems.iter().any(|p| p.is_outage),
        is_symptom: problems.iter().all(|p| p.is_symptom),
        is_local: problems.iter().all(|p| p.is_local),
    })
}

#[cfg(test)]
mod tests {
    use weave_common::warnings::Code;

    use super::*;

    #[test]
    fn a_host_about_which_nothing_is_known_has_no_problems() {
        for (subject, _, check) in CHECKS {
            assert_eq!(check(&Snapshot::default()), [], "{subject}");
        }
    }

    #[test]
    fn each_problem_has_its_own_grace_period() {
        let mut suspects = Suspects::new(SECOND_ROUND);
        let mut round = |messages: &[&str]| {
            let problems = messages
                .iter()
                .map(|text| Warning::new(Code::SETTING_INVALID, *text, "fix it").about(text));
            let warning = lasting(problems.collect(), &mut suspects, Instant::now());
            warning.map(|warning| format!("{}; {}", warning.message, warning.remedy))
        };

        assert_eq!(round(&["a"]), None);
        assert_eq!(round(&["a", "b"]).unwrap(), "a; fix it");
        assert_eq!(round(&["a", "b"]).unwrap(), "a; b; fix it");
        assert_eq!(round(&[]), None);
        assert_eq!(round(&["a"]), None);
    }
}
