//! Maps Docker's names into the domain of weaveDNS.

use weave_common::types::DnsName;

/// Returns the name in `domain` under which `name` is registered, or `None` if it can have none.
pub fn registered_name(name: &str, domain: &DnsName) -> Option<DnsName> {
    let name: DnsName = name.parse().ok()?;
    if !name.is_within(domain) {
        return name.below(domain);
    }
    (name != *domain).then_some(name)
}
