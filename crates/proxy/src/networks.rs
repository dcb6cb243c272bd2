//! Maps requested addresses to Docker networks. Each subnet has one network, and the default
//! subnet's is `weave`.

use std::net::Ipv4Addr;

use ipnet::IpNet;
use weave_docker::engine::{Engine, Network, found};
use weave_ipam::pools::{DEFAULT_NETWORK, NAME_OPTION};
use weave_network::AddressSpec;
use weave_plugin::default_network::{self, LEGACY_DRIVERS, name_of_subnet};

use super::ApiError;
use super::create::Placement;

/// Returns a placement for each of `specs`, creating networks as needed. The first is the
/// container's primary network.
pub(super) async fn place(
    engine: &Engine,
    default_subnet: IpNet,
    specs: &[AddressSpec],
) -> Result<Vec<Placement>, ApiError> {
    let networks = default_network::list_once_present(engine).await?;
    let Some(weave) = networks
        .iter()
        .find(|network| network.name == DEFAULT_NETWORK)
    else {
        let text = "cannot attach the container: this host has no network `weave`; check \
                    `weave status` or run `weave launch-plugin`";
        return Err(ApiError::new(500, text));
    };

    let mut placements: Vec<Placement> = Vec::new();
    for spec in specs {
        let (subnet, address) = subnet_and_address(spec, default_subnet)?;
        let network = if subnet == default_subnet.trunc() {
            weave.name.clone()
        } else {
            ensure(engine, weave, &networks, subnet).await?
        };

        // A container can have only one endpoint on each network.
        if placements.iter().any(|other| other.network == network) {
            let text = format!("cannot add {spec}: WEAVE_CIDR allows one address in each subnet");
            return Err(ApiError::new(400, text));
        }
        placements.push(Placement {
            network,
            address,
            ..Placement::default()
        });
    }
    Ok(placements)
}

/// Returns whether the network mode `mode` names a Weave network.
pub(super) async fn is_ours(engine: &Engine, mode: &str) -> Result<bool, ApiError> {
    // `container:NAME` is not a network.
    if mode.is_empty() || mode.contains(':') {
        return Ok(false);
    }
    let Some(network) = found(engine.network(mode).await)? else {
        return Ok(false);
    };

    if has_legacy_driver(&network) {
        return Ok(true);
    }

    // The plugin can be installed under any name, so compare with the driver of our own network.
    let weave = engine.network(DEFAULT_NETWORK).await;
    Ok(weave.is_ok_and(|weave| weave.driver == network.driver))
}

fn has_legacy_driver(network: &Network) -> bool {
    LEGACY_DRIVERS.contains(&network.driver.as_str())
}

/// Returns the subnet of `spec`, and its address if it requests a specific one.
fn subnet_and_address(
    spec: &AddressSpec,
    default_subnet: IpNet,
) -> Result<(IpNet, Option<Ipv4Addr>), ApiError> {
    let (subnet, address) = match spec {
        AddressSpec::Default => (default_subnet, None),
        AddressSpec::Subnet(subnet) => (*subnet, None),
        AddressSpec::Exact(IpNet::V4(address)) => (IpNet::V4(*address), Some(address.addr())),
        AddressSpec::Exact(IpNet::V6(_)) => {
            let text = format!("expected an IPv4 address in WEAVE_CIDR, got {spec}");
            return Err(ApiError::new(400, text));
        }
    };

    if subnet.max_prefix_len() - subnet.prefix_len() < 2 {
        let text = format!("expected a subnet with room for hosts, /30 or larger, got {spec}");
        return Err(ApiError::new(400, text));
    }
    Ok((subnet.trunc(), address))
}

/// Returns the name of the network for `subnet`, creating the network if necessary.
async fn ensure(
    engine: &Engine,
    weave: &Network,
    networks: &[Network],
    subnet: IpNet,
) -> Result<String, ApiError> {
    let existing = networks.iter().find(|network| {
        let is_ours = network.driver == weave.driver || has_legacy_driver(network);
        // A network with an explicit segment name is not on its subnet's segment.
        let is_plain = !network.options.contains_key(NAME_OPTION);
        is_ours && is_plain && network.subnets().any(|existing| existing == subnet)
    });
    if let Some(network) = existing {
        return Ok(network.name.clone());
    }

    let name = name_of_subnet(subnet);
    tracing::debug!(network = name, %subnet, "creating a network for WEAVE_CIDR");
    default_network::ensure(engine, &name, &weave.driver, subnet).await?;
    Ok(name)
}

#[cfg(test)]
mod tests {
    use weave_docker::testing::FakeEngine;

    use super::*;

    const WEAVE: &str =
        r#"{"Name":"weave","Driver":"weavemesh","IPAM":{"Config":[{"Subnet":"10.32.0.0/12"}]}}"#;

    async fn placed(specs: &[&str], more: &str) -> Result<String, String> {
        let all = format!("[{WEAVE}{more}]");
        let responses = [("/networks", all.as_str()), ("/networks/create", "{}")];
        let fake = FakeEngine::start(Some("1.41"), responses);
        let specs: Vec<AddressSpec> = specs.iter().map(|spec| spec.parse().unwrap()).collect();
        let subnet = "10.32.0.0/12".parse().unwrap();
        let placements = place(&fake.engine(), subnet, &specs).await;
        let placements = placements.map_err(|error| error.to_string())?;
        let show = |p: &Placement| match p.address {
            Some(address) => format!("{}:{address}", p.network),
            None => p.network.clone(),
        };
        Ok(placements.iter().map(show).collect::<Vec<_>>().join(" "))
    }

    #[tokio::test]
    async fn each_subnet_is_a_network() {
        assert_eq!(placed(&["net:default"], "").await.unwrap(), "weave");
        assert_eq!(
            placed(&["10.32.0.7/12"], "").await.unwrap(),
            "weave:10.32.0.7"
        );
        let several = placed(&["net:10.5.0.0/16", "10.2.1.5/24", "net:default"], "").await;
        let expected = "weave-10.5.0.0-16 weave-10.2.1.0-24:10.2.1.5 weave";
        assert_eq!(several.unwrap(), expected);
        let web =
            r#",{"Name":"web","Driver":"weave","IPAM":{"Config":[{"Subnet":"10.5.0.0/16"}]}}"#;
        assert_eq!(placed(&["net:10.5.0.0/16"], web).await.unwrap(), "web");
        let named = web.replace(
            r#""Driver""#,
            r#""Options":{"works.weave.network":"x"},"Driver""#,
        );
        let made = placed(&["net:10.5.0.0/16"], &named).await.unwrap();
        assert_eq!(made, "weave-10.5.0.0-16");
    }

    #[tokio::test]
    async fn invalid_requests_are_rejected() {
        for (specs, reason) in [
            (vec!["fd00::5/64"], "IPv4"),
            (vec!["10.2.1.5/32"], "/30 or larger"),
            (
                vec!["10.2.1.5/24", "10.2.1.6/24"],
                "one address in each subnet",
            ),
        ] {
            let error = placed(&specs, "").await.unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
        let none = FakeEngine::start(Some("1.41"), [("/networks", "[]")]);
        let subnet = "10.32.0.0/12".parse().unwrap();
        let refused = place(&none.engine(), subnet, &[AddressSpec::Default]).await;
        assert!(refused.unwrap_err().message.contains("no network `weave`"));
    }
}
