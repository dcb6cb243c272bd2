//! The remote network driver: translates Docker's requests into calls to
//! [`Networks`](weave_network::Networks).
//!
//! Every handler must tolerate duplicate requests, late requests and unknown IDs: Docker repeats
//! calls after it restarts, but does not replay them after the plugin restarts.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use ipnet::IpNet;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};
use tracing::warn;
use weave_common::task::blocking;
use weave_common::types::{EndpointId, Mac, NetworkId};
use weave_docker::engine::{dockerd, parse_version};
use weave_labels::endpoint_config::MAC_OPTION;
use weave_labels::keys::{self, MULTICAST_OPTION, Place};
use weave_labels::workloads::Joining;
use weave_network::{Attachment, EndpointSpec, NetworkError};

use super::calls::Drivers;
use super::error::{CallError, in_field, invalid};
use super::gwbridge::Binding;
use super::network_spec::{self, string_options};
use super::sharing::SharingResolver;
use super::verdict::Refusal;
use super::wire;

/// Default prefix of interface names in containers.
///
/// It matches Docker's built-in drivers, because programs assume that peers reach them on `eth0`.
/// The interface on `docker_gwbridge` gets a higher number.
const INTERFACE_PREFIX: &str = "eth";
/// Endpoint option with the interface's sysctls, as a list of `NAME=VALUE` (libnetwork
/// `netlabel.EndpointSysctls`).
const SYSCTLS_OPTION: &str = "com.docker.network.endpoint.sysctls";
/// Join option with the ports that Docker publishes for the container (libnetwork
/// `netlabel.PortMap`).
const PORT_MAP_OPTION: &str = "com.docker.network.portmap";

/// Route type of a directly connected route (libnetwork `types.CONNECTED`).
const CONNECTED: u8 = 1;
/// Timeout for fetching a network's definition from Docker. Docker either responds within
/// milliseconds or is blocked on the call that the plugin is handling.
const DEFINITION_TIMEOUT: Duration = Duration::from_secs(2);

/// The first version of the Engine that forgets a driver's endpoints when it loads the driver again
/// (moby, `libnetwork/drivers/remote`, `nwEndpoints`).
const FORGETS_SINCE: (u16, u16) = (29, 0);

impl Drivers {
    /// Handles `NetworkDriver.AllocateNetwork` on a swarm manager.
    ///
    /// Chooses the VNI. The options are not validated here: `docker network create` has already
    /// succeeded, and the API shows neither the error nor the options of an unallocated network.
    /// Instead, the status warns about them, and `CreateNetwork` refuses them on every node.
    pub(super) async fn allocate_network(
        &self,
        request: wire::NetworkRequest,
    ) -> Result<Value, CallError> {
        let id = network_spec::network_id(&request.network_id)?;
        let mut options = string_options(&request.options);

        // Nodes receive only the options in this response, so it must include the user's.
        options.extend(self.networks.allocate(id, options.clone()).await?);
        Ok(json!({ "Options": options }))
    }

    /// Handles `NetworkDriver.FreeNetwork` on a swarm manager.
    pub(super) async fn free_network(
        &self,
        request: wire::NetworkRequest,
    ) -> Result<Value, CallError> {
        let id = network_spec::network_id(&request.network_id)?;
        self.networks.free(id).await;
        Ok(json!({}))
    }

    /// Handles `NetworkDriver.CreateNetwork`. By now, Docker has requested all of the network's own
    /// addresses.
    pub(super) async fn create_network(
        &self,
        request: wire::NetworkRequest,
    ) -> Result<Value, CallError> {
        // Malformed pools are skipped here, and reported by `from_request`.
        let pools = request.ipv4_data.iter().chain(&request.ipv6_data);
        let subnets: Vec<_> = pools.filter_map(|data| data.pool.parse().ok()).collect();
        let created = self.ipam.network_created(&subnets);

        network_spec::check_keys(&request)?;
        let mut spec = network_spec::from_request(&request)?;
        let sharing = self
            .sharing()
            .of_new_network(&spec, &request, &created.origins)
            .await?;
        spec.options.sharing = sharing;

        // A swarm creates its networks whenever a node needs them, and gives each its own segment.
        spec.options.is_unchecked = spec.options.vni.is_none();

        // A repeated request must not undo what has been decided since the first.
        if let Some(known) = self.networks.spec(&spec.id)
            && spec.options.is_unchecked
            && known.pools == spec.pools
        {
            spec.options = known.options;
        }

        self.ipam
            .bind_pools(&created.identified, &spec.id, &spec.segment())
            .await?;
        self.networks.create(spec).await?;
        Ok(json!({}))
    }

    /// Handles `NetworkDriver.DeleteNetwork`.
    pub(super) async fn delete_network(
        &self,
        request: wire::NetworkRequest,
    ) -> Result<Value, CallError> {
        let id = network_spec::network_id(&request.network_id)?;
        self.networks.delete(id).await;
        Ok(json!({}))
    }

    /// Handles `NetworkDriver.CreateEndpoint`.
    ///
    /// Docker rejects a response that contains an address it has already set in the request.
    pub(super) async fn create_endpoint(
        &self,
        request: wire::EndpointRequest,
    ) -> Result<Value, CallError> {
        let spec = endpoint_spec(&request)?;
        match self
            .sharing()
            .prepare_for_use(&spec.network, &self.policy)
            .await
        {
            // dockerd is restarting a container, so the network has been used, although a full disk or
            // a restored backup has lost that fact.
            Err(CallError::Unchecked { .. }) if !self.workloads.is_connected() => {}
            result => result?,
        }
        self.check_reuse(&spec).await?;

        let create = || self.networks.create_endpoint(spec.clone());
        let mac = self.with_definition(create).await?;

        if let Some(network) = self.networks.spec(&spec.network) {
            for address in spec.ipv4.into_iter().chain(spec.ipv6) {
                self.ipam
                    .endpoint_created(address, &network.id, &network.segment());
            }
        }

        self.failed_starts
            .handle_created(&spec.network, &spec.endpoint)
            .await;

        if request.interface.mac_address.is_empty() {
            Ok(json!({ "Interface": { "MacAddress": mac.to_string() } }))
        } else {
            Ok(json!({}))
        }
    }

    /// Handles `NetworkDriver.EndpointOperInfo`.
    pub(super) async fn endpoint_info(
        &self,
        request: wire::EndpointRequest,
    ) -> Result<Value, CallError> {
        let (_, endpoint) = ids(&request)?;
        Ok(json!({ "Value": self.networks.describe(&endpoint) }))
    }

    /// Handles `NetworkDriver.DeleteEndpoint`.
    pub(super) async fn delete_endpoint(
        &self,
        request: wire::EndpointRequest,
    ) -> Result<Value, CallError> {
        let (_, endpoint) = ids(&request)?;
        tokio::join!(
            self.failed_starts.handle_deleted(&endpoint),
            self.networks.delete_endpoint(endpoint.clone()),
        );
        Ok(json!({}))
    }

    /// Handles `NetworkDriver.Join`.
    ///
    /// Unless the response names a gateway or the network is internal, Docker provides external
    /// connectivity through `docker_gwbridge`.
    ///
    /// At `deadline`, it stops waiting for what only the container's first packets need.
    pub(super) async fn join(
        &self,
        request: wire::EndpointRequest,
        deadline: Instant,
    ) -> Result<Value, CallError> {
        let (network, endpoint) = ids(&request)?;
        let path = Path::new(&request.sandbox_key);
        let sandbox = (!request.sandbox_key.is_empty()).then(|| path.to_owned());

        self.verify_fixed_ip(&network, &endpoint).await?;

        // Identify the container while its interface is being created.
        let join = || {
            self.networks
                .join(network.clone(), endpoint.clone(), sandbox.clone())
        };
        let needs_identity = self.policy.needs_identity(&network);
        let identify = self
            .workloads
            .of_endpoint(&network, &endpoint, path, needs_identity);
        let (joined, joining) = tokio::join!(self.with_definition(join), identify);
        let attachment = joined?;

        // The port stays down until Docker has received the response, so no packet can get ahead of
        // network policy.
        let admission = async {
            let joining = joining.map_err(Refusal::unknown)?;
            let gateways = self.admit(&request, &joining, attachment.mtu).await?;
            Ok((joining, gateways))
        };
        let (joining, gateways) = match admission.await {
            Ok(admitted) => admitted,
            Err(error) => {
                if matches!(&error, CallError::Refused(refusal) if refusal.lacks_facts()) {
                    self.repeated_starts.request();
                }
                self.networks.leave(endpoint).await;
                return Err(error);
            }
        };

        // Each wait is short, but after a slow admission they would make the call time out.
        let has_gateway = !gateways.is_empty();
        let ready = async {
            if let Ok(stored) = &joining.stored {
                self.offer_large_frames(&endpoint, stored, has_gateway)
                    .await;
            }
            if has_gateway {
                self.gateways.wait_for_uplink().await;
            }
            self.wait_for_names(&endpoint, joining.workload.has_egress && has_gateway)
                .await;
        };
        if timeout_at(deadline, ready).await.is_err() {
            warn!("timed out preparing the container; its first packets and queries may be lost");
        }

        self.failed_starts.handle_joined(&endpoint);
        Ok(join_response(&attachment, &gateways))
    }

    /// Applies a joining container's labels. Returns the addresses of its gateway, if it gets one.
    async fn admit(
        &self,
        request: &wire::EndpointRequest,
        joining: &Joining,
        mtu: u16,
    ) -> Result<Vec<IpAddr>, CallError> {
        let (network, endpoint) = ids(request)?;
        let sandbox = Path::new(&request.sandbox_key);
        let port_map = request.options.get(PORT_MAP_OPTION).unwrap_or(&Value::Null);
        let bindings = Option::<Vec<Binding>>::deserialize(port_map)?.unwrap_or_default();
        let ports = bindings.iter().map(Binding::mapping).collect();

        let paths = self.paths.clone();
        let defaults = blocking(move || dockerd::defaults(&paths)).await;
        let defaults = defaults.map_err(|error| error.to_string());
        let mut wanted = self.judge(joining, &network, &ports, &defaults).await?;
        self.admit_names(joining, &endpoint).await?;

        if let Some(restriction) = &mut wanted.egress
            && let Some(spec) = self.networks.spec(&network)
        {
            restriction.subnets = spec.subnets().collect();
        }
        let workload = joining.workload.clone();
        self.policy.admit(&endpoint, workload).await?;

        // Docker publishes ports only through `docker_gwbridge`, which a gateway would replace.
        let mut gateways = Vec::new();
        if ports.is_empty() && !self.must_keep_route(sandbox).await {
            gateways = self
                .gateways
                .admit(&network, &endpoint, mtu, &wanted)
                .await?;
        }
        if gateways.is_empty() {
            let defaults = defaults.unwrap_or_default().bridge;
            self.prepare_gwbridge(&network, sandbox, &defaults).await;
        }
        Ok(gateways)
    }

    /// Refuses a new container that expects clients, if another host has its names.
    async fn admit_names(&self, joining: &Joining, endpoint: &EndpointId) -> Result<(), CallError> {
        // Without its files, the container stands by if its names are taken.
        let joined = self.networks.joined().borrow().get(endpoint).cloned();
        if let (Some(owners), Some(joined)) = (&self.name_owners, joined)
            && let Ok(stored) = &joining.stored
            && !stored.state.has_started()
        {
            owners
                .admit(&self.engine, &self.workloads, stored, &joined)
                .await?;
        }
        Ok(())
    }

    /// Returns whether Docker would fail to move the default route in `sandbox` to another endpoint.
    async fn must_keep_route(&self, sandbox: &Path) -> bool {
        if !self.gateways.has_forgotten_route(sandbox) {
            return false;
        }

        let engine = self.engine.clone().with_timeout(DEFINITION_TIMEOUT);
        let version = engine.release().await.ok();
        version.and_then(|version| parse_version(&version)) >= Some(FORGETS_SINCE)
    }

    /// Handles `NetworkDriver.ProgramExternalConnectivity`, which means that the endpoint has got
    /// its container's default route.
    pub(super) async fn program_external(
        &self,
        request: wire::EndpointRequest,
    ) -> Result<Value, CallError> {
        let (_, endpoint) = ids(&request)?;
        self.gateways.set_default_route(&endpoint, true).await;
        Ok(json!({}))
    }

    /// Handles `NetworkDriver.RevokeExternalConnectivity`.
    pub(super) async fn revoke_external(
        &self,
        request: wire::EndpointRequest,
    ) -> Result<Value, CallError> {
        let (_, endpoint) = ids(&request)?;
        self.gateways.set_default_route(&endpoint, false).await;
        Ok(json!({}))
    }

    /// Handles `NetworkDriver.Leave`.
    pub(super) async fn leave(&self, request: wire::EndpointRequest) -> Result<Value, CallError> {
        let (_, endpoint) = ids(&request)?;
        self.networks.leave(endpoint).await;
        Ok(json!({}))
    }

    /// Waits until the container can resolve the names on the network of `endpoint`, and external
    /// ones if it `is_restricted`, so that the first query of its entry point succeeds.
    async fn wait_for_names(&self, endpoint: &EndpointId, is_restricted: bool) {
        let joined = self.networks.joined().borrow().get(endpoint).cloned();
        if let Some(interceptor) = &self.interceptor
            && let Some(joined) = joined
            && (joined.resolves_names || is_restricted)
        {
            let endpoint = joined.resolves_names.then_some(endpoint);
            interceptor
                .wait_until_ready(&joined.sandbox, endpoint)
                .await;
        }
    }

    /// Runs `call`. If it fails because the network is unknown, restores the network from Docker's
    /// definition and retries once.
    async fn with_definition<T, F: Future<Output = Result<T, NetworkError>>>(
        &self,
        call: impl Fn() -> F,
    ) -> Result<T, CallError> {
        let network = match call().await {
            Err(NetworkError::UnknownNetwork(network)) => network,
            result => return Ok(result?),
        };

        let engine = self.engine.clone().with_timeout(DEFINITION_TIMEOUT);
        let definition = match engine.network(network.as_str()).await {
            Ok(definition) => definition,
            Err(source) => return Err(CallError::Definition { network, source }),
        };

        self.sharing().restore(&definition).await?;
        Ok(call().await?)
    }

    fn sharing(&self) -> SharingResolver<'_> {
        SharingResolver {
            engine: &self.engine,
            ipam: &self.ipam,
            networks: &self.networks,
        }
    }
}

/// Tells Docker which interface to move into the container, and which routes to add.
fn join_response(attachment: &Attachment, gateways: &[IpAddr]) -> Value {
    // A gateway is outside the network's subnets, so it needs a route of its own.
    let to_gateways = gateways.iter().copied().map(IpNet::from);
    let mut routes = Vec::new();
    for destination in attachment
        .connected_routes
        .iter()
        .copied()
        .chain(to_gateways)
    {
        routes.push(json!({
            "Destination": destination.to_string(),
            "RouteType": CONNECTED,
            "NextHop": "",
        }));
    }

    let mut response = json!({
        "InterfaceName": {
            "SrcName": attachment.interface,
            "DstPrefix": attachment.prefix.as_deref().unwrap_or(INTERFACE_PREFIX),
        },
        "StaticRoutes": routes,
    });
    for gateway in gateways {
        let key = if gateway.is_ipv4() {
            "Gateway"
        } else {
            "GatewayIPv6"
        };
        response[key] = json!(gateway);
    }
    response
}

fn endpoint_spec(request: &wire::EndpointRequest) -> Result<EndpointSpec, CallError> {
    let (network, endpoint) = ids(request)?;
    keys::check(Place::EndpointOption, request.options.keys())?;

    let interface = &request.interface;
    let ipv4 = address("Address", &interface.address, |ip| ip.is_ipv4())?;
    let mut ipv6 = address("AddressIPv6", &interface.address_ipv6, |ip| ip.is_ipv6())?;

    // Docker releases the address once it has set up the interface, and tells only the IPAM driver
    // (moby, `libnetwork/sandbox_linux.go`). It could not add any IPv6 route either.
    if disables_ipv6(request.options.get(SYSCTLS_OPTION)) {
        ipv6 = None;
    }

    let mac = match interface.mac_address.as_str() {
        "" => mac_option(request.options.get(MAC_OPTION))?,
        text => Some(text.parse().map_err(in_field("MacAddress"))?),
    };
    if let Some(mac) = mac
        && !mac.is_unicast()
    {
        let expected = "a unicast Ethernet address";
        return Err(invalid("MacAddress", expected, mac.to_string()));
    }

    Ok(EndpointSpec {
        network,
        endpoint,
        ipv4,
        ipv6,
        mac,
        wants_multicast: network_spec::multicast(request.options.get(MULTICAST_OPTION))?,
    })
}

fn ids(request: &wire::EndpointRequest) -> Result<(NetworkId, EndpointId), CallError> {
    let network = request.network_id.parse().map_err(in_field("NetworkID"))?;
    let endpoint = request
        .endpoint_id
        .parse()
        .map_err(in_field("EndpointID"))?;
    Ok((network, endpoint))
}

/// Parses an address with a prefix length. Returns `None` for an empty string.
fn address(
    field: &'static str,
    text: &str,
    has_family: impl Fn(IpAddr) -> bool,
) -> Result<Option<IpNet>, CallError> {
    if text.is_empty() {
        return Ok(None);
    }

    match text.parse::<IpNet>() {
        Ok(address) if has_family(address.addr()) => Ok(Some(address)),
        _ => Err(invalid(field, "an address like 10.32.0.5/16", text)),
    }
}

/// Returns whether the value of [`SYSCTLS_OPTION`] leaves IPv6 disabled.
fn disables_ipv6(option: Option<&Value>) -> bool {
    let sysctls = option.and_then(Value::as_str).unwrap_or_default();
    let mut settings = sysctls.rsplit(',').filter_map(|one| one.split_once('='));
    let last = settings.find(|(name, _)| name.ends_with(".disable_ipv6"));
    last.is_some_and(|(_, value)| value.trim() != "0")
}

/// Parses the value of [`MAC_OPTION`].
fn mac_option(option: Option<&Value>) -> Result<Option<Mac>, CallError> {
    let text = option.and_then(Value::as_str).unwrap_or_default();
    if text.is_empty() {
        return Ok(None);
    }

    if let Ok(bytes) = base64::prelude::BASE64_STANDARD.decode(text)
        && let Ok(octets) = <[u8; 6]>::try_from(bytes)
    {
        return Ok(Some(Mac::new(octets)));
    }
    Err(invalid(MAC_OPTION, "six bytes in base64", text))
}

#[cfg(test)]
mod tests {
    use weave_docker::engine::Engine;
    use weave_docker::testing::FakeEngine;

    use super::*;
    use crate::tests::doubles::drivers;

    fn no_engine() -> Engine {
        Engine::new("/nonexistent/docker.sock")
    }

    fn parse<T: serde::de::DeserializeOwned + Default>(json: Value) -> T {
        wire::parse(json.to_string().as_bytes()).unwrap()
    }

    fn endpoint(mac: &str, options: Value) -> wire::EndpointRequest {
        parse(json!({
            "NetworkID": "n1", "EndpointID": "e1", "Options": options,
            "Interface": {"Address": "10.5.0.2/16", "AddressIPv6": "", "MacAddress": mac},
        }))
    }

    async fn create_network(driver: &Drivers) {
        let request = parse(json!({
            "NetworkID": "n1", "IPv4Data": [{"Pool": "10.5.0.0/16"}]
        }));
        driver.create_network(request).await.unwrap();
    }

    #[test]
    fn endpoint_can_override_multicast() {
        let multicast = |options| Some(endpoint_spec(&endpoint("", options)).ok()?.wants_multicast);
        assert_eq!(multicast(Value::Null), Some(None));
        let parse_option = |text: &str| multicast(json!({ MULTICAST_OPTION: text }));
        assert_eq!(parse_option("false"), Some(Some(false)));
        assert_eq!(parse_option(""), Some(Some(true)));
        assert_eq!(parse_option("perhaps"), None);
    }

    #[test]
    fn an_endpoint_that_disables_ipv6_has_no_ipv6_address() {
        let has_ipv6 = |sysctls: &str| {
            let mut request = endpoint("", json!({ SYSCTLS_OPTION: sysctls }));
            request.interface.address_ipv6 = "fd00::2/64".to_owned();
            endpoint_spec(&request).unwrap().ipv6.is_some()
        };
        assert!(has_ipv6("net.ipv4.conf.IFNAME.forwarding=1"));
        assert!(has_ipv6("net.ipv6.conf.IFNAME.disable_ipv6=0"));
        assert!(!has_ipv6(
            "net.ipv6.conf.IFNAME.disable_ipv6=1,net.ipv4.conf.IFNAME.forwarding=0"
        ));
    }

    #[tokio::test]
    async fn response_has_a_mac_address_only_if_the_request_has_none() {
        let (driver, _guards) = drivers(no_engine());
        create_network(&driver).await;
        let given = endpoint("02:aa:bb:cc:dd:ee", Value::Null);
        assert_eq!(driver.create_endpoint(given).await.unwrap(), json!({}));
        let open = driver.create_endpoint(endpoint("", Value::Null)).await;
        let expected = json!({"Interface": {"MacAddress": "8a:5c:c4:df:7e:ec"}});
        assert_eq!(open.unwrap(), expected);
    }

    #[tokio::test]
    async fn base64_mac_address_option_is_used() {
        let (driver, _guards) = drivers(no_engine());
        create_network(&driver).await;
        let request = endpoint("", json!({ MAC_OPTION: "Aqq7zN3u" }));
        let reply = driver.create_endpoint(request).await.unwrap();
        assert_eq!(reply["Interface"]["MacAddress"], "02:aa:bb:cc:dd:ee");
        for invalid in ["Aqq7zN0=", "?", "Aaq7zN3u"] {
            let request = endpoint("", json!({ MAC_OPTION: invalid }));
            assert!(driver.create_endpoint(request).await.is_err(), "{invalid}");
        }
    }

    #[tokio::test]
    async fn unknown_network_is_restored_from_docker() {
        let fake = FakeEngine::start(
            Some("1.41"),
            [(
                "/networks/n1",
                r#"{"Id":"n1","IPAM":{"Config":[{"Subnet":"10.5.0.0/16"}]}}"#,
            )],
        );
        let (driver, _guards) = drivers(fake.engine());
        driver
            .create_endpoint(endpoint("", Value::Null))
            .await
            .unwrap();
        let join = parse(json!({"NetworkID": "n1", "EndpointID": "e1"}));
        let joined = driver.join(join, Instant::now()).await.unwrap();
        assert_eq!(joined["InterfaceName"]["DstPrefix"], "eth");
    }

    #[tokio::test]
    async fn only_what_the_user_specified_selects_a_shared_segment() {
        let builtin = |config: Value| json!({"Driver": "default", "Config": [config]});
        let ours = |subnet: &str, name: &str| {
            let options = json!({"works.weave.network": name});
            json!({"Driver": "x", "Options": options, "Config": [{"Subnet": subnet}]})
        };
        let with_range = json!({"Subnet": "172.18.0.0/16", "IPRange": "172.18.1.0/24"});

        for (ipam, expected) in [
            (builtin(json!({"Subnet": "172.18.0.0/16"})), "host:n1"),
            (builtin(with_range), "subnet:172.18.0.0/16@web"),
            (
                builtin(json!({"Subnet": "10.5.0.0/16"})),
                "subnet:10.5.0.0/16@web",
            ),
            (ours("10.48.16.0/20", ""), "host:n1"),
            (ours("10.48.16.0/20", "app"), "name:app"),
            (ours("10.60.0.0/16", ""), "subnet:10.60.0.0/16@web"),
            (ours("10.32.0.0/12", "weave"), "subnet:10.32.0.0/12"),
        ] {
            let definition = json!({"Id": "n1", "Name": "web", "IPAM": ipam}).to_string();
            let responses = [("/networks/n1", definition.as_str()), ("/info", "{}")];
            let fake = FakeEngine::start(Some("1.41"), responses);
            let space = if ipam["Driver"] == "default" {
                "LocalDefault"
            } else {
                "weavelocal"
            };
            let pool = json!({"AddressSpace": space, "Pool": ipam["Config"][0]["Subnet"]});

            // A network that the daemon has lost must return to the same segment.
            for is_lost in [false, true] {
                let (driver, _guards) = drivers(fake.engine());
                if !is_lost {
                    let request = parse(json!({"NetworkID": "n1", "IPv4Data": [pool]}));
                    driver.create_network(request).await.unwrap();
                }
                driver
                    .create_endpoint(endpoint("", Value::Null))
                    .await
                    .unwrap();

                let spec = driver.networks.spec(&"n1".parse().unwrap()).unwrap();
                assert_eq!(spec.segment().as_str(), expected, "{ipam}, lost: {is_lost}");
            }
        }
    }

    #[tokio::test]
    async fn no_segment_is_guessed_while_docker_is_unreachable() {
        let (driver, _guards) = drivers(no_engine());
        let pool = json!({"AddressSpace": "LocalDefault", "Pool": "10.5.0.0/16"});
        let request = parse(json!({"NetworkID": "n1", "IPv4Data": [pool]}));
        driver.create_network(request).await.unwrap();

        let refused = driver.create_endpoint(endpoint("", Value::Null)).await;
        assert!(
            matches!(refused, Err(CallError::Undecided { .. })),
            "{refused:?}"
        );
    }

    #[tokio::test]
    async fn join_applies_interface_prefix_and_multicast_route() {
        let (driver, _guards) = drivers(no_engine());
        let options = json!({
            "com.docker.network.container_iface_prefix": "ethwe", MULTICAST_OPTION: "true",
        });
        let request = parse(json!({
            "NetworkID": "n1", "IPv4Data": [{"Pool": "10.5.0.0/16"}],
            "Options": {"com.docker.network.generic": options},
        }));
        driver.create_network(request).await.unwrap();
        driver
            .create_endpoint(endpoint("", Value::Null))
            .await
            .unwrap();
        let join = parse(json!({"NetworkID": "n1", "EndpointID": "e1"}));
        let joined = driver.join(join, Instant::now()).await.unwrap();
        assert_eq!(joined["InterfaceName"]["DstPrefix"], "ethwe");
        let route = json!({"Destination": "224.0.0.0/4", "RouteType": 1, "NextHop": ""});
        assert_eq!(joined["StaticRoutes"][0], route);
    }

    #[tokio::test]
    async fn failure_to_restore_a_network_names_network_and_cause() {
        let (driver, _guards) = drivers(no_engine());
        let error = driver
            .create_endpoint(endpoint("", Value::Null))
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains("network n1 is unknown"), "{error}");
        assert!(error.contains("/nonexistent/docker.sock"), "{error}");
    }

    #[tokio::test]
    async fn removing_unknown_objects_succeeds() {
        let (driver, _guards) = drivers(no_engine());
        let request: wire::EndpointRequest = parse(json!({"NetworkID": "n1", "EndpointID": "e1"}));
        driver.leave(request.clone()).await.unwrap();
        driver.delete_endpoint(request.clone()).await.unwrap();
        driver.endpoint_info(request).await.unwrap();
        let network: wire::NetworkRequest = parse(json!({"NetworkID": "n1"}));
        driver.delete_network(network.clone()).await.unwrap();
        driver.free_network(network).await.unwrap();
    }

    #[tokio::test]
    async fn allocation_returns_user_options_and_vni() {
        let (driver, _guards) = drivers(no_engine());
        let request = |options: Value| parse(json!({"NetworkID": "s1", "Options": options}));
        let first = driver
            .allocate_network(request(json!({"foo": "bar"})))
            .await
            .unwrap();
        assert_eq!(first["Options"]["foo"], "bar");
        assert!(first["Options"][weave_network::VNI_OPTION].is_string());
        let again = request(first["Options"].clone());
        let again = driver.allocate_network(again).await.unwrap();
        assert_eq!(again, first);
    }

    #[tokio::test]
    async fn a_bad_option_is_refused_where_the_user_sees_the_error() {
        let (driver, _guards) = drivers(no_engine());
        for (key, expected) in [
            ("works.weave.multicast", "expected true or false"),
            ("works.weave.alow", "did you mean works.weave.allow?"),
        ] {
            let request = parse(json!({"NetworkID": "s1", "Options": {key: "perhaps"}}));
            let allocated = driver.allocate_network(request).await.unwrap();

            let options = json!({"com.docker.network.generic": allocated["Options"]});
            let request = parse(json!({"NetworkID": "s1", "Options": options}));
            let error = driver.create_network(request).await.unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
