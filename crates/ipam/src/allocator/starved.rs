//! Remembers why swarm got no address for a task. Swarm itself only logs the error on its leader.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weave_common::warnings::{Code, Warning};

use super::context::Context;
use super::request::{RequestKind, has_free_address};
use crate::IpamError;
use crate::wire::RangeQuery;

/// How long a failure is remembered. Swarm tries again every five minutes while a task is waiting.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(330);

/// The swarm networks in which the latest request for an address has failed.
#[derive(Debug, Default)]
pub(super) struct Starved {
    failures: BTreeMap<Vec<RangeQuery>, Failure>,
    /// How many times such a network has gained a free address.
    recoveries: u64,
}

#[derive(Debug)]
struct Failure {
    request: RequestKind,
    error: IpamError,
    at: Instant,
}

impl Starved {
    /// Records a failed request, if it is one of swarm's for any address.
    pub(super) fn record(&mut self, request: &RequestKind, error: &IpamError, now: Instant) {
        if matches!(request, RequestKind::Any { holder, .. } if holder.is_global()) {
            let failure = Failure {
                request: request.clone(),
                error: error.clone(),
                at: now,
            };
            self.failures.insert(request.needs(), failure);
        }
    }

    /// Forgets the failure of an earlier request like this one, which has been granted.
    pub(super) fn record_success(&mut self, request: &RequestKind) {
        if !self.failures.is_empty() {
            self.failures.remove(&request.needs());
        }
    }

    /// Forgets the failures that would not happen again, or that swarm no longer cares about.
    pub(super) fn update(&mut self, cx: &Context) {
        self.failures.retain(|_, failure| {
            if has_free_address(cx, &failure.request) {
                self.recoveries += 1;
                return false;
            }

            let mut subnets = failure.request.subnets().into_iter();
            cx.now() < failure.at + FAILURE_TIMEOUT
                && subnets.any(|(_, subnet)| cx.state().swarm_pools.contains(&subnet))
        });
    }

    pub(super) fn recoveries(&self) -> u64 {
        self.recoveries
    }

    /// Returns a warning for each network.
    pub(super) fn warnings(&self) -> impl Iterator<Item = Warning> {
        self.failures.values().filter_map(|failure| {
            let (_, subnet) = *failure.request.subnets().first()?;
            let message = format!("a swarm task is waiting for an address: {}", failure.error);
            let remedy = "swarm starts it once an address is free";
            Some(Warning::new(Code::NO_ADDRESSES, message, remedy).about(subnet))
        })
    }
}
