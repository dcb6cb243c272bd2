//! Which call of the plugin protocol goes where, how long it may take, and how it fails.

use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::Instant;

use super::error::CallError;
use super::scope::ScopeKeeper;
use super::{network_spec, wire};
use crate::config::Scope;
use crate::docker::engine::Engine;
use crate::ipam::Ipam;
use crate::network::Networks;
use crate::task;

/// The longest that any call takes. After its own restart the Engine waits without end, holding
/// locks; a plugin enabled with the default timeout of 30 s has to answer well before that.
pub const CALL_DEADLINE: Duration = Duration::from_secs(10);
/// How much of [`CALL_DEADLINE`] a call may wait for the rest of the daemon to be built.
const READY_DEADLINE: Duration = Duration::from_secs(8);
/// How long `GetCapabilities` waits for the scope, which is decided within two seconds.
const SCOPE_DEADLINE: Duration = Duration::from_secs(3);

const NETWORK_INTERFACE: &str = "NetworkDriver";
const IPAM_INTERFACE: &str = "IpamDriver";

/// What answers calls once the daemon is built: the network driver and the IPAM driver.
#[derive(Debug, Clone)]
pub struct Drivers {
    /// The networks behind the network driver.
    pub networks: Networks,
    /// The allocator behind the IPAM driver.
    pub ipam: Ipam,
    /// The Engine, which is asked for definitions that got lost.
    pub engine: Engine,
}

/// The calls that come in by one socket; cloning gives another handle.
///
/// What the Engine asks when it starts the plugin is answered at once. The rest waits, within
/// bounds, until the drivers are there.
#[derive(Debug, Clone)]
pub struct Calls {
    scope: watch::Receiver<Option<Scope>>,
    drivers: watch::Receiver<Option<Drivers>>,
    /// Set for the managed plugin's socket, whose scope can change.
    keeper: Option<ScopeKeeper>,
}

impl Calls {
    /// Calls answered with this scope, as soon as it is decided, and by these drivers, as soon as
    /// they are there.
    pub fn new(
        scope: watch::Receiver<Option<Scope>>,
        drivers: watch::Receiver<Option<Drivers>>,
    ) -> Self {
        Self {
            scope,
            drivers,
            keeper: None,
        }
    }

    /// Creates the handler for the managed plugin's socket, whose scope `keeper` decides.
    pub fn managed(keeper: ScopeKeeper, drivers: watch::Receiver<Option<Drivers>>) -> Self {
        Self {
            scope: keeper.subscribe(),
            drivers,
            keeper: Some(keeper),
        }
    }

    /// Answers a call: `path` is `/Interface.Method`. A call once begun is carried on when the
    /// caller goes away.
    pub async fn answer(&self, path: &str, body: Bytes) -> (StatusCode, Value) {
        let call = path.trim_start_matches('/').to_owned();
        let (this, name) = (self.clone(), call.clone());
        let begin = Instant::now();
        match guarded(async move { this.dispatch(&name, &body).await }).await {
            Ok(answer) => {
                tracing::debug!(call, took = ?begin.elapsed(), "a call of Docker was answered");
                (StatusCode::OK, answer)
            }
            Err(error) => {
                tracing::warn!(call, took = ?begin.elapsed(), %error, "a call of Docker failed");
                refusal(&call, &error)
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
            _ => Err(CallError::Unknown),
        }
    }

    async fn network(&mut self, method: &str, body: &[u8]) -> Result<Value, CallError> {
        match method {
            "GetCapabilities" => {
                let scope = given(&mut self.scope, SCOPE_DEADLINE).await?;
                if let Some(keeper) = &self.keeper {
                    keeper.set_announced();
                }
                Ok(json!({
                    "Scope": scope,
                    "ConnectivityScope": Scope::Global,
                    "GwAllocChecker": true,
                }))
            }
            // No default route is given, so no gateway needs an address.
            "GwAllocCheck" => Ok(json!({ "SkipIPv4": true, "SkipIPv6": true })),
            // Other nodes of a swarm. The Engine tells of each only once: managers are asked for all, workers for the managers.
            "DiscoverNew" | "DiscoverDelete" => Ok(json!({})),
            "AllocateNetwork" => self.ask(body, Drivers::allocate_network).await,
            "FreeNetwork" => self.ask(body, Drivers::free_network).await,
            "CreateNetwork" => self.create_network(body).await,
            "DeleteNetwork" => self.ask(body, Drivers::delete_network).await,
            "CreateEndpoint" => self.ask(body, Drivers::create_endpoint).await,
            "EndpointOperInfo" => self.ask(body, Drivers::endpoint_info).await,
            "DeleteEndpoint" => self.ask(body, Drivers::delete_endpoint).await,
            "Join" => self.ask(body, Drivers::join).await,
            "Leave" => self.ask(body, Drivers::leave).await,
            // ProgramExternalConnectivity and RevokeExternalConnectivity are among these: the
            // Engine takes that for a driver that leaves published ports to docker_gwbridge.
            _ => Err(CallError::Unknown),
        }
    }

    async fn ipam(&mut self, method: &str, body: &[u8]) -> Result<Value, CallError> {
        match method {
            "GetCapabilities" => {
                Ok(json!({ "RequiresMACAddress": false, "RequiresRequestReplay": false }))
            }
            "GetDefaultAddressSpaces" => Ok(Drivers::address_spaces()),
            "RequestPool" => self.ask(body, Drivers::request_pool).await,
            "ReleasePool" => self.ask(body, Drivers::release_pool).await,
            "RequestAddress" => self.ask(body, Drivers::request_address).await,
            "ReleaseAddress" => self.ask(body, Drivers::release_address).await,
            _ => Err(CallError::Unknown),
        }
    }

    async fn create_network(&mut self, body: &[u8]) -> Result<Value, CallError> {
        let drivers = given(&mut self.drivers, READY_DEADLINE).await?;
        let request = parse(body)?;
        // A network with a VNI was allocated by a swarm manager, so its scope is already fixed.
        if let Some(keeper) = &self.keeper
            && network_spec::of_request(&request)?.options.vni.is_none()
            && keeper.is_changing(&drivers.engine).await
        {
            return Err(CallError::ScopeChanging);
        }
        drivers.create_network(request).await
    }

    async fn ask<Q: DeserializeOwned + Default>(
        &mut self,
        body: &[u8],
        method: impl AsyncFnOnce(&Drivers, Q) -> Result<Value, CallError>,
    ) -> Result<Value, CallError> {
        let drivers = given(&mut self.drivers, READY_DEADLINE).await?;
        method(&drivers, parse(body)?).await
    }
}

/// Bounds a call's time, and carries it on when the caller goes away.
async fn guarded(
    call: impl Future<Output = Result<Value, CallError>> + Send + 'static,
) -> Result<Value, CallError> {
    match task::spawn(tokio::time::timeout(CALL_DEADLINE, call)).await {
        Ok(Ok(result)) => result,
        Ok(Err(_)) => Err(CallError::Timeout),
        Err(_) => Err(CallError::Stopped),
    }
}

/// Waits until the source has a value, but no longer than `time_limit`.
async fn given<T: Clone>(
    source: &mut watch::Receiver<Option<T>>,
    time_limit: Duration,
) -> Result<T, CallError> {
    let value = tokio::time::timeout(time_limit, source.wait_for(Option::is_some))
        .await
        .map_err(|_| CallError::Starting)?
        .map_err(|_| CallError::Stopped)?;
    value.clone().ok_or(CallError::Starting)
}

/// Reads the contents of a call that has some. When a connection breaks the Engine repeats the call, but has read the
/// contents to their end before and sends nothing (docker, pkg/plugins/client.go, `callWithRetry`). An empty request must
/// not be taken for one that leaves all to the plugin, such as the choice of a subnet.
fn parse<T: DeserializeOwned + Default>(body: &[u8]) -> Result<T, CallError> {
    match body.is_empty() {
        true => Err(CallError::Emptied),
        false => Ok(wire::parse(body)?),
    }
}

/// Makes the answer to a call that failed. The two interfaces name the field of the error differently. With a status
/// other than 200 it is `Err` in both, but the methods that may have one are all the network driver's.
fn refusal(call: &str, error: &CallError) -> (StatusCode, Value) {
    let (status, key) = match error {
        CallError::Unknown => (StatusCode::NOT_FOUND, "Err"),
        _ if call.starts_with(IPAM_INTERFACE) => (StatusCode::OK, "Error"),
        _ => (StatusCode::OK, "Err"),
    };
    (status, json!({ key: format!("weave: {call}: {error}") }))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::docker::tests::twins::{IpamTwin, NetworksTwin};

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

    fn known(scope: Scope) -> watch::Receiver<Option<Scope>> {
        watch::channel(Some(scope)).1
    }

    fn calls(networks: Networks, ipam: Ipam) -> Calls {
        let drivers = Drivers {
            networks,
            ipam,
            engine: Engine::new("/nonexistent/docker.sock"),
        };
        let drivers = watch::channel(Some(drivers)).1;
        Calls::new(known(Scope::Local), drivers)
    }

    async fn ask(calls: &Calls, call: &str, body: &str) -> (u16, Value) {
        let body = Bytes::from(body.to_owned());
        let (status, answer) = calls.answer(&format!("/{call}"), body).await;
        (status.as_u16(), answer)
    }

    #[tokio::test(start_paused = true)]
    async fn what_the_engine_asks_at_start_needs_no_drivers() {
        let (_later, drivers) = watch::channel(None);
        let calls = Calls::new(known(Scope::Global), drivers);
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
            let (status, reply) = ask(&calls, call, "").await;
            assert_eq!((status, &reply[key]), (200, &value), "{call}");
        }
        assert_eq!(begin.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn calls_that_come_early_wait_for_the_drivers() {
        let (later, drivers) = watch::channel(None);
        let calls = Calls::new(known(Scope::Local), drivers);
        let begin = Instant::now();
        let (status, reply) = ask(&calls, "NetworkDriver.CreateNetwork", "{}").await;
        assert_eq!((status, begin.elapsed()), (200, READY_DEADLINE));
        assert!(
            reply["Err"].as_str().unwrap().contains("still starting"),
            "{reply}"
        );

        let (networks, _networks) = NetworksTwin::start();
        let (ipam, _ipam) = IpamTwin::start();
        let ready = self::calls(networks, ipam).drivers.borrow().clone();
        let call = ask(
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
    async fn a_domain_that_hangs_is_an_error_that_names_the_call() {
        let (networks, _networks) = NetworksTwin::start();
        let ipam = Ipam::silent();
        let calls = calls(networks, ipam);
        let begin = Instant::now();
        let body = r#"{"PoolID":"weave-local-10.6.0.0/16"}"#;
        let (status, reply) = ask(&calls, "IpamDriver.ReleasePool", body).await;
        assert_eq!((status, begin.elapsed()), (200, CALL_DEADLINE));
        let error = reply["Error"].as_str().unwrap();
        assert_eq!(error, "weave: IpamDriver.ReleasePool: no answer within 10s");
    }

    #[tokio::test]
    async fn a_call_without_its_contents_is_refused() {
        let (networks, _networks) = NetworksTwin::start();
        let (ipam, _ipam) = IpamTwin::start();
        let calls = calls(networks, ipam);
        let have_none = ["Activate", "GetCapabilities", "GetDefaultAddressSpaces"];
        for call in METHODS {
            let (_, reply) = ask(&calls, call, "").await;
            let error = reply.get("Err").or(reply.get("Error"));
            let is_refused = error.is_some_and(|error| error.to_string().contains("restarted"));
            let has_none = have_none.iter().any(|name| call.ends_with(name));
            // They are answered alike, whatever they ask.
            let is_fixed = call.ends_with("GwAllocCheck") || call.contains("Discover");
            assert_eq!(is_refused, !has_none && !is_fixed, "{call}: {reply}");
        }
    }

    #[tokio::test]
    async fn only_methods_that_there_are_not_are_not_found() {
        let (networks, _networks) = NetworksTwin::start();
        let (ipam, _ipam) = IpamTwin::start();
        let calls = calls(networks, ipam);
        for call in [
            "NetworkDriver.ProgramExternalConnectivity",
            "NetworkDriver.RevokeExternalConnectivity",
            "NetworkDriver.Nonsense",
            "IpamDriver.Nonsense",
            "VolumeDriver.Create",
            "",
        ] {
            let (status, reply) = ask(&calls, call, "{}").await;
            assert_eq!(status, 404, "{call}");
            assert!(reply["Err"].is_string());
        }
        for call in METHODS {
            assert_eq!(ask(&calls, call, "").await.0, 200, "{call}");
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
        fn no_body_makes_a_call_panic_and_every_refusal_is_well_formed(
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
                let (networks, _networks) = NetworksTwin::start();
                let (ipam, _ipam) = IpamTwin::start();
                let calls = calls(networks, ipam);
                for call in METHODS {
                    let body = Bytes::from(body.clone());
                    let (status, reply) = calls.answer(&format!("/{call}"), body).await;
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
