//! Identifies the requests to intercept and handles them, querying Docker as needed.

use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::{Request, Response, StatusCode};
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Map, Value};
use tokio::sync::OnceCell;
use tokio::time::timeout;

use super::create::Placement;
use super::links::{Link, without_link};
use super::{ApiError, ProxyStatus, create, inspect, networks, selection, start};
use crate::config::{Paths, Settings};
use crate::dns::Dns;
use crate::docker::engine::{Engine, EngineError, found, parse_version};
use crate::reconcile::default_network;
use crate::resolver::DNS_PORT;

/// First API version in which `start` has no body.
const START_WITHOUT_BODY: (u16, u16) = (1, 24);

/// Timeout for receiving a request body.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for the proxy's own requests to Docker. It is generous because clients set their own
/// timeouts, and a swarm manager without a leader takes 20 s to respond.
const DOCKER_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum size of a request body, in bytes. The Docker CLI sends a few kilobytes.
const MAX_BODY_SIZE: usize = 4 << 20;

/// An API call whose request or response the proxy intercepts.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Call {
    /// Creates a container, with an optional name.
    Create(Option<String>),
    /// Starts the named container through a legacy API that can replace its `HostConfig`.
    Start(String),
    /// Starts or restarts the named container, once its networks exist.
    Resume(String),
    /// Inspects a container.
    Inspect,
    /// Lists containers.
    List,
    /// Removes a link, given by container name and alias.
    Unlink(String, String),
}

impl Call {
    /// Classifies a request. Returns `None` if it passes through unchanged.
    pub(super) fn of(method: &str, target: &str) -> Option<Self> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let segments: Vec<&str> = path.split('/').skip(1).collect();
        let first = segments.split_first();
        let (version, segments) = match first.and_then(|(v, rest)| Some((version_of(v)?, rest))) {
            Some((version, rest)) => (Some(version), rest),
            None => (None, &segments[..]),
        };
        let is_old = version.is_some_and(|version| version < START_WITHOUT_BODY);
        match (method, segments) {
            ("POST", ["containers", "create"]) => Some(Self::Create(name_of(query))),
            ("POST", ["containers", name, "start"]) if is_old => {
                Some(Self::Start((*name).to_owned()))
            }
            ("POST", ["containers", name, "start" | "restart"]) => {
                Some(Self::Resume((*name).to_owned()))
            }
            ("GET", ["containers", _, "json"]) => Some(Self::Inspect),
            ("GET", ["containers", "json"]) => Some(Self::List),
            ("DELETE", ["containers", name, alias]) if is_set(query, "link") => {
                Some(Self::Unlink((*name).to_owned(), (*alias).to_owned()))
            }
            _ => None,
        }
    }
}

/// Rewrites intercepted calls according to the settings.
#[derive(Debug)]
pub(super) struct Rewriter {
    pub(super) settings: Settings,
    pub(super) paths: Paths,
    dns: Option<Dns>,
    engine: Engine,
    /// Whether Docker uses user namespaces. Cached, as it changes only when Docker restarts.
    has_userns: OnceCell<bool>,
    /// The container counters. The other fields are filled in by the listener.
    counts: Mutex<ProxyStatus>,
}

impl Rewriter {
    pub(super) fn new(settings: Settings, paths: Paths, dns: Option<Dns>) -> Self {
        Self {
            engine: Engine::new(paths.docker_socket()).with_timeout(DOCKER_TIMEOUT),
            settings,
            paths,
            dns,
            has_userns: OnceCell::new(),
            counts: Mutex::default(),
        }
    }

    /// Locks and returns the container counters.
    pub(super) fn counts(&self) -> MutexGuard<'_, ProxyStatus> {
        self.counts.lock()
    }

    /// Forwards an intercepted call to Docker, rewriting its request or response.
    pub(super) async fn handle(
        &self,
        call: &Call,
        request: Request<Incoming>,
    ) -> Result<Response<Bytes>, ApiError> {
        let (head, body) = request.into_parts();
        let body = timeout(BODY_TIMEOUT, Limited::new(body, MAX_BODY_SIZE).collect())
            .await
            .map_err(|_| {
                ApiError::new(
                    408,
                    format!("request body timed out after {BODY_TIMEOUT:?}"),
                )
            })?
            .map_err(|error| {
                if error.is::<LengthLimitError>() {
                    ApiError::new(413, format!("request body exceeds {MAX_BODY_SIZE} bytes"))
                } else {
                    ApiError::new(400, error)
                }
            })?
            .to_bytes();
        let pass = async |body| {
            let request = Request::from_parts(head, body);
            Ok::<_, ApiError>(self.engine.pass(request).await?)
        };
        match call {
            Call::Create(name) => {
                let (body, remaining) = self.create(name.as_deref(), body).await?;
                let response = pass(body).await?;
                if response.status() == StatusCode::CREATED && !remaining.is_empty() {
                    self.connect(response.body(), &remaining).await?;
                }
                Ok(response)
            }
            Call::Start(name) => {
                default_network::wait_until_startable(&self.engine, name).await;
                pass(self.start(name, body).await?).await
            }
            Call::Resume(name) => {
                default_network::wait_until_startable(&self.engine, name).await;
                pass(body).await
            }
            Call::Unlink(name, alias) if self.unlink(name, alias).await? => {
                let mut response = Response::default();
                *response.status_mut() = StatusCode::NO_CONTENT;
                Ok(response)
            }
            Call::Unlink(..) => pass(body).await,
            Call::Inspect | Call::List => {
                Ok(pass(body).await?.map(|body| rewrite_response(call, body)))
            }
        }
    }

    /// Returns the rewritten `create` body and the networks to connect afterwards.
    async fn create(
        &self,
        name: Option<&str>,
        payload: Bytes,
    ) -> Result<(Bytes, Vec<Placement>), ApiError> {
        // Forward invalid JSON, so that the client gets Docker's own error.
        let Ok(mut body) = serde_json::from_slice::<Map<String, Value>>(&payload) else {
            return Ok((payload, Vec::new()));
        };
        let result = self.place(name, &mut body).await;
        match &result {
            Ok(Some(_)) => self.counts().attached += 1,
            Ok(None) => self.counts().skipped += 1,
            Err(_) => self.counts().refused += 1,
        }
        Ok(match result? {
            Some(remaining) => (Value::Object(body).to_string().into(), remaining),
            None => (payload, Vec::new()),
        })
    }

    /// Puts a container on its networks. Returns those to connect afterwards, because Docker before
    /// version 25 accepts only one in `create`, or `None` if the container is left unchanged.
    async fn place(
        &self,
        name: Option<&str>,
        body: &mut Map<String, Value>,
    ) -> Result<Option<Vec<Placement>>, ApiError> {
        let settings = &self.settings;
        let wanted = selection::wanted(body, settings.no_default_ipalloc)
            .map_err(|error| ApiError::new(400, format!("WEAVE_CIDR: {error}")))?;
        let Some(specs) = wanted else {
            return Ok(None);
        };
        let mut placements =
            networks::place(&self.engine, settings.default_subnet(), &specs).await?;
        for placement in &mut placements {
            placement.without_multicast = settings.no_multicast_route;
        }
        let mut links = Link::all(body);
        for link in &mut links {
            link.container = found(self.engine.container(&link.target).await)?;
        }
        let remaining = create::place(
            body,
            name,
            placements,
            &links,
            &self.nameservers(),
            settings,
        );
        if self.has_userns().await {
            create::join_hostname(body);
        }
        Ok(Some(remaining))
    }

    /// Returns the address of weaveDNS, if containers can use it.
    fn nameserver(&self) -> Option<IpAddr> {
        let address = self.dns.as_ref()?.listening().ok()?;
        // Docker only queries name servers on port 53.
        (address.port() == DNS_PORT).then_some(address.ip())
    }

    /// The name servers for a new container: weaveDNS followed by its fallbacks.
    fn nameservers(&self) -> Vec<IpAddr> {
        match (self.nameserver(), &self.dns) {
            (Some(weave_dns), Some(dns)) => [vec![weave_dns], dns.fallbacks()].concat(),
            _ => Vec::new(),
        }
    }

    async fn has_userns(&self) -> bool {
        let query = async || {
            let options = self.engine.info().await?.security_options;
            Ok::<_, EngineError>(options.iter().any(|option| option == "name=userns"))
        };
        // Errors are not cached, so the next container retries the query.
        self.has_userns
            .get_or_try_init(query)
            .await
            .is_ok_and(|has| *has)
    }

    /// Removes a link by recreating the endpoint, since Docker cannot modify one. Returns `false`
    /// if the container has no such link on a Weave network.
    async fn unlink(&self, name: &str, alias: &str) -> Result<bool, ApiError> {
        let container = found(self.engine.container_json(name).await)?.unwrap_or_default();
        let endpoints = container["NetworkSettings"]["Networks"].as_object();
        let mut linked = endpoints
            .into_iter()
            .flatten()
            .filter_map(|(network, endpoint)| {
                let left = without_link(endpoint, alias)?;
                Some((network, left))
            });
        let Some((network, endpoint)) = linked.next() else {
            return Ok(false);
        };
        if !networks::is_ours(&self.engine, network).await? {
            return Ok(false);
        }
        let engine = &self.engine;
        engine.disconnect_container(network, name).await?;
        engine.connect_container(network, name, &endpoint).await?;
        Ok(true)
    }

    /// Returns the rewritten body of a legacy `start` request.
    async fn start(&self, name: &str, payload: Bytes) -> Result<Bytes, ApiError> {
        let Ok(mut body) = serde_json::from_slice::<Map<String, Value>>(&payload) else {
            return Ok(payload);
        };
        let container = found(self.engine.container_json(name).await)?.unwrap_or_default();
        let Some(current) = container["HostConfig"].as_object() else {
            return Ok(payload);
        };
        let mode = current.get("NetworkMode").and_then(Value::as_str);
        let Some(host) = start::replacement(&mut body, current) else {
            return Ok(payload);
        };
        if !networks::is_ours(&self.engine, mode.unwrap_or_default()).await? {
            return Ok(payload);
        }
        if !start::preserve_network(host, current, self.nameserver()) {
            let text = "links on a user-defined network must be set when the container is created";
            return Err(ApiError::new(400, text));
        }
        Ok(Value::Object(body).to_string().into())
    }

    /// Connects a newly created container to further networks, and removes it if that fails.
    async fn connect(&self, payload: &[u8], remaining: &[Placement]) -> Result<(), ApiError> {
        let created: Value =
            serde_json::from_slice(payload).map_err(|error| ApiError::new(502, error))?;
        let container = created["Id"].as_str().unwrap_or_default();
        for placement in remaining {
            let endpoint = placement.endpoint();
            let connected = self
                .engine
                .connect_container(&placement.network, container, &endpoint)
                .await;
            if let Err(error) = connected {
                if let Err(error) = self.engine.remove_container(container).await {
                    let text = "failed to remove a container after connecting it failed";
                    tracing::warn!(%error, container, "{text}");
                }
                let mut counts = self.counts();
                counts.attached -= 1;
                counts.refused += 1;
                return Err(error.into());
            }
        }
        Ok(())
    }
}

/// Rewrites an `inspect` or list response. Error responses match nothing and stay unchanged.
fn rewrite_response(call: &Call, response: Bytes) -> Bytes {
    let Ok(text) = str::from_utf8(&response) else {
        return response;
    };
    let rewritten = match inspect::host_address() {
        Some(gateway) => inspect::with_gateway(text, gateway),
        None => text.to_owned(),
    };
    let with_address = match call {
        Call::Inspect => inspect::with_address(&rewritten),
        _ => None,
    };
    with_address.unwrap_or(rewritten).into()
}

/// Returns whether a boolean query parameter is true by Docker's rules.
fn is_set(query: &str, flag: &str) -> bool {
    let mut pairs = query.split('&').filter_map(|pair| pair.split_once('='));
    let value = pairs.find_map(|(name, value)| (name == flag).then(|| value.to_ascii_lowercase()));
    value.is_some_and(|value| !["", "0", "no", "false", "none"].contains(&value.as_str()))
}

/// Parses an API version path segment such as `v1.41`.
fn version_of(text: &str) -> Option<(u16, u16)> {
    parse_version(text.strip_prefix('v')?)
}

/// Returns the container name from the query string of `create`.
fn name_of(query: &str) -> Option<String> {
    let name = query
        .split('&')
        .find_map(|pair| pair.strip_prefix("name="))?;
    // Valid names need no escaping, except for an optional leading slash.
    let name = name
        .strip_prefix("%2F")
        .or(name.strip_prefix("%2f"))
        .unwrap_or(name);
    let name = name.trim_start_matches('/');
    (!name.is_empty()).then(|| name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_found_in_the_query() {
        let name = |target| match Call::of("POST", target) {
            Some(Call::Create(name)) => name,
            other => panic!("{target}: {other:?}"),
        };
        assert_eq!(name("/containers/create"), None);
        assert_eq!(name("/v1.41/containers/create?name="), None);
        let db = Some("db".to_owned());
        assert_eq!(name("/containers/create?platform=&name=db"), db);
        assert_eq!(name("/containers/create?name=%2Fdb&x=1"), db);
    }

    #[test]
    fn flags_follow_dockers_rules() {
        assert!(is_set("v=0&link=True", "link") && is_set("link=1", "link"));
        for query in ["", "link", "link=0", "link=False", "v=1"] {
            assert!(!is_set(query, "link"), "{query}");
        }
    }

    #[test]
    fn only_version_segments_parse_as_versions() {
        assert_eq!(version_of("v1.41"), Some((1, 41)));
        assert_eq!(version_of("v1.5.1"), Some((1, 5)));
        for other in ["containers", "v.1", "1.41", "v1.x", "v", ""] {
            assert_eq!(version_of(other), None, "{other}");
        }
    }
}
