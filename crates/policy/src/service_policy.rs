//! The inbound policy in the labels of a swarm service, which can change while its tasks run.

use serde::{Deserialize, Serialize};
use thiserror::Error;
use weave_common::labels::LabelMap;
use weave_common::types::{ParseError, parse_bool};

use super::rule::{MAX_ENTRIES, Rules};
use super::workload::{ALLOW, AUDIT, Labels, Workload};

/// The values of [`ALLOW`] and [`AUDIT`] among a service's labels.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServicePolicy {
    /// The sources that may connect, besides those in the container's label and the network's option.
    pub allow: Option<Rules>,
    /// Whether denials are only recorded.
    pub audit: Option<bool>,
}

/// A label of a service that cannot be applied.
#[derive(Debug, Error)]
#[error("invalid label {key}: {source}")]
pub struct ServicePolicyError {
    /// The label's key.
    pub key: &'static str,
    source: ParseError,
}

impl ServicePolicy {
    /// The policy that admits nobody.
    pub const CLOSED: Self = Self {
        allow: Some(Rules(Vec::new())),
        audit: None,
    };

    /// Parses the `labels` of a service. `of_containers` is the value of [`ALLOW`] on its containers.
    ///
    /// # Errors
    /// Fails if a label is malformed, or if the two lists have too many entries together.
    pub fn parse(
        labels: &LabelMap,
        of_containers: Option<&str>,
    ) -> Result<Self, ServicePolicyError> {
        let in_label = |key| move |source| ServicePolicyError { key, source };
        let allow = labels.get(ALLOW).map(|text| text.parse::<Rules>());
        let allow = allow.transpose().map_err(in_label(ALLOW))?;
        let audit = labels.get(AUDIT).map(|text| parse_bool(text));
        let audit = audit.transpose().map_err(in_label(AUDIT))?;

        if let Some(rules) = &allow
            && let Some(Ok(others)) = of_containers.map(str::parse)
        {
            let count = union(others, rules).0.len();
            if count > MAX_ENTRIES {
                let expected = "at most 256 entries, together with the label of the containers";
                let error = ParseError::new(expected, count.to_string());
                return Err(in_label(ALLOW)(error));
            }
        }
        Ok(Self { allow, audit })
    }

    /// Returns whether connections from unlisted sources are to be dropped.
    pub fn is_enforced(&self) -> bool {
        self.allow.is_some() && self.audit != Some(true)
    }
}

impl Workload {
    /// Adds the policy of the container's service. The sources add up, and audit mode applies only
    /// if neither label forbids it.
    #[must_use]
    pub fn with_service(mut self, service: &ServicePolicy) -> Self {
        let Labels::Valid {
            allow,
            is_inherited,
            audit,
            ..
        } = &mut self.labels
        else {
            return self;
        };

        if let Some(rules) = &service.allow {
            // An image's label must not extend the service's.
            let own = allow.take().filter(|_| !*is_inherited);
            let mut all = union(own.unwrap_or_default(), rules);

            // An old task can have another label than the one that the service's was checked with.
            all.0.truncate(MAX_ENTRIES);
            *allow = Some(all);
            *is_inherited = false;
        }
        if *audit != Some(false) {
            *audit = service.audit.or(*audit);
        }
        self
    }
}

fn union(mut rules: Rules, others: &Rules) -> Rules {
    for entry in &others.0 {
        if !rules.0.contains(entry) {
            rules.0.push(entry.clone());
        }
    }
    rules
}

#[cfg(test)]
mod tests {
    use weave_common::labels::ContainerLabels;

    use super::*;
    use crate::party::tests::{party, port};
    use crate::party::{Party, Verdict};

    type Pairs<'a> = &'a [(&'a str, &'a str)];

    fn map(pairs: Pairs<'_>) -> LabelMap {
        let pairs = pairs.iter();
        pairs.map(|&(k, v)| (k.to_owned(), v.to_owned())).collect()
    }

    #[test]
    fn a_task_has_the_labels_of_its_service_and_its_container() {
        use Verdict::{Allowed, Audited, Denied};
        let (api, job) = ((ALLOW, "api"), (ALLOW, "job"));
        let (audit, enforce) = ((AUDIT, "true"), (AUDIT, "false"));

        // The labels of the service, the container and the image, and the verdicts on both clients.
        let cases: [(Pairs<'_>, Pairs<'_>, Pairs<'_>, _); 9] = [
            (&[], &[], &[], [Allowed, Allowed]),
            (&[api], &[], &[], [Allowed, Denied]),
            (&[api], &[job], &[], [Allowed, Allowed]),
            (&[api], &[], &[job], [Allowed, Denied]),
            (&[api], &[], &[audit], [Allowed, Denied]),
            (&[audit], &[api], &[], [Allowed, Audited]),
            (&[api], &[audit], &[], [Allowed, Audited]),
            (&[api, enforce], &[audit], &[], [Allowed, Denied]),
            (&[api, audit], &[enforce], &[], [Allowed, Denied]),
        ];
        for (service, own, image, expected) in cases {
            let policy = ServicePolicy::parse(&map(service), None).unwrap();
            let workload = Workload::new("db", &ContainerLabels::merged(own, image));
            let server = Party::new(&port(1, None), &workload.with_service(&policy));

            let verdicts = ["api", "job"].map(|name| {
                let client = party(9, name, None);
                let traffic = "80".parse().unwrap();
                let decision = server.decide(Some(&client), client.addresses[0], traffic);
                decision.verdict
            });
            assert_eq!(verdicts, expected, "{service:?} {own:?} {image:?}");
        }
    }

    #[test]
    fn both_lists_together_must_fit_into_one() {
        let list = |prefix: &str, count: usize| {
            Vec::from_iter((0..count).map(|number| format!("{prefix}{number}"))).join(",")
        };
        let labels = map(&[(ALLOW, &list("a", 200))]);

        assert!(ServicePolicy::parse(&labels, Some(&list("a", 200))).is_ok());
        assert!(ServicePolicy::parse(&labels, Some(&list("b", 56))).is_ok());
        assert!(ServicePolicy::parse(&labels, Some(&list("b", 57))).is_err());
    }
}
