//! Bounds a list of warnings, for the status and the log.

use std::collections::BTreeMap;

use super::Warning;
use crate::nicknames::short_list;

/// The most subjects that get a warning of their own for each code.
const MAX_PER_CODE: usize = 10;

/// The subject of the warning that stands for those beyond the limit. No host or container can have
/// this name.
const OTHERS: &str = "(others)";

/// Returns one warning for each code and subject, in the same order. Beyond the limit for a code,
/// one warning with that code names the remaining subjects. Outages are left out last.
pub fn summarise(warnings: Vec<Warning>) -> Vec<Warning> {
    let warnings = join_by_key(warnings);

    let mut by_code = BTreeMap::<_, Vec<_>>::new();
    for (position, warning) in warnings.iter().enumerate() {
        by_code.entry(&warning.code).or_default().push(position);
    }

    let mut listed = Vec::from_iter(warnings.iter().cloned().map(Some));
    for mut positions in by_code.into_values() {
        positions.sort_by_key(|position| !warnings[*position].is_outage);
        let Some(omitted @ [first, ..]) = positions.get(MAX_PER_CODE..) else {
            continue;
        };

        let others = Vec::from_iter(omitted.iter().filter_map(|one| listed[*one].take()));
        let subjects = short_list(others.iter().map(|one| &one.subject));
        listed[*first] = Some(Warning {
            code: warnings[*first].code.clone(),
            subject: OTHERS.to_owned(),
            message: format!("the same kind of problem also affects {subjects}"),
            remedy: "resolve the listed ones to see these".to_owned(),
            is_outage: others.iter().any(|one| one.is_outage),
            is_symptom: others.iter().all(|one| one.is_symptom),
            is_local: others.iter().all(|one| one.is_local),
        });
    }
    listed.into_iter().flatten().collect()
}

/// Joins the texts of the warnings that have the same code and subject.
fn join_by_key(warnings: Vec<Warning>) -> Vec<Warning> {
    let mut joined = Vec::<Warning>::new();
    let mut positions = BTreeMap::new();
    for warning in warnings {
        let key = (warning.code.clone(), warning.subject.clone());
        let position = *positions.entry(key).or_insert(joined.len());
        let Some(first) = joined.get_mut(position) else {
            joined.push(warning);
            continue;
        };

        append(&mut first.message, &warning.message);
        append(&mut first.remedy, &warning.remedy);
        first.is_outage |= warning.is_outage;
        first.is_symptom &= warning.is_symptom;
        first.is_local &= warning.is_local;
    }
    joined
}

fn append(text: &mut String, more: &str) {
    if text.contains(more) {
        return;
    }
    if !text.is_empty() {
        text.push_str("; ");
    }
    text.push_str(more);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::warnings::Code;

    fn cut_off(container: usize) -> Warning {
        Warning::new(Code::CONTAINER_CUT_OFF, "cut off", "restart").about(format!("c{container}"))
    }

    #[test]
    fn the_problems_of_one_subject_become_one_warning() {
        let second = Warning::new(Code::CONTAINER_CUT_OFF, "down", "restart").about("c1");
        let both = Warning::new(Code::CONTAINER_CUT_OFF, "cut off; down", "restart").about("c1");
        assert_eq!(
            summarise(vec![cut_off(1).symptom(), cut_off(2), second.outage()]),
            [both.outage(), cut_off(2)]
        );
    }

    #[test]
    fn each_code_has_its_own_limit() {
        let mut warnings = Vec::from_iter((0..MAX_PER_CODE).map(cut_off));
        warnings.push(Warning::new(Code::PORT_TAKEN, "taken", ""));
        assert_eq!(summarise(warnings.clone()), warnings);

        let mut many = warnings.clone();
        many.extend((100..1000).map(cut_off));
        let mut summary = summarise(many);
        let others = summary.pop().unwrap();
        assert_eq!(summary, warnings);
        assert_eq!(others.key(), ("container-cut-off", OTHERS));
        assert!(others.message.ends_with("c104 and 895 more"), "{others}");
    }

    #[test]
    fn the_limit_hides_no_outage() {
        let mut warnings = Vec::from_iter((0..99).map(cut_off));
        warnings.push(cut_off(99).outage());
        assert!(summarise(warnings).contains(&cut_off(99).outage()));

        let outages = summarise((0..99).map(|n| cut_off(n).outage()).collect());
        assert!(outages.iter().all(|warning| warning.is_outage));
    }
}
