//! Dispatches plugin protocol calls, enforces their timeouts and formats their errors.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{Instrument, Span, info_span};
use weave_common::paths::Paths;
use weave_common::text::printable;
use weave_common::types::{EndpointId, NetworkId};
use weave_config::Scope;
use weave_datapath::HostDatapath;
use weave_dns::Interceptor;
use weave_docker::engine::Engine;
use weave_gateway::Gateways;
use weave_ipam::{Ipam, Pool};
use weave_labels::workloads::Workloads;
use weave_network::Networks;
use weave_policy::Enforcer;

use super::error::CallError;
use super::failed_starts::FailedStarts;
use super::handover::{FailedWaits, STOP_TIMEOUT, SwarmTasks};
use super::name_owners::NameOwners;
use super::repeated_starts::RepeatedStarts;
use super::scope::ScopeSelector;
use super::{network_spec, wire};
use crate::fixed_owners::FixedOwners;
use crate::spans;

/// Timeout for a call.
///
/// After a restart, Docker waits indefinitely for the plugin while holding locks. Otherwise its
/// default timeout is 30 s, and the plugin must respond well before that.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for `RequestAddress`, in which a task may wait for its fixed address.
const ADDRESS_TIMEOUT: Duration = STOP_TIMEOUT.saturating_add(Duration::from_secs(3));
/// How much of [`CALL_TIMEOUT`] a call may spend waiting for the daemon to finish starting.
const READY_TIMEOUT: Duration = Duration::from_secs(8);
/// How far into [`CALL_TIMEOUT`] `Join` may wait for steps that are not essential to a container's
/// start.
const JOIN_WAIT_TIMEOUT: Duration = Duration::from_secs(8);
/// How long `GetCapabilities` waits for the scope, which is decided within two seconds.
const SCOPE_TIMEOUT: Duration = Duration::from_secs(3);

const NETWORK_INTERFACE: &str = "NetworkDriver";
const IPAM_INTERFACE: &str = "IpamDriver";

/// The network and IPAM drivers, available once the daemon has started.
#[derive(Debug, Clone)]
pub struct Drivers {
    /// The networks behind the network driver.
    pub networks: Networks,
    /// The devices of those networks.
    pub datapath: HostDatapath,
    /// The allocator behind the IPAM driver.
    pub ipam: Ipam,
    /// The Docker client, used to fetch the definitions of unknown networks.
    pub engine: Engine,
    /// Network policy, which admits each endpoint.
    pub policy: Enforcer,
    /// The gateways, for the containers that ask for one.
    pub gateways: Gateways,
    /// The source of the containers' names and labels.
    pub workloads: Workloads,
    /// Resolves names in the containers, unless weaveDNS is disabled.
    pub interceptor: Option<Interceptor>,
    /// Checks the names of containers that hold data, unless weaveDNS is disabled.
    pub name_owners: Option<NameOwners>,
    /// The services to which the fixed addresses belong.
    pub fixed_owners: FixedOwners,
    /// The tasks that may still have such an address.
    pub swarm_tasks: Arc<dyn SwarmTasks>,
    /// What tasks have waited for in vain.
    pub failed_waits: Arc<FailedWaits>,
    /// Restores the networks that Docker drops after a failed start.
    pub failed_starts: FailedStarts,
    /// Repeats the starts that were refused for lack of facts.
    pub repeated_starts: RepeatedStarts,
    /// The host's paths, which lead to Docker's configuration and the containers' network namespaces.
    pub paths: Paths,
}

/// The request handler for one plugin socket. Clones share the same state.
///
/// The handshake calls that Docker makes when it starts the plugin do not need the drivers. All
/// other calls wait for them, with a timeout.
#[derive(Debug, Clone)]
pub struct Calls {
    scope: watch::Receiver<Option<Scope>>,
    drivers: watch::Receiver<Option<Drivers>>,
    /// Set for the managed plugin's socket, whose scope can change.
    selector: Option<ScopeSelector>,
    /// Why there will never be any drivers, if that is known.
    failure: Option<String>,
}

impl Calls {
    /// Creates a handler with a fixed scope, which uses `drivers` as soon as they are available.
    pub fn with_scope(scope: Scope, drivers: watch::Receiver<Option<Drivers>>) -> Self {
        Self {
            scope: watch::channel(Some(scope)).1,
            drivers,
            selector: None,
            failure: None,
        }
    }

    /// Creates a handler that completes Docker's handshake, and fails all other calls with `cause`.
    pub fn failed(cause: &str) -> Self {
        Self {
            failure: Some(cause.to_owned()),
            ..Self::with_scope(Scope::Local, watch::channel(None).1)
        }
    }

    /// Creates the handler for the managed plugin's socket, whose scope `selector` decides.
    pub fn managed(selector: ScopeSelector, drivers: watch::Receiver<Option<Drivers>>) -> Self {
        Self {
            scope: selector.subscribe(),
            drivers,
            selector: Some(selector),
            failure: None,
        }
    }

    /// Handles the call at `path`, which has the form `/Interface.Method`.
    ///
    /// The call keeps running if the returned future is dropped.
    pub async fn handle(&self, path: &str, body: Bytes) -> (StatusCode, Value) {
        let call = path.trim_start_matches('/');
        let begin = Instant::now();
        let span = span(&body);
        let time_limit = match call.split_once('.') {
            Some((IPAM_INTERFACE, "RequestAddress")) => ADDRESS_TIMEOUT,
            _ => CALL_TIMEOUT,
        };

        let handler = self.clone();
        let owned_call = call.to_owned();
        let dispatch = async move { handler.dispatch(&owned_call, &body).await };
        let result = run_detached(time_limit, dispatch.instrument(span.clone())).await;

        let _entered = span.enter();
        match result {
            Ok(response) => {
                tracing::debug!(call, took = ?begin.elapsed(), "plugin call succeeded");
                (StatusCode::OK, response)
            }
            Err(error) => {
                tracing::warn!(call, took = ?begin.elapsed(), %error, "plugin call failed");
                error_response(call, &error)
            }
        }
    }

    async fn dispatch(mut self, call: &str, body: &[u8]) -> Result<Value, CallError> {
        match call.split_once('.') {
            Some(("Plugin", "Activate")) => {
                Ok(json!({ "Implements": [NETWORK_INTERFACE, IPAM_INTERFACE] }))
            }
            Some((NETWORK_INTERFACE, method)) => self.network(method, body).await,
            Some((IPAM_INTERFACE, method)) => self.ipam(method, body).await,
            _ => Err(CallError::UnknownMethod),
        }
    }

    async fn network(&mut self, method: &str, body: &[u8]) -> Result<Value, CallError> {
        match method {
            "GetCapabilities" => self.network_capabilities().await,
            // The driver's gateways have their addresses outside the network's subnets.
            "GwAllocCheck" => Ok(json!({ "SkipIPv4": true, "SkipIPv6": true })),
            // Docker announces each swarm node only once, so these are ignored. Managers query
            // Docker for all nodes instead, and workers query it for the managers.
            "DiscoverNew" | "DiscoverDelete" => Ok(json!({})),
            "AllocateNetwork" => self.invoke(body, Drivers::allocate_network).await,
            "FreeNetwork" => self.invoke(body, Drivers::free_network).await,
            "CreateNetwork" => self.create_network(body).await,
            "DeleteNetwork" => self.invoke(body, Drivers::delete_network).await,
            "CreateEndpoint" => self.invoke(body, Drivers::create_endpoint).await,
            "EndpointOperInfo" => self.invoke(body, Drivers::endpoint_info).await,
            "DeleteEndpoint" => self.invoke(body, Drivers::delete_endpoint).await,
            "Join" => self.join(body).await,
            "Leave" => self.invoke(body, Drivers::leave).await,
            "ProgramExternalConnectivity" => self.invoke(body, Drivers::program_external).await,
            "RevokeExternalConnectivity" => self.invoke(body, Drivers::revoke_external).await,
            _ => Err(CallError::UnknownMethod),
        }
    }

    async fn ipam(&mut self, method: &str, body: &[u8]) -> Result<Value, CallError> {
        match method {
            "GetCapabilities" => {
                Ok(json!({ "RequiresMACAddress": false, "RequiresRequestReplay": false }))
            }
            "GetDefaultAddressSpaces" => Ok(Drivers::address_spaces()),
            "RequestPool" => self.invoke(body, Drivers::request_pool).await,
            "ReleasePool" => self.invoke(body, Drivers::release_pool).await,
            "RequestAddress" => self.invoke(body, Drivers::request_address).await,
            "ReleaseAddress" => self.invoke(body, Drivers::release_address).await,
            _ => Err(CallError::UnknownMethod),
        }
    }

    /// Handles `NetworkDriver.GetCapabilities`, which Docker calls once per start of the plugin.
    async fn network_capabilities(&mut self) -> Result<Value, CallError> {
        let scope = wait_for_value(&mut self.scope, SCOPE_TIMEOUT).await?;
        if let Some(selector) = &self.selector {
            selector.set_announced();
        }
        if let Some(drivers) = &*self.drivers.borrow() {
            drivers.gateways.handle_activation();
        }

        // Even the networks that each host defines locally connect containers across hosts.
        Ok(json!({
            "Scope": scope,
            "ConnectivityScope": Scope::Global,
            "GwAllocChecker": true,
        }))
    }

    /// Handles `NetworkDriver.CreateNetwork`, unless the network would get an outdated scope.
    async fn create_network(&mut self, body: &[u8]) -> Result<Value, CallError> {
        let drivers = self.wait_for_drivers().await?;
        let request = parse(body)?;

        // A network with a VNI was allocated by a swarm manager, so its scope is already fixed.
        if let Some(selector) = &self.selector
            && network_spec::from_request(&request)?.options.vni.is_none()
            && selector.is_changing(&drivers.engine).await
        {
            return Err(CallError::ScopeChanging);
        }

        drivers.create_network(request).await
    }

    /// Handles `NetworkDriver.Join`, whose deadline includes the wait for the drivers.
    async fn join(&mut self, body: &[u8]) -> Result<Value, CallError> {
        let deadline = Instant::now() + JOIN_WAIT_TIMEOUT;
        let drivers = self.wait_for_drivers().await?;
        drivers.join(parse(body)?, deadline).await
    }

    /// Waits for the drivers, and calls `method` with the parsed request.
    async fn invoke<Q: DeserializeOwned + Default>(
        &mut self,
        body: &[u8],
        method: impl AsyncFnOnce(&Drivers, Q) -> Result<Value, CallError>,
    ) -> Result<Value, CallError> {
        let drivers = self.wait_for_drivers().await?;
        method(&drivers, parse(body)?).await
    }

    async fn wait_for_drivers(&mut self) -> Result<Drivers, CallError> {
        if let Some(cause) = &self.failure {
            return Err(CallError::FailedStart(cause.clone()));
        }
        wait_for_value(&mut self.drivers, READY_TIMEOUT).await
    }
}

/// Returns the log span of the network, endpoint or pool that a request names. Invalid IDs are
/// left for the handler to report.
fn span(body: &[u8]) -> Span {
    let subject: wire::Subject = wire::parse(body).unwrap_or_default();
    let network = subject.network_id.parse::<NetworkId>();

    match (network, subject.endpoint_id.parse::<EndpointId>()) {
        (Ok(network), Ok(endpoint)) => spans::endpoint(network.short(), endpoint.short()),
        (Ok(network), Err(_)) => spans::network(network.short()),
        // The IPAM driver knows a network only by its pool.
        (Err(_), _) => match subject.pool_id.parse::<Pool>() {
            Ok(pool) => info_span!("network", subnet = %pool.subnet),
            Err(_) => Span::none(),
        },
    }
}

/// Runs `call` with a timeout in its own task, so that a client disconnect does not cancel it.
async fn run_detached(
    time_limit: Duration,
    call: impl Future<Output = Result<Value, CallError>> + Send + 'static,
) -> Result<Value, CallError> {
    match tokio::spawn(tokio::time::timeout(time_limit, call)).await {
        Ok(Ok(result)) => result,
        Ok(Err(_)) => Err(CallError::Timeout(time_limit)),
        Err(_) => Err(CallError::Stopped),
    }
}

/// Waits up to `time_limit` for `source` to have a value.
async fn wait_for_value<T: Clone>(
    source: &mut watch::Receiver<Option<T>>,
    time_limit: Duration,
) -> Result<T, CallError> {
    let value = tokio::time::timeout(time_limit, source.wait_for(Option::is_some))
        .await
        .map_err(|_| CallError::Starting)?
        .map_err(|_| CallError::Stopped)?;
    value.clone().ok_or(CallError::Starting)
}

/// Parses a request body, rejecting an empty one.
///
/// When a connection breaks, Docker retries the call with a body that it has already consumed, and
/// so sends nothing (moby, `pkg/plugins/client.go`, `callWithRetry`). That must not be mistaken for
/// a request that leaves every choice, such as the subnet, to the plugin.
/// See `tests/findings/docker_repeats_a_plugin_call_without_its_contents.sh`.
fn parse<T: DeserializeOwned + Default>(body: &[u8]) -> Result<T, CallError> {
    if body.is_empty() {
        return Err(CallError::EmptyBody);
    }
    Ok(wire::parse(body)?)
}

/// Builds the response to a failed call.
///
/// The error field is `Err` for the network driver and `Error` for the IPAM driver. With a status
/// other than 200 it is `Err` for both.
fn error_response(call: &str, error: &CallError) -> (StatusCode, Value) {
    let (status, key) = match error {
        CallError::UnknownMethod => (StatusCode::NOT_FOUND, "Err"),
        _ if call.starts_with(IPAM_INTERFACE) => (StatusCode::OK, "Error"),
        _ => (StatusCode::OK, "Err"),
    };
    (
        status,
        json!({ key: format!("weave: {call}: {}", printable(error)) }),
    )
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use weave_common::paths::Paths;
    use weave_common::store::Store;
    use weave_labels::container_files::ContainerFiles;

    use super::*;
    use crate::tests::doubles::{self, IpamGuard, NetworksGuard};

    const METHODS: [&str; 19] = [
        "Plugin.Activate",
        "NetworkDriver.GetCapabilities",
        "NetworkDriver.AllocateNetwork",
        "NetworkDriver.FreeNetwork",
        "NetworkDriver.GwAllocCheck",
        "NetworkDriver.CreateNetwork",
        "NetworkDriver.DeleteNetwork",
        "NetworkDriver.CreateEndpoint",
        "NetworkDriver.EndpointOperInfo",
        "NetworkDriver.DeleteEndpoint",
        "NetworkDriver.Join",
        "NetworkDriver.Leave",
        "NetworkDriver.DiscoverNew",
        "NetworkDriver.DiscoverDelete",
        "IpamDriver.GetCapabilities",
        "IpamDriver.GetDefaultAddressSpaces",
        "IpamDriver.RequestPool",
        "IpamDriver.RequestAddress",
        "IpamDriver.ReleaseAddress",
    ];

    fn calls(networks: Networks, ipam: Ipam) -> Calls {
        let engine = Engine::new("/nonexistent/docker.sock");
        let (paths, store) = (Paths::below("/nonexistent"), Store::at("/nonexistent"));
        let files = ContainerFiles::new(paths, store.clone(), watch::channel(None).1);
        let drivers = doubles::assemble(engine, networks, ipam, files, &store);
        let drivers = watch::channel(Some(drivers)).1;
        Calls::with_scope(Scope::Local, drivers)
    }

    async fn invoke(calls: &Calls, call: &str, body: &str) -> (u16, Value) {
        let body = Bytes::from(body.to_owned());
        let (status, response) = calls.handle(&format!("/{call}"), body).await;
        (status.as_u16(), response)
    }

    #[tokio::test(start_paused = true)]
    async fn handshake_does_not_wait_for_the_drivers() {
        let (_later, drivers) = watch::channel(None);
        let calls = Calls::with_scope(Scope::Global, drivers);
        let begin = Instant::now();
        for (call, key, value) in [
            ("NetworkDriver.GetCapabilities", "Scope", "global".into()),
            (
                "NetworkDriver.GetCapabilities",
                "ConnectivityScope",
                "global".into(),
            ),
            ("NetworkDriver.GwAllocCheck", "SkipIPv4", true.into()),
            (
                "IpamDriver.GetCapabilities",
                "RequiresMACAddress",
                false.into(),
            ),
            (
                "IpamDriver.GetDefaultAddressSpaces",
                "LocalDefaultAddressSpace",
                "weavelocal".into(),
            ),
            (
                "Plugin.Activate",
                "Implements",
                json!(["NetworkDriver", "IpamDriver"]),
            ),
        ] {
            let (status, reply) = invoke(&calls, call, "").await;
            assert_eq!((status, &reply[key]), (200, &value), "{call}");
        }
        assert_eq!(begin.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn early_calls_wait_for_the_drivers() {
        let (later, drivers) = watch::channel(None);
        let calls = Calls::with_scope(Scope::Local, drivers);
        let begin = Instant::now();
        let (status, reply) = invoke(&calls, "NetworkDriver.CreateNetwork", "{}").await;
        assert_eq!((status, begin.elapsed()), (200, READY_TIMEOUT));
        assert!(
            reply["Err"].as_str().unwrap().contains("still starting"),
            "{reply}"
        );

        let (networks, _networks) = NetworksGuard::start();
        let (ipam, _ipam) = IpamGuard::start();
        let ready = self::calls(networks, ipam).drivers.borrow().clone();
        let call = invoke(
            &calls,
            "NetworkDriver.CreateNetwork",
            r#"{"NetworkID":"n"}"#,
        );
        let (reply, ()) = tokio::join!(call, async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            later.send_replace(ready);
        });
        assert_eq!(reply, (200, json!({})));
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_error_names_the_call() {
        let (networks, _networks) = NetworksGuard::start();
        let ipam = Ipam::silent();
        let calls = calls(networks, ipam);
        let begin = Instant::now();
        let body = r#"{"PoolID":"weave-local-10.6.0.0/16"}"#;
        let (status, reply) = invoke(&calls, "IpamDriver.ReleasePool", body).await;
        assert_eq!((status, begin.elapsed()), (200, CALL_TIMEOUT));
        let error = reply["Error"].as_str().unwrap();
        assert_eq!(error, "weave: IpamDriver.ReleasePool: timed out after 10s");
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_join_succeeds_without_the_uplink_network() {
        let (drivers, _guards) = doubles::drivers(Engine::new("/nonexistent/docker.sock"));
        tokio::spawn(drivers.gateways.clone().run_without_uplink());
        let (later, receiver) = watch::channel(Some(drivers));
        let calls = Calls::with_scope(Scope::Local, receiver);
        let body = r#"{
            "NetworkID": "n",
            "Options": {"com.docker.network.generic": {"works.weave.gateway": "true"}},
            "IPv4Data": [{"Pool": "10.6.0.0/16"}]
        }"#;
        let reply = invoke(&calls, "NetworkDriver.CreateNetwork", body).await;
        assert_eq!(reply, (200, json!({})));
        let body = r#"{"NetworkID":"n","EndpointID":"e","Interface":{"Address":"10.6.0.2/16"}}"#;
        invoke(&calls, "NetworkDriver.CreateEndpoint", body).await;

        let drivers = later.send_replace(None);
        let body = r#"{"NetworkID":"n","EndpointID":"e","SandboxKey":"/nonexistent/netns"}"#;
        let call = invoke(&calls, "NetworkDriver.Join", body);
        let ((_, reply), ()) = tokio::join!(call, async {
            tokio::time::sleep(READY_TIMEOUT - Duration::from_millis(500)).await;
            later.send_replace(drivers);
        });
        assert!(reply["Gateway"].is_string(), "{reply}");
    }

    #[tokio::test]
    async fn call_with_empty_body_is_rejected() {
        let (networks, _networks) = NetworksGuard::start();
        let (ipam, _ipam) = IpamGuard::start();
        let calls = calls(networks, ipam);
        let have_none = ["Activate", "GetCapabilities", "GetDefaultAddressSpaces"];
        for call in METHODS {
            let (_, reply) = invoke(&calls, call, "").await;
            let error = reply.get("Err").or(reply.get("Error"));
            let is_refused = error.is_some_and(|error| error.to_string().contains("restarted"));
            let has_none = have_none.iter().any(|name| call.ends_with(name));
            // These calls ignore the request body.
            let is_fixed = call.ends_with("GwAllocCheck") || call.contains("Discover");
            assert_eq!(is_refused, !has_none && !is_fixed, "{call}: {reply}");
        }
    }

    #[tokio::test]
    async fn only_unimplemented_methods_return_404() {
        let (networks, _networks) = NetworksGuard::start();
        let (ipam, _ipam) = IpamGuard::start();
        let calls = calls(networks, ipam);
        for call in [
            "NetworkDriver.Nonsense",
            "IpamDriver.Nonsense",
            "VolumeDriver.Create",
            "",
        ] {
            let (status, reply) = invoke(&calls, call, "{}").await;
            assert_eq!(status, 404, "{call}");
            assert!(reply["Err"].is_string());
        }
        for call in METHODS {
            assert_eq!(invoke(&calls, call, "").await.0, 200, "{call}");
        }
    }

    fn json() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            any::<i64>().prop_map(Value::from),
            "[0-9a-f:./]{0,20}".prop_map(Value::from),
            ".{0,20}".prop_map(Value::from),
        ];
        leaf.prop_recursive(3, 24, 4, |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
                prop::collection::btree_map(key(), inner, 0..6)
                    .prop_map(|map| Value::Object(map.into_iter().collect())),
            ]
        })
    }

    fn key() -> impl Strategy<Value = String> {
        prop::sample::select(vec![
            "NetworkID",
            "EndpointID",
            "Options",
            "IPv4Data",
            "IPv6Data",
            "Pool",
            "Gateway",
            "Interface",
            "Address",
            "AddressIPv6",
            "MacAddress",
            "SandboxKey",
            "DiscoveryType",
            "DiscoveryData",
            "Self",
            "AddressSpace",
            "SubPool",
            "PoolID",
            "V6",
            "com.docker.network.generic",
            "com.docker.network.driver.mtu",
            "com.docker.network.internal",
            "com.docker.network.endpoint.macaddress",
            "works.weave.multicast",
            "works.weave.vni",
            "RequestAddressType",
        ])
        .prop_map(str::to_owned)
    }

    proptest! {
        #[test]
        fn arbitrary_bodies_cause_no_panic_and_errors_are_well_formed(
            body in prop_oneof![
                json().prop_map(|json| json.to_string().into_bytes()),
                prop::collection::vec(any::<u8>(), 0..64),
            ],
        ) {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(async {
                let (networks, _networks) = NetworksGuard::start();
                let (ipam, _ipam) = IpamGuard::start();
                let calls = calls(networks, ipam);
                for call in METHODS {
                    let body = Bytes::from(body.clone());
                    let (status, reply) = calls.handle(&format!("/{call}"), body).await;
                    prop_assert_eq!(status, StatusCode::OK);
                    let reply = reply.as_object().unwrap();
                    let key = if call.starts_with("Ipam") { "Error" } else { "Err" };
                    if let Some(error) = reply.get(key) {
                        prop_assert_eq!(reply.len(), 1);
                        let error = error.as_str().unwrap();
                        let start = format!("weave: {call}: ");
                        prop_assert!(error.starts_with(&start));
                    }
                }
                Ok(())
            })?;
        }
    }
}
