//! A client for the Docker Engine API.
//!
//! Driver calls should not depend on this client, because the API is not yet available while the
//! Engine starts its plugins. Every request opens a new connection, because the socket is replaced
//! when the Engine restarts.

mod commands;
pub mod daemon_tls;
pub mod dockerd;
mod events;
mod failures;
mod model;
mod timestamp;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::header::{
    CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, EXPECT, HeaderMap, SERVER, TRAILER, TRANSFER_ENCODING,
};
use hyper::{Method, Request, Response};
pub use model::*;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use thiserror::Error;
pub use timestamp::Timestamp;
use tokio::net::UnixStream;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};
use weave_common::task::blocking;
use weave_common::{http_client, lookup, tick};
use weave_linux::dockerd_process;
use zeroize::Zeroizing;

use self::failures::Failures;
use crate::abridge::Abridger;

/// The newest API version that this client has been tested with (Engine 28.5).
pub const MAX_API_VERSION: (u16, u16) = (1, 51);
/// Default timeout for a request.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the requests of background tasks. It outlasts the Engine's own limit of 20 s on a
/// request to the swarm (moby, `daemon/cluster/cluster.go`, `swarmRequestTimeout`).
const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay between attempts to reconnect to the Engine.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Time within which an Engine that is being restarted normally listens again.
const RESTART_TIME: Duration = Duration::from_secs(3);
/// Delay between attempts after that, since the Engine may stay stopped indefinitely.
const IDLE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum duration of an Engine shutdown. systemd kills the Engine after 90 s.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for listing containers or tasks. Listing 50,000 containers takes several seconds.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a response body in bytes. Fits a list of 50,000 containers of 1 to 2 kB each.
const MAX_RESPONSE_BYTES: usize = 128 << 20;
/// The content type of most request bodies.
const JSON: &str = "application/json";

/// An error from an Engine API request. `call` is the path of the request.
#[derive(Debug, Error)]
pub enum EngineError {
    /// The connection to Docker's socket failed.
    #[error("cannot connect to Docker at {path}: {reason}", path = path.display())]
    Unreachable {
        /// The Engine's socket.
        path: PathBuf,
        /// The underlying error.
        reason: String,
    },
    /// The request timed out.
    #[error("Docker API request {call} timed out after {timeout:?}")]
    Timeout {
        /// The request that failed.
        call: String,
        /// How long the request waited.
        timeout: Duration,
    },
    /// Docker responded with an error status.
    #[error("Docker API request {call} failed with status {status}: {message}")]
    Refused {
        /// The request that failed.
        call: String,
        /// The HTTP status code.
        status: u16,
        /// The Engine's error message.
        message: String,
    },
    /// The response could not be read or parsed.
    #[error("invalid response to Docker API request {call}: {reason}")]
    Malformed {
        /// The request that failed.
        call: String,
        /// The underlying error.
        reason: String,
    },
}

impl EngineError {
    /// Returns whether the Engine responded with 404 Not Found.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Refused { status: 404, .. })
    }

    /// Returns whether the Engine responded with 409 Conflict.
    pub fn is_conflict(&self) -> bool {
        matches!(self, Self::Refused { status: 409, .. })
    }

    /// Returns whether the Engine rejected the API version of the request as too old (moby,
    /// `api/server/middleware/version.go`).
    fn is_too_old(&self) -> bool {
        matches!(self, Self::Refused { status: 400, message, .. } if message.contains("is too old"))
    }
}

/// Converts a 404 Not Found error into `Ok(None)`.
pub fn found<T>(response: Result<T, EngineError>) -> Result<Option<T>, EngineError> {
    match response {
        Err(error) if error.is_not_found() => Ok(None),
        response => response.map(Some),
    }
}

/// A cloneable client for the Engine API.
#[derive(Debug, Clone)]
pub struct Engine {
    socket: Arc<Path>,
    timeout: Duration,
    /// The timeout of [`container`](Self::container), which waits for the container's lock.
    inspection_timeout: Duration,
    shutdown: ShutdownState,
    failures: Arc<parking_lot::Mutex<Failures>>,
}

/// The start time of an Engine that is shutting down, and the time at which the shutdown began.
///
/// `None` while the Engine is running, or if it has no PID file to distinguish it from its
/// successor.
type ShutdownState = Arc<Mutex<Option<(SystemTime, Instant)>>>;

impl Engine {
    /// Creates a client for the given socket, which does not have to exist yet.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self {
            socket: socket.into().into(),
            timeout: DEFAULT_TIMEOUT,
            inspection_timeout: DEFAULT_TIMEOUT,
            shutdown: Arc::default(),
            failures: Arc::default(),
        }
    }

    /// Waits for a short delay, and then until the Engine accepts connections. Call this before
    /// retrying a request that failed to connect.
    pub(crate) async fn wait_until_reachable(&self) {
        sleep(RETRY_DELAY).await;

        let since = Instant::now();
        while self.is_stopped().await || UnixStream::connect(&self.socket).await.is_err() {
            if since.elapsed() < RESTART_TIME {
                sleep(RETRY_DELAY).await;
            } else {
                tick::sleep(IDLE_RETRY_DELAY).await;
                self.look_for_successor().await;
            }
        }
    }

    /// Ends a shutdown if a new Engine is listening, which may have another PID file.
    async fn look_for_successor(&self) {
        // Without a PID file, the previous Engine has closed its socket.
        if self.started().is_some() || !self.is_stopped().await {
            return;
        }

        let socket = Arc::clone(&self.socket);
        if blocking(move || dockerd_process::listening_at(&socket))
            .await
            .is_some()
        {
            *self.shutdown.lock().await = None;
        }
    }

    /// Returns the Engine's start time, taken from the PID file next to its socket.
    ///
    /// Returns `None` if the Engine has stopped, or is configured to write its PID file elsewhere.
    pub fn started(&self) -> Option<SystemTime> {
        std::fs::metadata(self.socket.with_extension("pid"))
            .and_then(|file| file.modified())
            .ok()
    }

    /// Returns whether the Engine is stopping, or has stopped and not been restarted.
    ///
    /// The client must not connect in that state: with systemd socket activation, a connection
    /// would start the Engine again.
    pub async fn is_stopped(&self) -> bool {
        let shutdown = self.shutdown.lock().await;
        let Some((started, stopping_since)) = *shutdown else {
            return false;
        };
        let Some(current) = self.started() else {
            return true;
        };

        // An Engine that was killed leaves its PID file behind, hence the timeout.
        current == started && stopping_since.elapsed() < SHUTDOWN_TIMEOUT
    }

    /// Returns this client with a different request timeout.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self.inspection_timeout = timeout;
        self
    }

    /// Returns a client for a task that retries until it succeeds, and that nobody waits for.
    ///
    /// The Engine keeps working on a request that has been abandoned. With a short timeout, the
    /// retries would pile up in a slow Engine, and none of them would get its response. The
    /// inspection of a container keeps its timeout, because a locked container costs the Engine
    /// little, and must not hold up the others.
    #[must_use]
    pub fn for_background(&self) -> Self {
        Self {
            timeout: self.timeout.max(BACKGROUND_TIMEOUT),
            ..self.clone()
        }
    }

    /// Returns system information, including the Engine's swarm state.
    pub async fn info(&self) -> Result<Info, EngineError> {
        let info: Info = self.get("/info").await?;
        if info.swarm.is_member() == Some(false) {
            // An Engine that begins to shut down during the request reports that it is not in a
            // swarm. It accepts no further requests, so a ping detects this case.
            // See `tests/findings/stopping_engine_has_no_swarm.sh`.
            self.run_with_timeout("/_ping", self.ping()).await?;
        }
        Ok(info)
    }

    /// Returns the error of a query that keeps failing, in this client or a clone of it.
    pub fn lasting_failure(&self) -> Option<String> {
        self.failures.lock().lasting(Instant::now().into_std())
    }

    /// Returns whether the Engine accepts a ping, but does not respond in time.
    pub async fn hangs(&self) -> bool {
        let result = self.run_with_timeout("/_ping", self.ping()).await;
        matches!(result, Err(EngineError::Timeout { .. }))
    }

    /// Returns the versions of the Engine and its components. The Engine executes each component to
    /// obtain its version.
    pub async fn version(&self) -> Result<Version, EngineError> {
        self.get("/version").await
    }

    /// Returns the Engine's version, such as `28.5.2`. Unlike [`version`](Self::version), this stays
    /// quick on a busy host, unless a proxy has removed the header `Server`.
    pub async fn release(&self) -> Result<String, EngineError> {
        let ping = self.request(Method::GET, "/_ping", JSON, Bytes::new());
        let ping = self.run_with_timeout("/_ping", ping).await?;

        // The value is `Docker/28.5.2 (linux)` (moby, `daemon/server/middleware/version.go`).
        let server = ping.headers().get(SERVER).and_then(|h| h.to_str().ok());
        match server.and_then(|text| text.strip_prefix("Docker/")?.split(' ').next()) {
            Some(version) => Ok(version.to_owned()),
            None => Ok(self.version().await?.version),
        }
    }

    /// Returns the swarm's unlock key. Fails unless the Engine is an unlocked manager.
    pub async fn unlock_key(&self) -> Result<Zeroizing<String>, EngineError> {
        let response: UnlockKey = self.get("/swarm/unlockkey").await?;
        Ok(Zeroizing::new(response.unlock_key))
    }

    /// Lists the swarm's nodes. Fails unless the Engine is a manager.
    pub async fn nodes(&self) -> Result<Vec<Node>, EngineError> {
        self.get("/nodes").await
    }

    /// Lists the swarm's services. Fails unless the Engine is a manager.
    pub async fn services(&self) -> Result<Vec<Service>, EngineError> {
        self.get("/services?status=true").await
    }

    /// Lists the current and former tasks of the service with this ID. Fails unless the Engine is a
    /// manager with a quorum.
    pub async fn service_tasks(&self, id: &str) -> Result<Vec<Task>, EngineError> {
        let filter = filters("service", &[id]);
        self.get(&format!("/tasks?filters={filter}")).await
    }

    /// Lists the swarm's tasks. Fails unless the Engine is a manager with a quorum.
    pub async fn tasks(&self) -> Result<Vec<Task>, EngineError> {
        // By default the Engine omits the tasks that stand for standalone containers on attachable
        // networks (moby, `daemon/cluster/tasks.go`).
        // See `tests/findings/task_list_omits_attached_containers.sh`.
        let filter = filters("runtime", &["", "container", "attachment", "plugin"]);
        let engine = self.clone().with_timeout(LIST_TIMEOUT);
        engine.get(&format!("/tasks?filters={filter}")).await
    }

    /// Lists the networks that use `driver`.
    pub async fn networks(&self, driver: &str) -> Result<Vec<Network>, EngineError> {
        let filter = filters("driver", &[driver]);
        self.get(&format!("/networks?filters={filter}")).await
    }

    /// Inspects a network by name, ID or ID prefix.
    pub async fn network(&self, name: &str) -> Result<Network, EngineError> {
        self.get(&format!("/networks/{}", escape(name))).await
    }

    /// Lists all networks.
    pub async fn all_networks(&self) -> Result<Vec<Network>, EngineError> {
        self.get("/networks").await
    }

    /// Lists the installed managed plugins.
    pub async fn plugins(&self) -> Result<Vec<Plugin>, EngineError> {
        self.get("/plugins").await
    }

    /// Lists the running containers with their endpoints.
    pub async fn containers(&self) -> Result<Vec<Container>, EngineError> {
        let engine = self.clone().with_timeout(LIST_TIMEOUT);
        engine.get_abridged("/containers/json").await
    }

    /// Lists the containers in any state.
    pub async fn all_containers(&self) -> Result<Vec<Container>, EngineError> {
        let engine = self.clone().with_timeout(LIST_TIMEOUT);
        engine.get_abridged("/containers/json?all=true").await
    }

    /// Lists the containers that are not running, including those that wait for a restart.
    pub async fn stopped_containers(&self) -> Result<Vec<Container>, EngineError> {
        let filter = filters("status", &["created", "restarting", "exited"]);
        let path = format!("/containers/json?all=true&filters={filter}");
        let engine = self.clone().with_timeout(LIST_TIMEOUT);
        engine.get_abridged(&path).await
    }

    /// Lists the containers in any state that match a filter, such as `label` or `name`. This reads
    /// a snapshot, so it does not wait for containers that are starting.
    pub async fn find_containers(
        &self,
        filter: &str,
        value: &str,
    ) -> Result<Vec<Container>, EngineError> {
        let filter = filters(filter, &[value]);
        self.get_abridged(&format!("/containers/json?all=true&filters={filter}"))
            .await
    }

    /// Inspects an image by ID, or its manifest for `platform`. Engines before 28.1 ignore that.
    pub async fn image(&self, id: &str, platform: Option<&Value>) -> Result<Image, EngineError> {
        let mut path = format!("/images/{}/json", escape(id));
        if let Some(platform) = platform {
            path += &format!("?platform={}", escape(&platform.to_string()));
        }
        self.get_abridged(&path).await
    }

    /// Inspects a container by name or ID.
    pub async fn container(&self, name: &str) -> Result<ContainerDetail, EngineError> {
        let path = format!("/containers/{}/json", escape(name));
        let engine = self.clone().with_timeout(self.inspection_timeout);
        engine.get_abridged(&path).await
    }

    /// Returns whether the Engine states that a container does not exist. A request that fails for
    /// any other reason proves nothing.
    pub async fn confirms_container_removed(&self, id: &str) -> bool {
        let inspected = self.container(id).await;
        inspected.is_err_and(|error| error.is_not_found())
    }

    /// Inspects the container that a user refers to, or returns `None` if there is none.
    ///
    /// Docker accepts an ID prefix of any length, so its choice is checked against our rules.
    pub async fn resolve_container(
        &self,
        reference: &str,
    ) -> Result<Option<ContainerDetail>, EngineError> {
        let reference = reference.trim_start_matches('/');
        let Some(container) = found(self.container(reference).await)? else {
            return Ok(None);
        };

        let name = container.name.trim_start_matches('/');
        if lookup::compare(reference, &container.id, name).is_none() {
            return Ok(None);
        }
        Ok(Some(container))
    }

    /// Inspects a container and returns the raw JSON. `name` must already be percent-encoded.
    pub async fn container_json(&self, name: &str) -> Result<Value, EngineError> {
        self.get(&format!("/containers/{name}/json")).await
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, EngineError> {
        let body = self.call(Method::GET, path, JSON, Bytes::new()).await;
        self.parse(path, body)
    }

    /// Like [`get`](Self::get), for a response whose size the author of an image can choose.
    async fn get_abridged<T: DeserializeOwned>(&self, path: &str) -> Result<T, EngineError> {
        let request = async {
            let response = self.open(Method::GET, path, JSON, Bytes::new()).await?;
            read_abridged(path, response.into_body()).await
        };
        self.parse(path, self.run_with_timeout(path, request).await)
    }

    /// Parses the response to a query, and records its outcome.
    fn parse<T: DeserializeOwned>(
        &self,
        path: &str,
        body: Result<impl AsRef<[u8]>, EngineError>,
    ) -> Result<T, EngineError> {
        let result = body.and_then(|body| {
            serde_json::from_slice(body.as_ref()).map_err(|error| malformed(path, error))
        });
        let now = Instant::now().into_std();
        self.failures
            .lock()
            .record(path, result.as_ref().err(), now);
        result
    }

    /// Sends a request and returns the complete response body.
    async fn call(
        &self,
        method: Method,
        path: &str,
        content_type: &'static str,
        body: Bytes,
    ) -> Result<Bytes, EngineError> {
        self.run_with_timeout(path, async {
            let response = self.open(method, path, content_type, body).await?;
            read(path, response.into_body()).await
        })
        .await
    }

    async fn run_with_timeout<T>(
        &self,
        call: &str,
        future: impl Future<Output = Result<T, EngineError>>,
    ) -> Result<T, EngineError> {
        match tokio::time::timeout(self.timeout, future).await {
            Ok(result) => result,
            Err(_) => Err(EngineError::Timeout {
                call: call.to_owned(),
                timeout: self.timeout,
            }),
        }
    }

    /// Sends a request using the newest API version that both sides support.
    ///
    /// The version is negotiated for every request, because the Engine may have been upgraded in
    /// the meantime. If the Engine rejects it as too old, the request is retried with the Engine's
    /// own version.
    async fn open(
        &self,
        method: Method,
        path: &str,
        content_type: &'static str,
        body: Bytes,
    ) -> Result<Response<Incoming>, EngineError> {
        let engine_version = self.ping().await?;
        let mut version = engine_version.map(|engine_version| engine_version.min(MAX_API_VERSION));

        loop {
            let versioned = match version {
                Some((major, minor)) => format!("/v{major}.{minor}{path}"),
                None => path.to_owned(),
            };
            let response = self
                .request(method.clone(), &versioned, content_type, body.clone())
                .await?;
            if response.status().is_success() {
                return Ok(response);
            }

            let error = error_from_response(path, response).await;
            if version == engine_version || !error.is_too_old() {
                return Err(error);
            }
            tracing::debug!(
                ?engine_version,
                "Docker rejects our API version; using its own"
            );
            version = engine_version;
        }
    }

    /// Pings the Engine and returns its newest API version. Very old Engines do not report one.
    async fn ping(&self) -> Result<Option<(u16, u16)>, EngineError> {
        let ping = self
            .request(Method::GET, "/_ping", JSON, Bytes::new())
            .await?;
        let version = ping.headers().get("api-version");
        Ok(version.and_then(|header| parse_version(header.to_str().ok()?)))
    }

    async fn request(
        &self,
        method: Method,
        path: &str,
        content_type: &'static str,
        body: Bytes,
    ) -> Result<Response<Incoming>, EngineError> {
        let mut request = Request::builder().method(method).uri(path);
        if !body.is_empty() {
            request = request.header(CONTENT_TYPE, content_type);
        }
        let request = request.body(body).map_err(|error| malformed(path, error))?;
        self.send(request).await
    }

    /// Forwards a proxy client's request and returns the response, regardless of its status.
    pub async fn pass(&self, mut request: Request<Bytes>) -> Result<Response<Bytes>, EngineError> {
        let call = request.uri().path().to_owned();
        remove_connection_headers(request.headers_mut());
        let (mut head, body) = self.send(request).await?.into_parts();
        remove_connection_headers(&mut head.headers);
        Ok(Response::from_parts(head, read(&call, body).await?))
    }

    async fn send(&self, request: Request<Bytes>) -> Result<Response<Incoming>, EngineError> {
        let unreachable = |reason| EngineError::Unreachable {
            path: self.socket.to_path_buf(),
            reason,
        };
        if self.is_stopped().await {
            return Err(unreachable("the Engine was stopped".to_owned()));
        }

        let response = http_client::request(&self.socket, request).await;
        response.map_err(|error| unreachable(root_cause(&error)))
    }
}

/// Removes the headers that describe the connection or the framing of the body.
fn remove_connection_headers(headers: &mut HeaderMap) {
    for name in [
        CONNECTION,
        CONTENT_LENGTH,
        EXPECT,
        TRAILER,
        TRANSFER_ENCODING,
    ] {
        headers.remove(name);
    }
}

/// Converts a response with an error status into an [`EngineError`].
async fn error_from_response(call: &str, response: Response<Incoming>) -> EngineError {
    let status = response.status().as_u16();
    let body = read(call, response.into_body()).await.unwrap_or_default();

    // Most errors are JSON objects, but some are plain text.
    let json = serde_json::from_slice::<Value>(&body).unwrap_or_default();
    let message = match json.get("message").and_then(Value::as_str) {
        Some(message) => message.to_owned(),
        None => String::from_utf8_lossy(&body).trim().to_owned(),
    };

    EngineError::Refused {
        call: call.to_owned(),
        status,
        message,
    }
}

async fn read(call: &str, body: Incoming) -> Result<Bytes, EngineError> {
    let collected = Limited::new(body, MAX_RESPONSE_BYTES)
        .collect()
        .await
        .map_err(|error| malformed(call, error))?;
    Ok(collected.to_bytes())
}

async fn read_abridged(call: &str, mut body: Incoming) -> Result<Vec<u8>, EngineError> {
    let mut abridger = Abridger::default();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| malformed(call, error))?;
        abridger.push(&frame.into_data().unwrap_or_default());
        if abridger.len() > MAX_RESPONSE_BYTES {
            let reason = format!("it exceeds {} MiB", MAX_RESPONSE_BYTES >> 20);
            return Err(malformed(call, reason));
        }
    }
    Ok(abridger.finish())
}

fn malformed(call: &str, reason: impl ToString) -> EngineError {
    EngineError::Malformed {
        call: call.to_owned(),
        reason: reason.to_string(),
    }
}

/// Parses the major and minor version: `(1, 41)` from `1.41`, `(28, 5)` from `28.5.2+dfsg1`.
pub fn parse_version(version: &str) -> Option<(u16, u16)> {
    let mut parts = version
        .trim()
        .split(|c: char| !c.is_ascii_digit())
        .map(|number| number.parse().ok());
    Some((parts.next()??, parts.next()??))
}

/// Returns the innermost cause of an error, because the HTTP client's own messages are generic.
fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

/// Encodes the `filters` query parameter: a percent-encoded JSON object of lists.
fn filters(name: &str, values: &[&str]) -> String {
    escape(&json!({ name: values }).to_string())
}

/// Percent-encodes all but the unreserved characters (RFC 3986, section 2.3).
fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            escaped.push(char::from(byte));
        } else {
            escaped.push_str(&format!("%{byte:02X}"));
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::testing::FakeEngine;

    #[tokio::test]
    async fn negotiates_the_lower_api_version() {
        let old = FakeEngine::start(Some("1.41"), [("/info", r#"{"Name":"host1"}"#)]);
        assert_eq!(old.engine().info().await.unwrap().name, "host1");
        assert_eq!(old.requests(), ["/_ping", "/v1.41/info"]);

        let newer = FakeEngine::start(Some("1.99"), [("/v1.51/info", "{}")]);
        newer.engine().info().await.unwrap();
        assert_eq!(newer.requests(), ["/_ping", "/v1.51/info"]);
    }

    #[tokio::test]
    async fn falls_back_to_the_engine_version_if_ours_is_too_old() {
        let too_old = r#"{"message":"client version 1.51 is too old. Minimum supported API version is 1.53,
            please upgrade your client to a newer version"}"#;
        let too_old = too_old.replace('\n', "");
        let responses = [
            ("400 /v1.51/info", too_old.as_str()),
            ("/info", r#"{"Name":"host1"}"#),
        ];
        let newer = FakeEngine::start(Some("1.55"), responses);
        assert_eq!(newer.engine().info().await.unwrap().name, "host1");
        assert_eq!(newer.requests(), ["/_ping", "/v1.51/info", "/v1.55/info"]);
    }

    #[tokio::test]
    async fn omits_the_version_if_the_engine_reports_none() {
        let fake = FakeEngine::start(None, [("/info", "{}")]);
        fake.engine().info().await.unwrap();
        assert_eq!(fake.requests(), ["/_ping", "/info"]);
    }

    #[tokio::test]
    async fn not_found_is_distinguished_from_other_errors() {
        let fake = FakeEngine::start(Some("1.41"), [("/nodes", "[{]")]);
        let error = fake.engine().network("n1").await.unwrap_err();
        assert!(error.is_not_found(), "{error}");
        assert!(
            error.to_string().contains("no /v1.41/networks/n1"),
            "{error}"
        );
        let error = fake.engine().nodes().await.unwrap_err();
        assert!(matches!(error, EngineError::Malformed { .. }), "{error}");
        let error = Engine::new("/nonexistent/docker.sock")
            .info()
            .await
            .unwrap_err();
        assert!(error.to_string().contains("No such file"), "{error}");
    }

    #[tokio::test]
    async fn request_to_an_unresponsive_engine_times_out() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("d.sock");
        let _listener = tokio::net::UnixListener::bind(&path).unwrap();
        let engine = Engine::new(path).with_timeout(Duration::from_millis(20));
        let error = engine.info().await.unwrap_err();
        assert!(matches!(error, EngineError::Timeout { .. }), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn background_tasks_wait_longer_except_for_a_container() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("d.sock");
        let _listener = tokio::net::UnixListener::bind(&path).unwrap();
        let engine = Engine::new(path).for_background();
        let waited = |error| match error {
            EngineError::Timeout { timeout, .. } => timeout,
            error => panic!("{error}"),
        };

        let listing = engine.all_networks().await.unwrap_err();
        assert_eq!(waited(listing), BACKGROUND_TIMEOUT);
        let inspection = engine.container("locked").await.unwrap_err();
        assert_eq!(waited(inspection), DEFAULT_TIMEOUT);
    }

    #[test]
    fn filters_are_escaped() {
        assert_eq!(
            filters("driver", &["x/y:latest"]),
            "%7B%22driver%22%3A%5B%22x%2Fy%3Alatest%22%5D%7D"
        );
    }

    #[tokio::test]
    async fn shutdown_is_not_mistaken_for_leaving_the_swarm() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("d.sock");
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        let engine = Engine::new(&socket);
        let requests = tokio::spawn(async move { engine.info().await });
        let inactive = r#"{"Swarm":{"LocalNodeState":"inactive"}}"#;
        for body in ["OK", inactive] {
            let (mut stream, _) = listener.accept().await.unwrap();
            let _ = stream.read(&mut [0; 4096]).await.unwrap();
            if body == inactive {
                std::fs::remove_file(&socket).unwrap();
            }
            let response = format!("HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n{body}");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
        assert!(requests.await.unwrap().is_err());
    }

    #[tokio::test]
    async fn parses_the_responses_of_a_real_engine() {
        let path = "/var/run/docker.sock";
        if std::os::unix::net::UnixStream::connect(path).is_err() {
            return;
        }
        let engine = Engine::new(path).with_timeout(Duration::from_secs(60));
        let info = engine.info().await.unwrap();
        assert!(!info.name.is_empty());
        let networks = engine.networks("bridge").await.unwrap();
        let bridge = networks.iter().find(|n| n.name == "bridge").unwrap();
        assert_eq!(engine.network(&bridge.id).await.unwrap().driver, "bridge");
        engine.containers().await.unwrap();
        let error = engine.container("no such container").await.unwrap_err();
        assert!(error.is_not_found(), "{error}");
        engine.events(&["container"], &[]).await.unwrap();
    }
}
