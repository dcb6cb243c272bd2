//! Checks that outbound policy can be enforced.

use std::net::{IpAddr, Ipv4Addr};

use weave_common::subnet::is_within;
use weave_docker::engine::dockerd::Defaults;
use weave_docker::engine::parse_version;
use weave_gateway::{MIN_EGRESS_ENGINE, Restriction};
use weave_labels::keys::TRUSTED;
use weave_policy::{EGRESS, ExtraHost};

use super::{Attachment, Driver, Facts, Refusal, is_trusted};

/// The address of Docker's embedded DNS server, which has no effect in `--dns`.
const EMBEDDED_DNS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

/// The address in `--add-host` that stands for the host.
const HOST_GATEWAY: &str = "host-gateway";

/// Fills in the fields of `restriction` that come from the container's options.
///
/// # Errors
/// Fails if the container would have a way out besides its gateways.
pub(super) fn check(facts: &Facts<'_>, restriction: &mut Restriction) -> Result<(), Refusal> {
    let result = complete(facts, restriction).and_then(|()| {
        // Docker remembers a network that it has failed to connect a running container to, and
        // reports the container as attached. The status lists a gap instead.
        if facts.is_running {
            return Ok(());
        }
        check_dns(facts, restriction)?;
        check_confinement(facts, restriction)
    });

    result.map_err(|Refusal { cause, remedy }| {
        let (name, labels) = (facts.name, facts.labels);
        let is_inherited = labels.is_image_known() && labels.own(EGRESS).is_none();
        let origin = if is_inherited {
            " (from the image)"
        } else {
            ""
        };
        let cause =
            format!("cannot enforce the label {EGRESS}{origin} on container {name}: {cause}");
        Refusal { cause, remedy }
    })
}

fn complete(facts: &Facts<'_>, restriction: &mut Restriction) -> Result<(), Refusal> {
    let options = facts.options.as_ref().map_err(|cause| {
        Refusal::unknown(format!(
            "cannot read its configuration in Docker's data root: {cause}"
        ))
    })?;

    restriction.is_privileged = options.is_privileged && !is_trusted(facts.labels);
    restriction.extra_hosts = extra_hosts(facts, options.extra_hosts)?;
    restriction.name_servers = match options.name_servers {
        [] => defaults(facts)?.name_servers.clone(),
        own => own.to_vec(),
    };
    restriction
        .name_servers
        .retain(|server| *server != EMBEDDED_DNS);
    Ok(())
}

fn defaults<'a>(facts: &Facts<'a>) -> Result<&'a Defaults, Refusal> {
    facts.defaults.as_ref().map_err(Refusal::unknown)
}

/// Returns the names that Docker adds to a container's `/etc/hosts`, if they lead out of it. The
/// file itself cannot be trusted, because the container can write it.
fn extra_hosts(facts: &Facts<'_>, entries: &[String]) -> Result<Vec<ExtraHost>, Refusal> {
    let mut hosts = Vec::new();
    for (names, address) in entries.iter().filter_map(|entry| entry.split_once(':')) {
        let addresses: Vec<IpAddr> = match address {
            HOST_GATEWAY => defaults(facts)?.host_gateway.clone(),
            _ => Vec::from_iter(address.parse().ok()),
        };

        // Docker copies the name into the file, where spaces separate several names.
        for name in names.split_whitespace() {
            for &address in &addresses {
                hosts.extend(name.parse().ok().map(|name| (name, address)));
            }
        }
    }

    hosts.retain(|(_, address)| !address.is_loopback() && !address.is_unspecified());
    Ok(hosts)
}

/// Checks that the daemon can look up the listed names.
fn check_dns(facts: &Facts<'_>, restriction: &Restriction) -> Result<(), Refusal> {
    if !restriction.allowlist.needs_dns(&restriction.extra_hosts) {
        return Ok(());
    }
    if !facts.has_dns {
        return Err(Refusal::new(
            "it allows names, but weaveDNS is disabled",
            "launch Weave Net without --no-dns",
        ));
    }

    // Such a server could be queried only from the container's namespace or link, where the
    // container can forge the answers that open addresses.
    for &server in &restriction.name_servers {
        let mut networks = facts.definitions();
        if server.is_loopback() || networks.any(|one| is_within(&one.subnets, server)) {
            return Err(Refusal::new(
                format!(
                    "the host looks up the listed names, and cannot use the DNS server {server} \
                     inside the container or on its network"
                ),
                "publish that server's port 53 and set `--dns` or `dns` to the address of its host, \
                 or remove that setting",
            ));
        }
    }
    Ok(())
}

fn check_confinement(facts: &Facts<'_>, restriction: &Restriction) -> Result<(), Refusal> {
    if restriction.is_privileged {
        return Err(Refusal::new(
            "it has NET_ADMIN, SYS_ADMIN or --privileged, with which it can get around any filter",
            format!(
                "remove them, or accept that with the label {TRUSTED}=true (`yes` if its image has \
                 `true`)"
            ),
        ));
    }

    match &facts.engine {
        Ok(version) if parse_version(version).is_some_and(|one| one < MIN_EGRESS_ENGINE) => {
            return Err(Refusal::new(
                format!("Docker Engine {version} may forward its DNS queries"),
                format!("upgrade to Engine {} or later", MIN_EGRESS_ENGINE.0),
            ));
        }
        // The API is down while dockerd restarts the containers that it has started before.
        Err(cause) if !facts.has_started => {
            return Err(Refusal::unknown(format!("cannot query Docker: {cause}")));
        }
        _ => {}
    }

    let mut networks = facts.definitions();
    if !facts.ports.is_empty() || networks.any(|one| one.driver == Driver::Ingress) {
        return Err(Refusal::new(
            "it has ports that Docker publishes",
            "move those of `-p` or `ports` into the label works.weave.publish",
        ));
    }
    facts.networks.iter().try_for_each(check_network)
}

fn check_network(Attachment { name, definition }: &Attachment) -> Result<(), Refusal> {
    let unknown = format!("cannot tell whether its network {name} is internal");
    match definition {
        Ok(Some(network)) if network.driver == Driver::Ours && network.is_internal => Ok(()),
        // The internal networks of other drivers lead to the host, or to neighbours that we do not guard.
        Ok(Some(_)) => Err(Refusal::new(
            format!("its network {name} is not an internal Weave Net network"),
            "create all of its networks with this driver and `--internal`, or `internal: true` in \
             Compose",
        )),
        Ok(None) => Err(Refusal::new(
            format!("{unknown}: this host does not have it yet"),
            "connect that network once the container is running",
        )),
        Err(cause) => Err(Refusal::unknown(format!("{unknown}: {cause}"))),
    }
}
