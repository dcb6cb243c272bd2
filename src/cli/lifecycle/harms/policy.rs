//! Finds the networks whose containers would come under the policy of another host.

use weave_common::warnings::Code;

use super::previous::Previous;
use super::{Harm, Kind};

/// Returns a harm for each network that lacks `works.weave.allow` on some host, if the previous
/// version has left those containers open.
pub(super) fn inherited(previous: &Previous) -> Vec<Harm> {
    let mut harms = Vec::new();
    for warning in &previous.own_warnings {
        if warning.code != Code::POLICY_DIFFERS.name() || !warning.message.contains("not set on") {
            continue;
        }

        let message = format!(
            "{}; this version applies it on both hosts, so the containers there could lose clients",
            warning.message
        );
        let remedy = "recreate the network there with the same option, or with \
                      `-o 'works.weave.allow=*'` to keep its containers open";
        harms.push(Harm::new(
            Kind::ClientsLost,
            &warning.subject,
            message,
            remedy,
        ));
    }
    harms
}
