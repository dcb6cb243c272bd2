//! Resolves the remaining names of a container with outbound policy, for which Docker forwards none.
//!
//! The container controls everything in its namespace, including packets that seem to come from
//! Docker's server. Only the response to a new query from the host therefore opens an address.
//! Docker's response decides no more than whether a query is left to Docker.

use hickory_proto::op::ResponseCode;
use tracing::{debug, trace};
use weave_common::types::DnsName;
use weave_resolver::client::{self, Transport};
use weave_resolver::message::{Record, answers, response_code};

use crate::answer::external::{ExternalQuery, Relayed};
use crate::answer::{Parsed, QueryOutcome, error_reply};
use crate::outbound::ContainerPolicy;

/// Returns the response to a query, or `None` if the name is one of Docker's.
///
/// `docker_may_know` tells whether a listed name may also belong to a container or a service.
/// `probe` returns Docker's response to an A query for the name, if there is one in time.
pub(super) async fn resolve(
    container: &dyn ContainerPolicy,
    query: &[u8],
    transport: Transport,
    docker_may_know: impl FnOnce(&DnsName) -> bool,
    probe: impl Future<Output = Option<Vec<u8>>>,
) -> Option<(Vec<u8>, QueryOutcome)> {
    let parsed = Parsed::new(query);
    let external = match ExternalQuery::new(&parsed, transport) {
        Ok(external) => external,
        Err(code) => return Some((error_reply(query, code), QueryOutcome::Refused)),
    };
    let failure = || (external.error(ResponseCode::ServFail), QueryOutcome::Failed);

    let reversed = external.reversed_address();
    if reversed.is_some_and(|address| container.is_neighbour(address)) {
        return None;
    }

    let name = external.name();
    let is_traced =
        external.claims_trace() && name.as_ref().is_some_and(|name| container.is_traced(name));
    let listed = name.filter(|name| container.allows_lookup(name));

    // Kerberos, for one, names a server after the reverse lookup of its address.
    if let Some(address) = reversed
        && (listed.is_some() || container.is_open(address).await)
    {
        // Docker can still reach a DNS server on the container's own networks.
        if container.name_servers().is_empty() {
            return None;
        }
        let Some(relayed) = ask_upstream(container, &external).await else {
            return Some(failure());
        };
        if relayed.has_answers {
            container.record_reverse(address).await;
        }
        return Some((relayed.response, QueryOutcome::Forwarded));
    }

    if let Some(name) = &listed {
        if docker_may_know(name) && names_neighbour(container, probe.await) {
            return None;
        }
        return match look_up(container, name, &external, is_traced).await {
            Some(response) => Some((response, QueryOutcome::Forwarded)),
            None => Some(failure()),
        };
    }

    let from_docker = probe.await.as_deref().map(response_code);
    if from_docker == Some(ResponseCode::NoError) {
        return None;
    }
    if !is_traced {
        container.record_denied(external.describe());
    }
    if from_docker.is_none() {
        return Some(failure());
    }

    // Docker's SERVFAIL, or REFUSED, would end a search through the domains of `resolv.conf`.
    Some((
        external.error(ResponseCode::NXDomain),
        QueryOutcome::Unknown,
    ))
}

/// Returns whether Docker's response has an address on one of the container's networks.
fn names_neighbour(container: &dyn ContainerPolicy, from_docker: Option<Vec<u8>>) -> bool {
    let records = from_docker.as_deref().and_then(answers).unwrap_or_default();
    let mut addresses = records.iter().filter_map(Record::address);
    addresses.any(|address| container.is_neighbour(address))
}

/// Looks up a listed name, and returns the response for the container. Opens its addresses, unless
/// the query is only that of a trace.
async fn look_up(
    container: &dyn ContainerPolicy,
    name: &DnsName,
    external: &ExternalQuery<'_>,
    is_traced: bool,
) -> Option<Vec<u8>> {
    let relayed = ask_upstream(container, external).await?;
    if is_traced {
        container.record_traced(name, &relayed.addresses);
        return Some(relayed.response);
    }

    if relayed.has_answers {
        container.record_allowed(name);
    }
    if !relayed.addresses.is_empty()
        && let Err(error) = container.open(name.clone(), relayed.addresses).await
    {
        debug!(%name, %error, "failed to open the addresses of a name");
        return None;
    }
    Some(relayed.response)
}

async fn ask_upstream(
    container: &dyn ContainerPolicy,
    external: &ExternalQuery<'_>,
) -> Option<Relayed> {
    let servers = container.name_servers();
    let mut result = client::look_up(&servers, &external.upstream_query(), &client::TIMEOUTS).await;

    // A server without EDNS rejects the OPT record (RFC 6891, section 7), some with NOTIMP.
    if let Ok((_, response)) = &result
        && [ResponseCode::FormErr, ResponseCode::NotImp].contains(&response_code(response))
    {
        let query = external.upstream_query_without_edns();
        result = client::look_up(&servers, &query, &client::TIMEOUTS).await;
    }

    match result {
        Ok((_, response)) => external.relay(&response),
        Err(error) => {
            trace!(query = external.describe(), %error, "failed to look up an external name");
            None
        }
    }
}
