//! Identifies the requests to intercept and handles them, querying Docker as needed.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::{Request, Response, StatusCode};
use parking_lot::Mutex;
use serde_json::{Map, Value};
use tokio::sync::OnceCell;
use tokio::time::timeout;
use tracing::{debug, warn};
use weave_common::paths::Paths;
use weave_common::task::blocking;
use weave_config::Settings;
use weave_docker::engine::{Engine, EngineError, dockerd, found, parse_version};
use weave_plugin::default_network;

use super::create::Placement;
use super::fields::object_mut;
use super::links::{Link, without_link};
use super::{ApiError, create, inspect, networks, ports, selection};

/// First API version in which Docker itself refuses settings in the body of `start`.
const START_WITHOUT_SETTINGS: (u16, u16) = (1, 24);

/// The size in bytes beyond which Docker takes that body for settings (moby, `postContainersStart`).
const MAX_EMPTY_BODY_SIZE: usize = 7;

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
        let mut components: Vec<&str> = path.split('/').skip(1).collect();

        // The version prefix is optional. Without it, Docker assumes its newest version.
        if components.first().copied().and_then(version_of).is_some() {
            components.remove(0);
        }

        match (method, components.as_slice()) {
            ("POST", ["containers", "create"]) => Some(Self::Create(name_of(query))),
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

/// The number of containers created through the proxy, by outcome.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Counts {
    pub(super) attached: u64,
    pub(super) skipped: u64,
    pub(super) refused: u64,
}

/// Rewrites intercepted calls according to the settings.
#[derive(Debug)]
pub(super) struct Rewriter {
    pub(super) settings: Settings,
    pub(super) paths: Paths,
    engine: Engine,
    /// Whether Docker uses user namespaces. Cached, as it changes only when Docker restarts.
    has_userns: OnceCell<bool>,
    counts: Mutex<Counts>,
}

impl Rewriter {
    pub(super) fn new(settings: Settings, paths: Paths) -> Self {
        Self {
            engine: Engine::new(paths.docker_socket()).with_timeout(DOCKER_TIMEOUT),
            settings,
            paths,
            has_userns: OnceCell::new(),
            counts: Mutex::default(),
        }
    }

    /// Returns a snapshot of the container counters.
    pub(super) fn counts(&self) -> Counts {
        *self.counts.lock()
    }

    /// Forwards an intercepted call to Docker, rewriting its request or response.
    pub(super) async fn handle(
        &self,
        call: &Call,
        request: Request<Incoming>,
    ) -> Result<Response<Bytes>, ApiError> {
        let (head, body) = request.into_parts();
        let body = read_body(body).await?;

        match call {
            Call::Create(name) => {
                let (body, remaining) = self.rewrite_create(name.as_deref(), body).await?;
                let response = self.send(head, body).await?;
                if response.status() == StatusCode::CREATED && !remaining.is_empty() {
                    self.connect(response.body(), &remaining).await?;
                }
                Ok(response)
            }
            // Docker would take the container off its networks.
            Call::Resume(_) if replaces_settings(&head, &body) => Err(ApiError::new(
                400,
                "cannot start a container with settings in the request; pass them to `create`",
            )),
            Call::Resume(name) => {
                default_network::wait_until_startable(&self.engine, name).await;
                self.send(head, body).await
            }
            Call::Unlink(name, alias) => {
                // Docker removes links on the default bridge itself.
                if !self.unlink(name, alias).await? {
                    return self.send(head, body).await;
                }

                let mut response = Response::default();
                *response.status_mut() = StatusCode::NO_CONTENT;
                Ok(response)
            }
            Call::Inspect | Call::List => {
                let response = self.send(head, body).await?;
                Ok(response.map(|body| rewrite_response(call, body)))
            }
        }
    }

    /// Sends a client's request to Docker.
    async fn send(&self, head: Parts, body: Bytes) -> Result<Response<Bytes>, ApiError> {
        Ok(self.engine.pass(Request::from_parts(head, body)).await?)
    }

    /// Returns the rewritten `create` body and the networks to connect afterwards.
    async fn rewrite_create(
        &self,
        name: Option<&str>,
        payload: Bytes,
    ) -> Result<(Bytes, Vec<Placement>), ApiError> {
        // Forward invalid JSON, so that the client gets Docker's own error.
        let Ok(mut body) = serde_json::from_slice::<Map<String, Value>>(&payload) else {
            return Ok((payload, Vec::new()));
        };

        match self.place(name, &mut body).await {
            Ok(Some(remaining)) => {
                self.counts.lock().attached += 1;
                Ok((Value::Object(body).to_string().into(), remaining))
            }
            Ok(None) => {
                debug!(container = name, "leaving a new container unchanged");
                self.counts.lock().skipped += 1;
                Ok((payload, Vec::new()))
            }
            Err(error) => {
                debug!(container = name, %error, "refusing to create a container");
                self.counts.lock().refused += 1;
                Err(error)
            }
        }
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

        self.bind_ports(object_mut(body, "HostConfig")).await?;

        let mut placements =
            networks::place(&self.engine, settings.default_subnet(), &specs).await?;
        for placement in &mut placements {
            placement.without_multicast = settings.no_multicast_route;
        }
        debug!(container = name, ?placements, "attaching a new container");

        // Where a link goes depends on the networks of its target.
        let mut links = Link::all(body);
        for link in &mut links {
            link.container = found(self.engine.container(&link.target).await)?;
        }

        let remaining = create::place(body, name, placements, &links, settings);
        if self.has_userns().await {
            create::join_hostname(body);
        }
        Ok(Some(remaining))
    }

    /// Gives a container's ports the address that they would have on the default bridge.
    async fn bind_ports(&self, host_config: &mut Map<String, Value>) -> Result<(), ApiError> {
        if !ports::needs_address(host_config) {
            return Ok(());
        }

        let paths = self.paths.clone();
        match blocking(move || dockerd::default_bind_address(&paths)).await {
            Ok(None) => Ok(()),
            Ok(Some(address)) => {
                ports::bind(host_config, address).map_err(|error| ApiError::new(400, error))
            }
            Err(error) => {
                let text = format!(
                    "cannot tell at which address Docker publishes the container's ports by \
                     default: {error}; correct that, or put an address in front of each port"
                );
                Err(ApiError::new(500, text))
            }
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
            .is_ok_and(|has_userns| *has_userns)
    }

    /// Removes a link by recreating the endpoint, since Docker cannot modify one. Returns `false`
    /// if the container has no such link on a Weave network.
    async fn unlink(&self, name: &str, alias: &str) -> Result<bool, ApiError> {
        let container = found(self.engine.container_json(name).await)?.unwrap_or_default();
        let Some(endpoints) = container["NetworkSettings"]["Networks"].as_object() else {
            return Ok(false);
        };

        for (network, endpoint) in endpoints {
            let Some(settings) = without_link(endpoint, alias) else {
                continue;
            };
            if !networks::is_ours(&self.engine, network).await? {
                return Ok(false);
            }

            debug!(
                container = name,
                network, alias, "reconnecting to remove a link"
            );
            self.engine.disconnect_container(network, name).await?;
            self.engine
                .connect_container(network, name, &settings)
                .await?;
            return Ok(true);
        }
        Ok(false)
    }

    /// Connects a newly created container to further networks, and removes it if that fails.
    async fn connect(&self, response: &[u8], remaining: &[Placement]) -> Result<(), ApiError> {
        let created: Value =
            serde_json::from_slice(response).map_err(|error| ApiError::new(502, error))?;
        let container = created["Id"].as_str().unwrap_or_default();

        for placement in remaining {
            let endpoint = placement.endpoint();
            let connected = self
                .engine
                .connect_container(&placement.network, container, &endpoint)
                .await;
            if let Err(error) = connected {
                self.undo_create(container).await;
                return Err(error.into());
            }
        }
        Ok(())
    }

    /// Removes a container whose client is about to be told that creating it failed.
    async fn undo_create(&self, container: &str) {
        if let Err(error) = self.engine.remove_container(container).await {
            warn!(%error, container, "failed to remove a container after connecting it failed");
        }

        let mut counts = self.counts.lock();
        counts.attached -= 1;
        counts.refused += 1;
    }
}

/// Receives a request body, subject to the limits on its size and duration.
async fn read_body(body: Incoming) -> Result<Bytes, ApiError> {
    match timeout(BODY_TIMEOUT, Limited::new(body, MAX_BODY_SIZE).collect()).await {
        Ok(Ok(collected)) => Ok(collected.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            let text = format!("request body exceeds {MAX_BODY_SIZE} bytes");
            Err(ApiError::new(413, text))
        }
        Ok(Err(error)) => Err(ApiError::new(400, error)),
        Err(_) => {
            let text = format!("request body timed out after {BODY_TIMEOUT:?}");
            Err(ApiError::new(408, text))
        }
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
    if *call == Call::Inspect
        && let Some(with_address) = inspect::with_address(&rewritten)
    {
        return with_address.into();
    }
    rewritten.into()
}

/// Returns whether a boolean query parameter is true by Docker's rules.
fn is_set(query: &str, flag: &str) -> bool {
    let value = parameter(query, flag)
        .unwrap_or_default()
        .to_ascii_lowercase();
    !["", "0", "no", "false", "none"].contains(&value.as_str())
}

/// Returns the first value of a query parameter, without decoding it.
fn parameter<'a>(query: &'a str, name: &str) -> Option<&'a str> {
    query
        .split('&')
        .find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
}

/// Parses the API version in a path, such as `v1.41`.
fn version_of(text: &str) -> Option<(u16, u16)> {
    parse_version(text.strip_prefix('v')?)
}

/// Returns whether a `start` request would replace the container's settings.
fn replaces_settings(head: &Parts, body: &[u8]) -> bool {
    let version = head.uri.path().split('/').nth(1).and_then(version_of);
    version.is_some_and(|version| version < START_WITHOUT_SETTINGS)
        && body.len() > MAX_EMPTY_BODY_SIZE
}

/// Returns the container name from the query string of `create`.
fn name_of(query: &str) -> Option<String> {
    let encoded = parameter(query, "name")?;

    // Valid names need no escaping, except for an optional leading slash.
    let name = encoded
        .strip_prefix("%2F")
        .or(encoded.strip_prefix("%2f"))
        .unwrap_or(encoded)
        .trim_start_matches('/');
    if name.is_empty() {
        return None;
    }
    Some(name.to_owned())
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
    fn only_version_prefixes_parse_as_versions() {
        assert_eq!(version_of("v1.41"), Some((1, 41)));
        assert_eq!(version_of("v1.5.1"), Some((1, 5)));
        for other in ["containers", "v.1", "1.41", "v1.x", "v", ""] {
            assert_eq!(version_of(other), None, "{other}");
        }
    }
}
