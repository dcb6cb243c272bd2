//! Decides which gateways are affected by a failed update. The kernel keeps forwarding with the
//! previous configuration.

use std::collections::BTreeMap;

use nix::errno::Errno;
use tracing::debug;
use weave_common::types::SegmentId;

use super::GatewayError;
use super::kernel::Results;
use super::layout::Layout;
use super::state::GatewayCondition;

/// The gateways that do not work, with the reasons.
pub(super) type Failures = BTreeMap<SegmentId, String>;

/// The layouts and conditions of the last update in which no shared step failed.
#[derive(Debug, Default)]
pub(super) struct LastApplied(Vec<(Layout, GatewayCondition)>);

impl LastApplied {
    /// Takes the results of applying `layouts`. Returns the condition for each layout, the gateways
    /// that do not work, and the problems that affect no gateway.
    pub(super) fn update<'a>(
        &mut self,
        layouts: &'a [Layout],
        results: Result<Results, GatewayError>,
    ) -> (Vec<(&'a Layout, GatewayCondition)>, Failures, Vec<String>) {
        let mut conditions = Vec::new();
        let mut failures = Failures::new();
        let mut problems = Vec::new();

        let (results, shared_error) = match results {
            Ok(mut results) => {
                let error = results.host_rules.take();
                (results, error)
            }
            Err(error) => (Results::default(), Some(error)),
        };

        let mut gateways = results.gateways.into_iter();
        for layout in layouts {
            let (mut condition, result) = gateways
                .next()
                .unwrap_or_else(|| (self.last_condition(layout), Ok(())));
            if shared_error.is_some() {
                condition.is_working &= self.last_condition(layout).is_working;
            }
            if !condition.is_working
                && let Some(error) = result.as_ref().err().or(shared_error.as_ref())
            {
                failures.insert(layout.segment.clone(), error.to_string());
            }
            conditions.push((layout, condition));
        }

        for error in results.leftovers {
            problems.push(format!("failed to remove an unused gateway: {error}"));
        }
        if let Some(error) = shared_error {
            debug!(%error, "failed to update what all gateways share");
            if failures.is_empty() {
                problems.push(format!("failed to update the gateways: {error}"));
            }
        } else {
            let applied = conditions.iter();
            self.0 = applied
                .map(|&(layout, condition)| (layout.clone(), condition))
                .collect();
        }
        (conditions, failures, problems)
    }

    /// Returns the condition for a gateway that could not be updated. Its backends stay reachable
    /// from other hosts, and the gateway still counts as working if its layout is unchanged.
    fn last_condition(&self, layout: &Layout) -> GatewayCondition {
        let Some((last, condition)) = self
            .0
            .iter()
            .find(|(last, _)| last.segment == layout.segment)
        else {
            return GatewayCondition::default();
        };
        GatewayCondition {
            is_working: condition.is_working && last == layout,
            ..*condition
        }
    }
}

/// Returns the remedy for the errors of an update.
pub(super) fn remedy(results: &Result<Results, GatewayError>) -> &'static str {
    let mut errors = Vec::new();
    match results {
        Ok(results) => {
            errors.extend(&results.host_rules);
            for (_, result) in &results.gateways {
                errors.extend(result.as_ref().err());
            }
        }
        Err(error) => errors.push(error),
    }

    let lacks_feature = errors.iter().any(|error| match error {
        GatewayError::Rules(error) => error.is_unsupported(),
        GatewayError::Devices(error) => error.is(Errno::EOPNOTSUPP),
        _ => false,
    });
    if lacks_feature {
        "check that the kernel has the features that `weave help limits` lists; the daemon \
         keeps retrying"
    } else {
        "if this persists, check that no other program changes the devices and nftables tables \
         named `weave-...`; the daemon keeps retrying"
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use weave_linux::nftables::NftError;

    use super::*;
    use crate::addresses::Slot;

    const WORKING: GatewayCondition = GatewayCondition {
        transit_mtu: Some(1450),
        is_working: true,
    };

    fn layouts() -> [Layout; 3] {
        [1, 2, 3].map(|number| Layout::new(Slot(number), SegmentId::of_name(&number.to_string())))
    }

    fn results(working: usize, leftovers: Vec<GatewayError>) -> Result<Results, GatewayError> {
        let gateways = (0..working).map(|_| (WORKING, Ok(()))).collect();
        Ok(Results {
            gateways,
            leftovers,
            host_rules: None,
        })
    }

    fn error() -> GatewayError {
        io::Error::other("busy").into()
    }

    #[test]
    fn the_remedy_names_kernel_features_only_if_one_is_missing() {
        for (errno, expected) in [(Errno::EOPNOTSUPP, true), (Errno::EPERM, false)] {
            let error = NftError::Refused {
                what: "table t".to_owned(),
                source: errno.into(),
            };
            assert_eq!(remedy(&Err(error.into())).contains("kernel"), expected);
        }
    }

    #[test]
    fn a_gateway_that_cannot_be_removed_affects_no_other() {
        let layouts = layouts();
        let (conditions, failures, problems) =
            LastApplied::default().update(&layouts, results(3, vec![error()]));

        assert!(
            conditions
                .iter()
                .all(|(_, condition)| *condition == WORKING)
        );
        assert_eq!((failures.len(), problems.len()), (0, 1));
    }

    #[test]
    fn backends_stay_reachable_if_the_first_rules_cannot_be_installed() {
        let layouts = layouts();
        let mut results = results(3, Vec::new()).unwrap();
        results.host_rules = Some(error());

        let (conditions, failures, _) = LastApplied::default().update(&layouts, Ok(results));
        assert!(
            conditions
                .iter()
                .all(|(_, condition)| condition.transit_mtu.is_some())
        );
        assert_eq!(failures.len(), 3);
    }

    #[test]
    fn a_shared_failure_affects_only_the_gateways_that_needed_the_update() {
        let mut layouts = layouts();
        let mut applied = LastApplied::default();
        applied.update(&layouts[..2], results(2, Vec::new()));

        layouts[1].has_ipv6 = true;
        let (conditions, failures, _) = applied.update(&layouts, Err(error()));

        let conditions = Vec::from_iter(conditions.into_iter().map(|(_, condition)| condition));
        let outdated = GatewayCondition {
            is_working: false,
            ..WORKING
        };
        assert_eq!(conditions, [WORKING, outdated, GatewayCondition::default()]);
        assert!(
            failures
                .keys()
                .eq(layouts[1..].iter().map(|layout| &layout.segment))
        );
    }
}
