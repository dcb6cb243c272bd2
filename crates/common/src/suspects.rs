//! The rule for when something that we keep for Docker counts as gone.
//!
//! Our state and Docker's never change at the same instant, so they disagree for a while whenever a
//! container starts or stops. One check therefore proves nothing, and only makes the object a
//! suspect. A suspect is due once every check during a grace period has missed it, and a single
//! check that finds it clears it. A check that fails is not recorded at all.
//!
//! A caller that compares against cached state then has the Engine confirm each due suspect.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long an object must stay missing before it is due.
#[derive(Debug, Clone, Copy)]
pub enum Grace {
    /// This many checks in a row, including the first.
    Checks(u8),
    /// This long after the first check that missed it.
    Time(Duration),
}

/// The objects that the latest check has missed, as a sans-IO state machine.
#[derive(Debug)]
pub struct Suspects<K> {
    grace: Grace,
    absences: BTreeMap<K, Absence>,
}

/// An unbroken series of checks that have missed an object.
#[derive(Debug, Clone, Copy)]
struct Absence {
    checks: u8,
    first: Instant,
    last: Instant,
}

impl<K: Ord> Suspects<K> {
    /// Creates an empty set, whose suspects each get this grace period.
    pub fn new(grace: Grace) -> Self {
        Self {
            grace,
            absences: BTreeMap::new(),
        }
    }

    /// Records a check that has missed exactly these objects. All other suspects are cleared.
    pub fn record_check(&mut self, missing: impl IntoIterator<Item = K>, now: Instant) {
        let previous = std::mem::take(&mut self.absences);

        for key in missing {
            let absence = match previous.get(&key) {
                Some(absence) => Absence {
                    checks: absence.checks.saturating_add(1),
                    first: absence.first,
                    last: now,
                },
                None => Absence::starting_at(now),
            };
            self.absences.insert(key, absence);
        }
    }

    /// Returns whether an object has been missing for the whole grace period.
    pub fn is_due(&self, key: &K) -> bool {
        let absence = self.absences.get(key);
        absence.is_some_and(|absence| absence.outlasts(self.grace))
    }

    /// Returns the suspects that are due, in order.
    pub fn due(&self) -> impl Iterator<Item = &K> {
        self.absences.keys().filter(|key| self.is_due(key))
    }

    /// Returns the suspects that are due and restarts their grace period, which limits how often
    /// the Engine is asked about an object that it still has.
    pub fn take_due(&mut self) -> Vec<K>
    where
        K: Clone,
    {
        let mut due = Vec::new();
        for (key, absence) in &mut self.absences {
            if absence.outlasts(self.grace) {
                *absence = Absence::starting_at(absence.last);
                due.push(key.clone());
            }
        }
        due
    }

    /// Clears a suspect. Returns whether it was one.
    pub fn remove(&mut self, key: &K) -> bool {
        self.absences.remove(key).is_some()
    }

    /// Clears the suspects for which `keep` returns false.
    pub fn retain(&mut self, mut keep: impl FnMut(&K) -> bool) {
        self.absences.retain(|key, _| keep(key));
    }

    /// Returns the number of suspects, whether they are due or not.
    pub fn count(&self) -> usize {
        self.absences.len()
    }
}

impl Absence {
    fn starting_at(now: Instant) -> Self {
        Self {
            checks: 1,
            first: now,
            last: now,
        }
    }

    fn outlasts(&self, grace: Grace) -> bool {
        match grace {
            Grace::Checks(checks) => self.checks >= checks,
            Grace::Time(time) => self.last - self.first >= time,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// Records a check that misses the characters of `missing`, and returns those that are due.
    fn check(suspects: &mut Suspects<char>, missing: &str) -> String {
        suspects.record_check(missing.chars(), Instant::now());
        suspects.due().collect()
    }

    #[test]
    fn only_consecutive_misses_count() {
        let mut suspects = Suspects::new(Grace::Checks(2));
        assert_eq!(check(&mut suspects, "ab"), "");
        assert_eq!(check(&mut suspects, "ac"), "a");
        assert_eq!(check(&mut suspects, "abc"), "ac");
        assert_eq!(suspects.count(), 3);
        assert_eq!(check(&mut suspects, ""), "");
        assert_eq!(suspects.count(), 0);
    }

    #[test]
    fn an_object_that_one_check_lists_twice_is_missed_once() {
        let mut suspects = Suspects::new(Grace::Checks(2));
        assert_eq!(check(&mut suspects, "aa"), "");
    }

    #[test]
    fn a_suspect_stays_due_while_it_is_missing() {
        let mut suspects = Suspects::new(Grace::Checks(2));
        check(&mut suspects, "a");
        for _ in 0..300 {
            assert_eq!(check(&mut suspects, "a"), "a");
        }
    }

    #[test]
    fn a_cleared_suspect_starts_afresh() {
        let mut suspects = Suspects::new(Grace::Checks(2));
        check(&mut suspects, "abc");

        assert!(suspects.remove(&'a'));
        assert!(!suspects.remove(&'a'));
        suspects.retain(|key| *key != 'b');
        assert_eq!(check(&mut suspects, "abc"), "c");
    }

    #[test]
    fn a_taken_suspect_is_due_again_after_another_grace_period() {
        let start = Instant::now();
        let mut suspects = Suspects::new(Grace::Time(MINUTE));
        let mut take_at = |elapsed: Duration, missing: &str| {
            suspects.record_check(missing.chars(), start + elapsed);
            String::from_iter(suspects.take_due())
        };

        assert_eq!(take_at(Duration::ZERO, "ab"), "");
        assert_eq!(take_at(MINUTE / 2, "b"), "");
        // The previous check has found `a`.
        assert_eq!(take_at(MINUTE, "ab"), "b");
        assert_eq!(take_at(MINUTE * 3 / 2, "b"), "");
        assert_eq!(take_at(MINUTE * 2, "b"), "b");
    }
}
