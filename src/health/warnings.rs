//! Decides which of this host's warnings to gossip, and reads those of other hosts. Sans-IO.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tracing::debug;
use weave_common::warnings::Warning;
use weave_mesh::Records;

use super::record;

/// The most warnings that a host reports, and the most bytes in each of their texts. Together they
/// limit the warnings of a thousand hosts to about 20 MB.
const MAX_WARNINGS: usize = 16;
const MAX_TEXT_LEN: usize = 600;

/// The longest link, in bytes. It is the anchor of a heading.
const MAX_LINK_LEN: usize = 80;

/// The range of the exponential backoff for updates that change nothing but numbers.
const MIN_REFRESH_DELAY: Duration = Duration::from_secs(10);
const MAX_REFRESH_DELAY: Duration = Duration::from_secs(3600);

const ELLIPSIS: &str = "...";

/// The value of a `WARNINGS` record, whose key is the warning's position in the host's list.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Reported {
    is_outage: bool,
    is_symptom: bool,
    message: String,
    remedy: String,
    link: Option<String>,
}

/// Debounces this host's warnings, since every change reaches all hosts.
#[derive(Debug, Default)]
pub(crate) struct WarningPublisher {
    /// The warnings of the previous round.
    previous: Vec<Warning>,
    published: Vec<Warning>,
    refresh_delay: Duration,
    refresh_at: Option<Instant>,
}

impl WarningPublisher {
    /// Takes the warnings of one round. Returns the records to publish, if they are to change.
    pub(crate) fn update(&mut self, own: &[Warning], now: Instant) -> Option<Records> {
        let current = shareable(own);
        let mut lasting = current.clone();

        // A warning keeps its remedy while its list of containers changes, or the other way round.
        lasting.retain(|new| {
            self.previous.iter().any(|old| {
                is_same_wording(&old.message, &new.message)
                    || (old.remedy == new.remedy && !new.remedy.is_empty())
            })
        });
        self.previous = current;
        if lasting == self.published {
            return None;
        }

        // A text with a duration or a counter differs in every round.
        if !differ_only_in_numbers(&lasting, &self.published) {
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
pub(crate) fn shareable(own: &[Warning]) -> Vec<Warning> {
    let mut warnings = Vec::from_iter(own.iter().filter(|w| !w.is_local).map(sanitise));
    warnings.sort_by_key(|warning| (!warning.is_outage, warning.is_symptom));
    warnings.dedup();

    if warnings.len() > MAX_WARNINGS {
        warnings.truncate(MAX_WARNINGS - 1);
        warnings.push(Warning::new(
            "there are more warnings than a host can report",
            "run `weave status` there",
        ));
    }
    warnings
}

/// Limits a warning to short lines of printable ASCII, so that it cannot pose as other output.
pub(crate) fn sanitise(warning: &Warning) -> Warning {
    let is_anchor = |link: &String| {
        let mut bytes = link.bytes();
        link.len() <= MAX_LINK_LEN && bytes.all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b))
    };

    Warning {
        message: short_line(&warning.message),
        remedy: short_line(&warning.remedy),
        link: warning.link.clone().filter(is_anchor),
        ..*warning
    }
}

/// Returns the warnings in another host's records.
pub(super) fn decode(records: &Records) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for (_, value) in records.iter().take(MAX_WARNINGS) {
        if let Some(reported) = record::decode::<Reported>(value) {
            warnings.push(sanitise(&Warning {
                link: reported.link,
                is_outage: reported.is_outage,
                is_symptom: reported.is_symptom,
                ..Warning::new(reported.message, reported.remedy)
            }));
        }
    }
    warnings
}

fn encode(warnings: &[Warning]) -> Records {
    let mut records = Vec::new();
    for (position, warning) in (0..=u8::MAX).zip(warnings.iter().cloned()) {
        let reported = Reported {
            is_outage: warning.is_outage,
            is_symptom: warning.is_symptom,
            message: warning.message,
            remedy: warning.remedy,
            link: warning.link,
        };
        records.push(([position], record::encode(&reported)));
    }
    records.into_iter().collect()
}

fn short_line(text: &str) -> String {
    let mut line = String::new();
    for character in text.chars().take(MAX_TEXT_LEN + 1) {
        line.push(match character {
            ' '..='~' => character,
            '\n' => ' ',
            _ => '?',
        });
    }

    if line.len() > MAX_TEXT_LEN {
        line.truncate(MAX_TEXT_LEN - ELLIPSIS.len());
        line += ELLIPSIS;
    }
    line
}

fn differ_only_in_numbers(new: &[Warning], old: &[Warning]) -> bool {
    new.len() == old.len()
        && new.iter().zip(old).all(|(new, old)| {
            new.is_outage == old.is_outage
                && is_same_wording(&new.message, &old.message)
                && is_same_wording(&new.remedy, &old.remedy)
        })
}

/// Compares two texts without their numbers, such as `1m` or `(15`.
fn is_same_wording(one: &str, other: &str) -> bool {
    let is_word = |word: &&str| word.starts_with(char::is_alphabetic);
    let is_separator = |c: char| !c.is_alphanumeric() && c != '-';
    let [one, other] = [one, other].map(|text| text.split(is_separator).filter(is_word));
    one.eq(other)
}

#[cfg(test)]
mod tests {
    use weave_common::golden::{assert_bytes, assert_format};
    use weave_mesh::Kind;

    use super::*;

    #[test]
    fn record_matches_the_golden_file() {
        let reported = Reported {
            is_outage: true,
            is_symptom: false,
            message: "taken".to_owned(),
            remedy: "free it".to_owned(),
            link: Some("port".to_owned()),
        };
        assert_bytes("record/kind-of-warnings", [Kind::WARNINGS.0]);
        assert_format("record/warning", &reported, record::encode, record::decode);
    }

    #[test]
    fn a_warning_is_published_from_its_second_round_until_it_ends() {
        let mut publisher = WarningPublisher::default();
        let mut round = |own: &[Warning]| Some(decode(&publisher.update(own, Instant::now())?));
        let one = [Warning::new("a is cut off", "restart").outage()];
        let both = [Warning::new("a, b are cut off", "restart").outage()];
        let local = [Warning::new("no password", "set one").local()];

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
            let warning = Warning::new(format!("down for {}m {}s", seconds / 60, seconds % 60), "");
            let now = start + Duration::from_secs(seconds);
            updates += usize::from(publisher.update(&[warning], now).is_some());
        }
        assert!((2..=10).contains(&updates), "{updates}");
    }

    #[test]
    fn other_warnings_do_not_crowd_out_an_outage() {
        let mut own = Vec::from_iter((0..99).map(|number| Warning::new(number.to_string(), "")));
        own.push(Warning::new("down", "").outage());

        let shared = shareable(&own);
        assert!(shared.len() == MAX_WARNINGS && shared[0].is_outage);
    }

    #[test]
    fn the_warnings_of_another_host_are_bounded_and_printable() {
        let mut warning = Warning::new("a\nb\u{1b}\u{202e}", "é".repeat(9999));
        warning.link = Some("a; b".to_owned());

        let received = decode(&encode(&vec![warning; 99]));
        assert_eq!(received.len(), MAX_WARNINGS);
        assert_eq!(received[0].message, "a b??");
        assert_eq!(received[0].remedy.len(), MAX_TEXT_LEN);
        assert_eq!(received[0].link, None);
    }
}
