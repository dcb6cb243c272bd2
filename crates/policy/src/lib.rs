//! Network policy: which containers may connect to which, and a log of the flows between them.
//!
//! A container's label and its network's option list the sources that may connect ([`Rules`]). Once
//! a segment has a protected endpoint, all hosts gossip the names and addresses of their endpoints
//! on it. Each host compiles them into nftables sets, which the rules of its bridge ports refer to.
//! A segment without policy has no records, and no rules but the `confinement` of an internal
//! network. [`Enforcer`] is the entry point.

mod address_ranges;
mod clusters;
mod compiler;
mod confinement;
mod counters;
mod egress;
mod enforcer;
mod flows;
#[cfg(test)]
mod golden;
mod losses;
mod parties;
mod party;
mod port_ranges;
mod record;
mod requests;
mod rule;
mod ruleset;
mod service_policy;
mod state;
mod status;
mod suggest;
mod survey;
mod table;
#[cfg(test)]
mod tests;
mod transition;
mod workload;

pub use self::address_ranges::AddressRanges;
pub use self::confinement::ConfinementError;
pub use self::counters::Reason;
pub use self::egress::{
    AllowedPorts, Allowlist, Destination, EGRESS, ExtraHost, Names, NonPublic, Reach, Usage, Use,
};
pub use self::enforcer::{AdmitError, Dependencies, Enforcer, MonitorError};
pub use self::flows::FLOW_LIFETIME;
pub use self::party::{Decision, Guard, Mode, Verdict};
pub use self::rule::{Entry, Name, PortRange, Protocol, Rules, Source, Traffic};
pub use self::service_policy::{ServicePolicy, ServicePolicyError};
pub use self::state::NetworkView;
pub use self::status::{EgressStatus, Flow, FlowKey, Gap, PolicyStatus, Protected, Violations};
pub use self::suggest::Suggestion;
pub use self::survey::Survey;
pub use self::workload::{ADDRESSES, ALLOW, AUDIT, Identity, Labels, POLICY_LABELS, Workload};
