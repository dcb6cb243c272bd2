//! The remote IPAM driver: translates Docker's requests into calls to [`Ipam`](weave_ipam::Ipam).

use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::{Value, json};
use tokio::time::timeout;
use weave_common::subnet::overlap;
use weave_docker::address_pools::UNSPECIFIED_SUBNET_SINCE;
use weave_docker::engine::parse_version;
use weave_ipam::{AddressRequest, AddressSpace, Pool, PoolRequest};
use weave_labels::keys::{self, Place};
use weave_linux::interfaces::{self, InterfaceAddress};

use super::calls::{CALL_TIMEOUT, Drivers};
use super::error::{CallError, invalid};
use super::network_spec::{check_effect, string_options};
use super::wire;

/// The name of [`AddressSpace::Local`].
const LOCAL_SPACE: &str = "weavelocal";
/// The name of [`AddressSpace::Global`].
const GLOBAL_SPACE: &str = "weaveglobal";
/// The key of a pool's gateway, and the request type for one (libnetwork `netlabel.Gateway`).
const GATEWAY: &str = "com.docker.network.gateway";
/// The option that gives the type of address requested (libnetwork `ipamapi.RequestAddressType`).
///
/// Swarm managers also leave it in the options of every pool after a network's first
/// (`allocatePools` in moby's `daemon/libnetwork/cnmallocator/networkallocator.go`).
const REQUEST_TYPE: &str = "RequestAddressType";

impl Drivers {
    /// Handles `IpamDriver.GetDefaultAddressSpaces`.
    pub(super) fn address_spaces() -> Value {
        json!({
            "LocalDefaultAddressSpace": LOCAL_SPACE,
            "GlobalDefaultAddressSpace": GLOBAL_SPACE,
        })
    }

    /// Handles `IpamDriver.RequestPool`.
    pub(super) async fn request_pool(
        &self,
        request: wire::RequestPoolRequest,
    ) -> Result<Value, CallError> {
        let space = match request.address_space.as_str() {
            LOCAL_SPACE => AddressSpace::Local,
            GLOBAL_SPACE => AddressSpace::Global,
            other => return Err(invalid("AddressSpace", "weavelocal or weaveglobal", other)),
        };

        // An all-zero subnet, such as 0.0.0.0/24, only specifies the size and the address family.
        let mut subnet = None;
        let mut size = None;
        let mut v6 = request.v6;
        match parse_subnet("Pool", &request.pool)? {
            Some(any) if any.addr().is_unspecified() => {
                self.check_unspecified_subnet(any).await?;
                v6 |= any.addr().is_ipv6();
                // A prefix length of 0 requests the default size.
                if any.prefix_len() > 0 {
                    size = Some(any.prefix_len());
                }
            }
            given => subnet = given,
        }

        let range = parse_subnet("SubPool", &request.sub_pool)?;
        if let Some(range) = range
            && subnet.is_none()
        {
            let expected = "a subnet that contains the range (--ip-range requires --subnet)";
            return Err(invalid("Pool", expected, range.to_string()));
        }

        if space == AddressSpace::Local {
            check_local_pool(subnet, &request.options)?;
        }

        let request = PoolRequest {
            space,
            subnet,
            size,
            range,
            options: string_options(&request.options),
            v6,
            continues: request.options.contains_key(REQUEST_TYPE),
        };
        let pool = self.ipam.request_pool(request).await?;

        // Report the subnet's network address as the gateway. It uses up no assignable address, and
        // it lies inside the subnet as newer Docker versions require.
        Ok(json!({
            "PoolID": pool.to_string(),
            "Pool": pool.subnet.to_string(),
            "Data": { GATEWAY: pool.subnet.to_string() },
        }))
    }

    /// Rejects an unspecified subnet, which requests any free subnet of that size, if Docker is too
    /// old to support it. Older versions would keep reporting the all-zero subnet to clients.
    async fn check_unspecified_subnet(&self, any: IpNet) -> Result<(), CallError> {
        let version = self.engine.version().await?.version;
        match parse_version(&version) {
            Some(version) if version < UNSPECIFIED_SUBNET_SINCE => {
                let expected = "a subnet like 10.32.0.0/16, or no --subnet to allocate one \
                                (all-zero subnets require Docker Engine 29)";
                Err(invalid("Pool", expected, any.to_string()))
            }
            _ => Ok(()),
        }
    }

    /// Handles `IpamDriver.ReleasePool`.
    pub(super) async fn release_pool(
        &self,
        request: wire::PoolRequest,
    ) -> Result<Value, CallError> {
        // An unrecognised pool counts as already released.
        if let Ok(pool) = request.pool_id.parse() {
            self.ipam.release_pool(pool).await?;
        }
        Ok(json!({}))
    }

    /// Handles `IpamDriver.RequestAddress`.
    pub(super) async fn request_address(
        &self,
        request: wire::PoolRequest,
    ) -> Result<Value, CallError> {
        let request_type = request.options.get(REQUEST_TYPE).and_then(Value::as_str);
        let is_gateway = request_type == Some(GATEWAY);

        let address = match parse_address(&request.address)? {
            // A node is repeating the manager's all-zero gateway, which means no gateway.
            Some(zero) if zero.is_unspecified() && is_gateway => {
                return Ok(json!({ "Address": format!("{zero}/0") }));
            }
            Some(zero) if zero.is_unspecified() => None,
            given => given,
        };

        let request = AddressRequest {
            pool: request.pool_id.parse()?,
            address,
            gateway: is_gateway,
        };
        let granted = match self.claim_fixed_ip(&request).await? {
            Some(fixed) => fixed,
            None => timeout(CALL_TIMEOUT, self.ipam.request_address(request))
                .await
                .map_err(|_| CallError::Timeout(CALL_TIMEOUT))??,
        };
        Ok(json!({ "Address": granted.to_string() }))
    }

    /// Handles `IpamDriver.ReleaseAddress`.
    pub(super) async fn release_address(
        &self,
        request: wire::PoolRequest,
    ) -> Result<Value, CallError> {
        // Neither an all-zero gateway nor an address of an unrecognised pool was ever allocated.
        if let Some(address) = parse_address(&request.address)?
            && !address.is_unspecified()
            && let Ok(pool) = request.pool_id.parse::<Pool>()
        {
            self.ipam.release_address(pool, address).await?;
        }
        Ok(json!({}))
    }
}

/// Rejects unknown options, and a subnet that a Docker bridge on this host uses.
///
/// Global pools are not checked. A swarm would not show the error to the user, who gets a warning
/// about unknown options in the status instead. And the bridges of the other hosts are unknown.
fn check_local_pool(subnet: Option<IpNet>, options: &wire::Options) -> Result<(), CallError> {
    keys::check(Place::IpamOption, options.keys())?;
    check_effect(&string_options(options), false)?;

    if let Some(subnet) = subnet
        && let Some(bridge) = overlapping_bridge(
            subnet,
            interfaces::addresses().map_err(CallError::Interfaces)?,
        )
    {
        return Err(CallError::BridgeOverlap { subnet, bridge });
    }
    Ok(())
}

/// Parses a subnet and clears its host bits. Returns `None` for an empty string.
fn parse_subnet(field: &'static str, text: &str) -> Result<Option<IpNet>, CallError> {
    if text.is_empty() {
        return Ok(None);
    }

    text.parse::<IpNet>()
        .map(|subnet| Some(subnet.trunc()))
        .map_err(|_| invalid(field, "a subnet like 10.32.0.0/16", text))
}

/// Returns the Docker bridge whose subnet overlaps `subnet`. Docker's built-in IPAM driver rejects
/// such subnets too.
fn overlapping_bridge(
    subnet: IpNet,
    addresses: impl IntoIterator<Item = InterfaceAddress>,
) -> Option<InterfaceAddress> {
    addresses
        .into_iter()
        .find(|address| address.is_of_docker() && overlap(&subnet, &address.net.trunc()))
}

/// Parses an address with an optional prefix length. Returns `None` for an empty string.
fn parse_address(text: &str) -> Result<Option<IpAddr>, CallError> {
    if text.is_empty() {
        return Ok(None);
    }

    let (address, _) = text.split_once('/').unwrap_or((text, ""));
    address
        .parse()
        .map(Some)
        .map_err(|_| invalid("Address", "an address like 10.32.0.5", text))
}

#[cfg(test)]
mod tests {
    use weave_docker::engine::Engine;
    use weave_docker::testing::FakeEngine;

    use super::*;
    use crate::tests::doubles::drivers;

    fn pool(space: &str, pool: &str, sub_pool: &str) -> wire::RequestPoolRequest {
        wire::RequestPoolRequest {
            address_space: space.to_owned(),
            pool: pool.to_owned(),
            sub_pool: sub_pool.to_owned(),
            ..Default::default()
        }
    }

    fn address_request(pool_id: &str, address: &str, options: Value) -> wire::PoolRequest {
        let json = json!(
            {"PoolID": pool_id, "Address": address, "Options": options});
        wire::parse(json.to_string().as_bytes()).unwrap()
    }

    fn release(pool_id: &str, address: &str) -> wire::PoolRequest {
        address_request(pool_id, address, Value::Null)
    }

    fn text(reply: &Value, field: &str) -> String {
        reply[field].as_str().unwrap().to_owned()
    }

    #[tokio::test]
    async fn pools_and_addresses_include_the_prefix_length() {
        let (driver, _guards) = drivers(Engine::new("/nonexistent/docker.sock"));
        let pool = driver
            .request_pool(pool("weavelocal", "10.6.1.0/16", "10.6.2.0/24"))
            .await
            .unwrap();
        assert_eq!(pool["Pool"], "10.6.0.0/16");
        assert_eq!(pool["Data"][GATEWAY], "10.6.0.0/16");
        let id = text(&pool, "PoolID");
        let any = address_request(&id, "", Value::Null);
        let granted = driver.request_address(any).await.unwrap();
        let granted: ipnet::Ipv4Net = text(&granted, "Address").parse().unwrap();
        assert_eq!(granted.prefix_len(), 16);
        let range: ipnet::Ipv4Net = "10.6.2.0/24".parse().unwrap();
        assert!(range.contains(&granted.addr()), "{granted}");
        for _ in 0..2 {
            driver
                .release_address(release(&id, &granted.addr().to_string()))
                .await
                .unwrap();
        }
    }

    /// Swarm may request an address from any of a network's pools, and no error that a plugin can
    /// return makes it try the next one.
    #[tokio::test]
    async fn any_pool_of_a_swarm_network_allocates_from_all_of_them() {
        let (driver, _guards) = drivers(Engine::new("/nonexistent/docker.sock"));
        let mut pools = Vec::new();
        for (subnet, options) in [
            ("10.60.0.0/30", Value::Null),
            ("fd00:60::/64", json!({REQUEST_TYPE: GATEWAY})),
            ("10.61.0.0/16", json!({REQUEST_TYPE: GATEWAY})),
            ("10.62.0.0/16", Value::Null),
        ] {
            let json = json!(
                {"AddressSpace": "weaveglobal", "Pool": subnet, "Options": options});
            let request = wire::parse(json.to_string().as_bytes()).unwrap();
            pools.push(text(&driver.request_pool(request).await.unwrap(), "PoolID"));
        }
        let allocate = async |pool: usize, address: &str| {
            let request = address_request(&pools[pool], address, Value::Null);
            let granted = driver.request_address(request).await;
            granted.map(|granted| text(&granted, "Address"))
        };
        // The first subnet has room for two addresses. Service names resolve only to IPv4.
        let mut granted = Vec::new();
        for pool in [1, 0, 0, 1] {
            granted.push(allocate(pool, "").await.unwrap());
        }
        assert_eq!(granted[..2], ["10.60.0.1/30", "10.60.0.2/30"]);
        assert!(
            granted[2..]
                .iter()
                .all(|a| a.starts_with("10.61.") && a.ends_with("/16"))
        );
        // On startup, a manager requests the addresses that are already in use.
        for address in &granted {
            let (bare, _) = address.split_once('/').unwrap();
            for pool in 0..3 {
                assert_eq!(allocate(pool, bare).await.as_ref().ok(), Some(address));
            }
            allocate(3, bare).await.unwrap_err();
        }
        let release = release(&pools[2], "10.60.0.1");
        driver.release_address(release).await.unwrap();
        assert_eq!(allocate(0, "").await.unwrap(), "10.60.0.1/30");
    }

    #[tokio::test]
    async fn allocation_moves_to_the_second_subnet_when_the_first_is_full() {
        let (driver, _guards) = drivers(Engine::new("/nonexistent/docker.sock"));
        let mut pools = Vec::new();
        for subnet in ["10.60.0.0/30", "10.61.0.0/16"] {
            let pool = driver.request_pool(pool("weavelocal", subnet, "")).await;
            pools.push(pool.unwrap());
        }
        let data: Vec<_> = pools
            .iter()
            .map(|pool| json!({"Pool": pool["Pool"]}))
            .collect();
        let json = json!({"NetworkID": "n", "IPv4Data": data}).to_string();
        let network = wire::parse(json.as_bytes()).unwrap();
        driver.create_network(network).await.unwrap();
        let mut granted = Vec::new();
        for _ in 0..3 {
            let any = address_request(&text(&pools[0], "PoolID"), "", Value::Null);
            granted.push(text(&driver.request_address(any).await.unwrap(), "Address"));
        }
        assert_eq!(granted[..2], ["10.60.0.1/30", "10.60.0.2/30"]);
        assert!(granted[2].starts_with("10.61."), "{granted:?}");
    }

    #[tokio::test]
    async fn all_zero_gateway_means_no_gateway() {
        let (driver, _guards) = drivers(Engine::new("/nonexistent/docker.sock"));
        let request = address_request("unknown", "0.0.0.0", json!({REQUEST_TYPE: GATEWAY}));
        let granted = driver.request_address(request).await.unwrap();
        assert_eq!(granted["Address"], "0.0.0.0/0");
        driver
            .release_address(release("unknown", "0.0.0.0"))
            .await
            .unwrap();
    }

    #[tokio::test]
    async fn unspecified_subnet_allocates_a_free_subnet_of_that_size() {
        let newer = FakeEngine::start(Some("1.51"), [("/version", r#"{"Version":"29.1.3"}"#)]);
        let (driver, _guards) = drivers(newer.engine());
        let range: IpNet = "10.48.0.0/12".parse().unwrap();
        let mut subnets: Vec<IpNet> = Vec::new();
        for size in [24, 24, 16, 28, 20] {
            let request = pool("weavelocal", &format!("0.0.0.0/{size}"), "");
            let granted = text(&driver.request_pool(request).await.unwrap(), "Pool");
            let granted: IpNet = granted.parse().unwrap();
            assert!(range.contains(&granted), "{granted}");
            assert_eq!(granted.prefix_len(), size);
            let mut others = subnets.iter();
            assert!(
                !others.any(|other| other.contains(&granted) || granted.contains(other)),
                "{granted} overlaps {subnets:?}"
            );
            subnets.push(granted);
        }
        for size in [64, 56] {
            let request = pool("weaveglobal", &format!("::/{size}"), "");
            let granted = text(&driver.request_pool(request).await.unwrap(), "Pool");
            let subnet: ipnet::Ipv6Net = granted.parse().unwrap();
            assert!(subnet.addr().is_unique_local(), "{granted}");
            assert_eq!((subnet.prefix_len(), subnet.trunc()), (size, subnet));
        }
        let usual = driver
            .request_pool(pool("weavelocal", "0.0.0.0/0", ""))
            .await;
        assert!(text(&usual.unwrap(), "Pool").ends_with("/20"));
        for invalid in ["0.0.0.0/8", "0.0.0.0/32", "::/16"] {
            let error = driver.request_pool(pool("weavelocal", invalid, "")).await;
            let error = error.unwrap_err().to_string();
            assert!(error.contains("--subnet"), "{error}");
        }

        // This version would permanently report the subnet as 0.0.0.0/24.
        let older = FakeEngine::start(Some("1.51"), [("/version", r#"{"Version":"28.5.2"}"#)]);
        let (driver, _guards) = drivers(older.engine());
        let refused = driver
            .request_pool(pool("weavelocal", "0.0.0.0/24", ""))
            .await;
        let error = refused.unwrap_err().to_string();
        assert!(error.contains("Docker Engine 29"), "{error}");
    }

    #[test]
    fn overlap_with_a_docker_bridge_is_detected() {
        let address = |interface: &str, net: &str| InterfaceAddress {
            interface: interface.to_owned(),
            net: net.parse().unwrap(),
        };
        let bridge = address("docker_gwbridge", "172.18.0.1/16");
        let all = [address("eth0", "192.0.2.1/24"), bridge.clone()];
        let within = |subnet: &str| overlapping_bridge(subnet.parse().unwrap(), all.clone());
        for subnet in ["172.18.0.0/16", "172.18.5.0/24", "172.16.0.0/12"] {
            assert_eq!(within(subnet), Some(bridge.clone()), "{subnet}");
        }
        assert_eq!(within("172.19.0.0/16"), None);
        assert_eq!(within("192.0.2.0/24"), None);
    }

    #[tokio::test]
    async fn errors_name_the_invalid_field() {
        let (driver, _guards) = drivers(Engine::new("/nonexistent/docker.sock"));
        for (request, field) in [
            (pool("LocalDefault", "", ""), "AddressSpace"),
            (pool("weavelocal", "10.0.0.0", ""), "Pool"),
            (pool("weavelocal", "", "10.0.0.0/24"), "Pool"),
            (pool("weaveglobal", "10.0.0.0/8", "x"), "SubPool"),
        ] {
            let error = driver.request_pool(request).await.unwrap_err().to_string();
            assert!(error.starts_with(&format!("{field}: expected")), "{error}");
        }
        let request = address_request("p", "ten", Value::Null);
        assert!(driver.request_address(request).await.is_err());
    }
}
