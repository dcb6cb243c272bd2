//! Decides which of this host's warnings to gossip, and reads those of other hosts. Sans-IO.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tracing::debug;
use weave_common::warnings::{Code, Warning};
use weave_mesh::Records;

use super::record;

/// The most warnings that a host reports, and the most bytes in each of their texts. Together they
/// limit the warnings of a thousand hosts to about 20 MB.
const MAX_WARNINGS: usize = 16;
const MAX_TEXT_LEN: usize = 600;

/// The most bytes in a code or a subject.
const MAX_KEY_LEN: usize = 160;

/// The range of the exponential backoff for updates that change nothing but texts.
const MIN_REFRESH_DELAY: Duration = Duration::from_secs(2);
const MAX_REFRESH_DELAY: Duration = Duration::from_secs(120);

const ELLIPSIS: &str = "...";

/// The value of a `WARNINGS` record, whose key is the warning's position in the host's list.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Reported {
    code: String,
    subject: String,
    is_outage: bool,
    is_symptom: bool,
    message: String,
    remedy: String,
}

/// Debounces this host's warnings, since every change reaches all hosts.
#[derive(Debug, Default)]
pub struct WarningPublisher {
    /// The warnings of the previous round.
    previous: Vec<Warning>,
    published: Vec<Warning>,
    refresh_delay: Duration,
    refresh_at: Option<Instant>,
}

impl WarningPublisher {
    /// Takes the warnings of one round. Returns the records to publish, if they are to change.
    pub fn update(&mut self, own: &[Warning], now: Instant) -> Option<Records> {
        let current = shareable(own);
        let mut lasting = current.clone();
        lasting.retain(|new| self.previous.iter().any(|old| old.key() == new.key()));
        self.previous = current;
        if lasting == self.published {
            return None;
        }

        // A text with a duration or a counter differs in every round.
        let old = self.published.iter().map(|one| (one.key(), one.is_outage));
        if old.ne(lasting.iter().map(|one| (one.key(), one.is_outage))) {
            self.refresh_delay = MIN_REFRESH_DELAY;
        } else if self.refresh_at.is_some_and(|at| now < at) {
            return None;
        } else {
            self.refresh_delay = MAX_REFRESH_DELAY.min(self.refresh_delay * 2);
        }

        debug!(count = lasting.len(), "publishing this host's warnings");
        self.refresh_at = Some(now + self.refresh_delay);
        self.published = lasting;
        Some(encode(&self.published))
    }
}

/// Returns those of this host's warnings that concern other hosts, as these will show them.
fn shareable(own: &[Warning]) -> Vec<Warning> {
    let mut warnings = Vec::from_iter(own.iter().filter(|w| !w.is_local).map(sanitise));
    warnings.sort_by_key(|warning| (!warning.is_outage, warning.is_symptom));
    warnings.dedup();

    if warnings.len() > MAX_WARNINGS {
        warnings.truncate(MAX_WARNINGS - 1);
        let message = "there are more warnings than a host can report";
        let remedy = "run `weave status` there";
        warnings.push(Warning::new(Code::MORE_WARNINGS, message, remedy));
    }
    warnings
}

/// Limits a warning to short lines of printable ASCII, so that it cannot pose as other output.
fn sanitise(warning: &Warning) -> Warning {
    let is_valid = |c: &char| c.is_ascii_lowercase() || *c == '-';
    Warning {
        code: warning
            .code
            .chars()
            .filter(is_valid)
            .take(MAX_KEY_LEN)
            .collect(),
        subject: short_line(&warning.subject, MAX_KEY_LEN),
        message: short_line(&warning.message, MAX_TEXT_LEN),
        remedy: short_line(&warning.remedy, MAX_TEXT_LEN),
        ..*warning
    }
}

/// Returns the warnings in another host's records.
pub(super) fn decode(records: &Records) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for (_, value) in records.iter().take(MAX_WARNINGS) {
        if let Some(reported) = record::decode::<Reported>(value) {
            warnings.push(sanitise(&Warning {
                code: reported.code,
                subject: reported.subject,
                message: reported.message,
                remedy: reported.remedy,
                is_outage: reported.is_outage,
                is_symptom: reported.is_symptom,
                is_local: false,
            }));
        }
    }
    warnings
}

fn encode(warnings: &[Warning]) -> Records {
    let mut records = Vec::new();
    for (position, warning) in (0..=u8::MAX).zip(warnings.iter().cloned()) {
        let reported = Reported {
            code: warning.code,
            subject: warning.subject,
            is_outage: warning.is_outage,
            is_symptom: warning.is_symptom,
            message: warning.message,
            remedy: warning.remedy,
        };
        records.push(([position], record::encode(&reported)));
    }
    records.into_iter().collect()
}

fn short_line(text: &str, max_len: usize) -> String {
    let mut line = String::new();
    for character in text.chars().take(max_len + 1) {
        line.push(match character {
            ' '..='~' => character,
            '\n' => ' ',
            _ => '?',
        });
    }

    if line.len() > max_len {
        line.truncate(max_len - ELLIPSIS.len());
        line += ELLIPSIS;
    }
    line
}

#[cfg(test)]
mod tests {
    use weave_common::golden::{assert_bytes, assert_format};
    use weave_mesh::Kind;

    use super::*;

    #[test]
    fn record_matches_the_golden_file() {
        let reported = Reported {
            code: "port-taken".to_owned(),
            subject: "80".to_owned(),
            is_outage: true,
            is_symptom: false,
            message: "taken".to_owned(),
            remedy: "free it".to_owned(),
        };
        assert_bytes("record/kind-of-warnings", [Kind::WARNINGS.0]);
        assert_format("record/warning", &reported, record::encode, record::decode);
    }

    #[test]
    fn a_warning_is_published_from_its_second_round_until_it_ends() {
        let mut publisher = WarningPublisher::default();
        let mut now = Instant::now();
        let mut round = |own: &[Warning]| {
            now += Duration::from_secs(4);
            Some(decode(&publisher.update(own, now)?))
        };
        let one = [Warning::new(Code::CONTAINER_CUT_OFF, "a", "restart a").outage()];
        let both = [Warning::new(Code::CONTAINER_CUT_OFF, "a, b", "restart a b").outage()];
        let local = [Warning::new(Code::PASSWORD_OUTDATED, "outdated", "replace it").local()];

        assert_eq!(
            [round(&local), round(&local), round(&one)],
            [None, None, None]
        );
        assert_eq!(round(&one).unwrap(), one);
        assert_eq!(round(&one), None);
        assert_eq!(round(&both).unwrap(), both);
        assert_eq!(round(&[]).unwrap(), []);
    }

    #[test]
    fn a_running_duration_is_rarely_published() {
        let (mut publisher, start) = (WarningPublisher::default(), Instant::now());
        let mut updates = 0;
        for seconds in (0..3600).step_by(4) {
            let warning = Warning::new(
                Code::PATH_DOWN,
                format!("down for {}m {}s", seconds / 60, seconds % 60),
                "",
            );
            let now = start + Duration::from_secs(seconds);
            updates += usize::from(publisher.update(&[warning], now).is_some());
        }
        assert!((2..=40).contains(&updates), "{updates}");
    }

    #[test]
    fn other_warnings_do_not_crowd_out_an_outage() {
        let mut own = Vec::from_iter(
            (0..99).map(|number| Warning::new(Code::LABEL_UNKNOWN, "", "").about(number)),
        );
        own.push(Warning::new(Code::PATH_DOWN, "down", "").outage());

        let shared = shareable(&own);
        assert!(shared.len() == MAX_WARNINGS && shared[0].is_outage);
    }

    #[test]
    fn the_warnings_of_another_host_are_bounded_and_printable() {
        let mut warning = Warning::new(Code::PATH_DOWN, "a\nb\u{1b}\u{202e}", "é".repeat(9999));
        warning.code = "a; b".to_owned();

        let received = decode(&encode(&vec![warning; 99]));
        assert_eq!(received.len(), MAX_WARNINGS);
        assert_eq!(received[0].message, "a b??");
        assert_eq!(received[0].remedy.len(), MAX_TEXT_LEN);
        assert_eq!(received[0].code, "ab");
    }
}
