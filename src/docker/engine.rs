//! A client of Docker's own API.
//!
//! Docker's calls must be answered without this client as a rule: the API is not up while the Engine starts its
//! plugins. Every call opens the socket anew, as a restart of the Engine replaces it.

mod commands;
pub mod daemon_tls;
mod events;
mod model;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::header::{
    CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, EXPECT, HeaderMap, TRAILER, TRANSFER_ENCODING,
};
use hyper::{Method, Request, Response};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use thiserror::Error;
use tokio::net::UnixStream;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};
use zeroize::Zeroizing;

pub use events::Events;
pub use model::*;

use crate::http_client;

/// The newest version of the API whose replies have been seen (Engine 28.5).
pub const NEWEST_KNOWN: (u16, u16) = (1, 51);
/// How long a call may take unless said otherwise.
const DEADLINE: Duration = Duration::from_secs(5);
/// The pause before an Engine is asked again that did not answer.
const RETRY: Duration = Duration::from_millis(250);
/// How long an Engine may take to stop; systemd ends it after 90 s.
const STOPPING: Duration = Duration::from_secs(120);
/// How long the Engine may take to list all containers: it works some seconds for 50,000.
const LIST_DEADLINE: Duration = Duration::from_secs(30);
/// The largest reply read into memory: a list of 50,000 containers, which have one or two kilobytes each.
const MAX_REPLY: usize = 128 << 20;
/// The content type of most request bodies.
const JSON: &str = "application/json";

/// Why the Engine did not answer as hoped.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum EngineError {
    /// Docker does not listen on its socket.
    #[error("docker does not answer on {path}: {reason}", path = path.display())]
    Unreachable {
        /// The path of Docker's socket.
        path: PathBuf,
        /// The system's error.
        reason: String,
    },
    /// The answer took too long.
    #[error("docker did not answer {call} within {deadline:?}")]
    Timeout {
        /// The method and path of the call.
        call: String,
        /// How long the answer was waited for.
        deadline: Duration,
    },
    /// Docker refused the call.
    #[error("docker answered {call} with status {status}: {message}")]
    Refused {
        /// The method and path of the call.
        call: String,
        /// The HTTP status of the response.
        status: u16,
        /// Docker's error message.
        message: String,
    },
    /// The answer is not what this version expects.
    #[error("docker's answer to {call} cannot be read: {reason}")]
    Malformed {
        /// The method and path of the call.
        call: String,
        /// What is wrong with the answer.
        reason: String,
    },
}

impl EngineError {
    /// Whether the Engine says that there is no such thing.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Refused { status: 404, .. })
    }

    /// Whether the Engine says that there is such a thing already.
    pub fn is_conflict(&self) -> bool {
        matches!(self, Self::Refused { status: 409, .. })
    }

    /// Whether the Engine takes only calls of newer versions of its API (moby, `api/server/middleware/version.go`).
    fn is_too_old(&self) -> bool {
        matches!(self, Self::Refused { status: 400, message, .. } if message.contains("is too old"))
    }
}

/// What the Engine has; `None` where it says that there is no such thing.
pub fn found<T>(answer: Result<T, EngineError>) -> Result<Option<T>, EngineError> {
    match answer {
        Err(error) if error.is_not_found() => Ok(None),
        answer => answer.map(Some),
    }
}

/// The way to Docker's API; cloning gives another handle.
#[derive(Debug, Clone)]
pub struct Engine {
    socket: Arc<Path>,
    deadline: Duration,
    ended: Ended,
}

/// When the Engine had started that has begun to stop, and since when it stops; `None` while it runs, and where it cannot be
/// told from the next one.
type Ended = Arc<Mutex<Option<(SystemTime, Instant)>>>;

impl Engine {
    /// The Engine behind this socket, which need not be there yet.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self {
            socket: socket.into().into(),
            deadline: DEADLINE,
            ended: Arc::default(),
        }
    }

    /// Waits a moment, and then until the Engine takes connections. To be called before the Engine is asked again after
    /// it did not answer.
    pub async fn back(&self) {
        sleep(RETRY).await;
        while self.is_stopped().await || UnixStream::connect(&self.socket).await.is_err() {
            sleep(RETRY).await;
        }
    }

    /// When the Engine has started, by the file that it writes beside its socket unless it is told otherwise, and removes when
    /// it stops.
    pub fn started(&self) -> Option<SystemTime> {
        let file = std::fs::metadata(self.socket.with_extension("pid"));
        file.and_then(|file| file.modified()).ok()
    }

    /// Whether the Engine is stopping, or has stopped and was not started since. Nobody may connect then: systemd can have the
    /// socket, and would start the Engine again.
    async fn is_stopped(&self) -> bool {
        match &*self.ended.lock().await {
            None => false,
            Some((started, since)) => match self.started() {
                None => true,
                // One that was killed has left its file.
                Some(now) => now == *started && since.elapsed() < STOPPING,
            },
        }
    }

    /// Returns the same client with another time limit for each call.
    #[must_use]
    pub fn with_deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// What the Engine is, and its place in a swarm.
    pub async fn info(&self) -> Result<Info, EngineError> {
        let info: Info = self.get("/info").await?;
        if info.swarm.is_member() == Some(false) {
            // Who asked before the Engine began to stop is told that it is in no swarm. It answers nobody any more.
            self.within("/_ping", self.ping()).await?;
        }
        Ok(info)
    }

    /// The versions of the Engine and of the programs that it uses. The Engine starts them for each answer.
    pub async fn version(&self) -> Result<Version, EngineError> {
        self.get("/version").await
    }

    /// What opens the keys of locked managers; only managers know that are not locked.
    pub async fn unlock_key(&self) -> Result<Zeroizing<String>, EngineError> {
        let answer: UnlockKey = self.get("/swarm/unlockkey").await?;
        Ok(Zeroizing::new(answer.unlock_key))
    }

    /// All nodes of the swarm; only managers know.
    pub async fn nodes(&self) -> Result<Vec<Node>, EngineError> {
        self.get("/nodes").await
    }

    /// The services of the swarm; only managers know.
    pub async fn services(&self) -> Result<Vec<Service>, EngineError> {
        self.get("/services").await
    }

    /// Lists the swarm's tasks. Fails unless the Engine is a manager with a quorum.
    pub async fn tasks(&self) -> Result<Vec<Task>, EngineError> {
        // By default the Engine omits the tasks that stand for standalone containers on attachable
        // networks (moby, `daemon/cluster/tasks.go`).
        let filter = filters("runtime", &["", "container", "attachment", "plugin"]);
        let engine = self.clone().with_deadline(LIST_DEADLINE);
        engine.get(&format!("/tasks?filters={filter}")).await
    }

    /// The networks of one driver.
    pub async fn networks(&self, driver: &str) -> Result<Vec<Network>, EngineError> {
        let filter = filters("driver", &[driver]);
        self.get(&format!("/networks?filters={filter}")).await
    }

    /// The network of this name, or whose identifier begins so.
    pub async fn network(&self, name: &str) -> Result<Network, EngineError> {
        self.get(&format!("/networks/{}", escape(name))).await
    }

    /// The definitions of all networks.
    pub async fn all_networks(&self) -> Result<Vec<Network>, EngineError> {
        self.get("/networks").await
    }

    /// The managed plugins of this engine.
    pub async fn plugins(&self) -> Result<Vec<Plugin>, EngineError> {
        self.get("/plugins").await
    }

    /// The running containers and where they are attached.
    pub async fn containers(&self) -> Result<Vec<Container>, EngineError> {
        let engine = self.clone().with_deadline(LIST_DEADLINE);
        engine.get("/containers/json").await
    }

    /// Lists the containers that are not running, including those that wait for a restart.
    pub async fn stopped_containers(&self) -> Result<Vec<Container>, EngineError> {
        let filter = filters("status", &["created", "restarting", "exited"]);
        let path = format!("/containers/json?all=true&filters={filter}");
        self.clone().with_deadline(LIST_DEADLINE).get(&path).await
    }

    /// A container, by name or identifier.
    pub async fn container(&self, name: &str) -> Result<ContainerDetail, EngineError> {
        self.get(&format!("/containers/{}/json", escape(name)))
            .await
    }

    /// All that the Engine tells of a container, as the API has it; the name is as in a path.
    pub async fn everything_of(&self, name: &str) -> Result<Value, EngineError> {
        self.get(&format!("/containers/{name}/json")).await
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, EngineError> {
        let answer = self.call(Method::GET, path, JSON, Bytes::new()).await?;
        serde_json::from_slice(&answer).map_err(|error| malformed(path, error))
    }

    /// Makes a call and returns the whole answer.
    async fn call(
        &self,
        method: Method,
        path: &str,
        content_type: &'static str,
        body: Bytes,
    ) -> Result<Bytes, EngineError> {
        self.within(path, async {
            let response = self.open(method, path, content_type, body).await?;
            read(path, response.into_body()).await
        })
        .await
    }

    async fn within<T>(
        &self,
        call: &str,
        future: impl Future<Output = Result<T, EngineError>>,
    ) -> Result<T, EngineError> {
        tokio::time::timeout(self.deadline, future)
            .await
            .unwrap_or_else(|_| {
                Err(EngineError::Timeout {
                    call: call.to_owned(),
                    deadline: self.deadline,
                })
            })
    }

    /// Asks in the newest version of the API that both sides know, found out every time: the
    /// Engine may have been upgraded since the last call. One that takes only newer versions is asked in its own.
    async fn open(
        &self,
        method: Method,
        path: &str,
        content_type: &'static str,
        body: Bytes,
    ) -> Result<Response<Incoming>, EngineError> {
        let theirs = self.ping().await?;
        let mut version = theirs.map(|theirs| theirs.min(NEWEST_KNOWN));
        loop {
            let versioned = match version {
                Some((major, minor)) => format!("/v{major}.{minor}{path}"),
                None => path.to_owned(),
            };
            let response = self.request(method.clone(), &versioned, content_type, body.clone());
            let response = response.await?;
            if response.status().is_success() {
                return Ok(response);
            }
            let error = refusal(path, response).await;
            if version == theirs || !error.is_too_old() {
                return Err(error);
            }
            version = theirs;
        }
    }

    /// Asks whether the Engine takes calls, and for the newest version of its API, which very old ones do not tell.
    async fn ping(&self) -> Result<Option<(u16, u16)>, EngineError> {
        let ping = self.request(Method::GET, "/_ping", JSON, Bytes::new());
        let ping = ping.await?;
        let version = ping.headers().get("api-version");
        Ok(version.and_then(|header| numbers(header.to_str().ok()?)))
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
        let request = request.body(body);
        let request = request.map_err(|error| malformed(path, error))?;
        self.send(request).await
    }

    /// Passes a client's own request on, and returns the answer, whatever it is.
    pub async fn pass(&self, mut request: Request<Bytes>) -> Result<Response<Bytes>, EngineError> {
        let call = request.uri().path().to_owned();
        forget_connection(request.headers_mut());
        let (mut head, body) = self.send(request).await?.into_parts();
        forget_connection(&mut head.headers);
        Ok(Response::from_parts(head, read(&call, body).await?))
    }

    async fn send(&self, request: Request<Bytes>) -> Result<Response<Incoming>, EngineError> {
        let unreachable = |reason| EngineError::Unreachable {
            path: self.socket.to_path_buf(),
            reason,
        };
        if self.is_stopped().await {
            return Err(unreachable("it was stopped".to_owned()));
        }
        let answer = http_client::request(&self.socket, request).await;
        answer.map_err(|error| unreachable(root_cause(&error)))
    }
}

/// Removes what headers say of one connection, and of how a body comes on it.
fn forget_connection(headers: &mut HeaderMap) {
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

/// What the Engine says when it does not do what it was asked.
async fn refusal(call: &str, response: Response<Incoming>) -> EngineError {
    let status = response.status().as_u16();
    let body = read(call, response.into_body()).await;
    let body = body.unwrap_or_default();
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
    let whole = Limited::new(body, MAX_REPLY).collect().await;
    let whole = whole.map_err(|error| malformed(call, error))?;
    Ok(whole.to_bytes())
}

fn malformed(call: &str, reason: impl ToString) -> EngineError {
    EngineError::Malformed {
        call: call.to_owned(),
        reason: reason.to_string(),
    }
}

/// The first two numbers of a version: 1 and 41 of `1.41`, 28 and 5 of `28.5.2+dfsg1`.
pub fn numbers(version: &str) -> Option<(u16, u16)> {
    let numbers = version.trim().split(|c: char| !c.is_ascii_digit());
    let mut numbers = numbers.map(|number| number.parse().ok());
    Some((numbers.next()??, numbers.next()??))
}

/// Returns the innermost cause of an error: the HTTP client's own errors say only that something went wrong.
fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

/// The API's filters: a JSON object of lists, escaped for a query.
fn filters(name: &str, values: &[&str]) -> String {
    escape(&json!({ name: values }).to_string())
}

/// Percent-encodes all but the unreserved characters (RFC 3986, section 2.3).
fn escape(text: &str) -> String {
    text.bytes()
        .map(|byte| match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => {
                char::from(byte).to_string()
            }
            _ => format!("%{byte:02X}"),
        })
        .collect()
}

#[cfg(test)]
pub(super) mod tests {
    use hyper_util::server::graceful::GracefulShutdown;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use warp::Filter;

    use crate::http_server;

    use super::*;
    use std::collections::BTreeMap;

    /// An Engine of fixed answers, by path without version; `409 ` before it makes a conflict of the
    /// answer, `400 ` a refusal. Anything else is not found.
    pub(in super::super) struct FakeEngine {
        dir: tempfile::TempDir,
        task: tokio::task::JoinHandle<()>,
        asked: Arc<std::sync::Mutex<Vec<String>>>,
    }

    impl FakeEngine {
        pub(in super::super) fn start(
            version: Option<&'static str>,
            answers: impl IntoIterator<Item = (impl Into<String>, impl Into<String>)>,
        ) -> Self {
            let dir = tempfile::tempdir().unwrap();
            let answers: BTreeMap<String, String> = answers
                .into_iter()
                .map(|(path, answer)| (path.into(), answer.into()))
                .collect();
            let asked = Arc::new(std::sync::Mutex::new(Vec::new()));
            let log = Arc::clone(&asked);
            let filter = warp::path::full().map(move |path: warp::path::FullPath| {
                let path = path.as_str();
                log.lock().unwrap().push(path.to_owned());
                let builder = warp::http::Response::builder();
                if path == "/_ping" {
                    return match version {
                        Some(version) => builder.header("Api-Version", version),
                        None => builder,
                    }
                    .body("OK".to_owned());
                }
                let prefix = version.map(|version| format!("/v{version}"));
                let bare = prefix.and_then(|prefix| path.strip_prefix(prefix.as_str()));
                let bare = bare.unwrap_or(path);
                if let Some(answer) = answers.get(bare) {
                    return builder.body(answer.clone());
                }
                let refusal = |status| Some((status, answers.get(&format!("{status} {bare}"))?));
                match refusal(409).or_else(|| refusal(400)) {
                    Some((status, answer)) => builder.status(status).body(answer.clone()),
                    None => builder
                        .status(404)
                        .body(format!(r#"{{"message":"no {path}"}}"#)),
                }
            });
            let listener = tokio::net::UnixListener::bind(dir.path().join("d.sock")).unwrap();
            let task = tokio::spawn(async move {
                let at_hand = GracefulShutdown::new();
                http_server::serve(listener, filter.boxed(), None, &at_hand).await
            });
            Self { dir, task, asked }
        }

        pub(in super::super) fn engine(&self) -> Engine {
            Engine::new(self.socket())
        }

        pub(in super::super) fn socket(&self) -> PathBuf {
            self.dir.path().join("d.sock")
        }

        pub(in super::super) fn asked(&self) -> Vec<String> {
            self.asked.lock().unwrap().clone()
        }
    }

    impl Drop for FakeEngine {
        fn drop(&mut self) {
            self.task.abort();
        }
    }

    #[tokio::test]
    async fn the_older_of_both_versions_is_spoken() {
        let old = FakeEngine::start(Some("1.41"), [("/info", r#"{"Name":"host1"}"#)]);
        assert_eq!(old.engine().info().await.unwrap().name, "host1");
        assert_eq!(old.asked(), ["/_ping", "/v1.41/info"]);

        let newer = FakeEngine::start(Some("1.99"), [("/v1.51/info", "{}")]);
        newer.engine().info().await.unwrap();
        assert_eq!(newer.asked(), ["/_ping", "/v1.51/info"]);
    }

    #[tokio::test]
    async fn an_engine_that_takes_only_newer_versions_is_asked_in_its_own() {
        let too_old = r#"{"message":"client version 1.51 is too old. Minimum supported API version is 1.53,
            please upgrade your client to a newer version"}"#;
        let too_old = too_old.replace('\n', "");
        let answers = [
            ("400 /v1.51/info", too_old.as_str()),
            ("/info", r#"{"Name":"host1"}"#),
        ];
        let newer = FakeEngine::start(Some("1.55"), answers);
        assert_eq!(newer.engine().info().await.unwrap().name, "host1");
        assert_eq!(newer.asked(), ["/_ping", "/v1.51/info", "/v1.55/info"]);
    }

    #[tokio::test]
    async fn an_engine_that_tells_no_version_is_asked_without() {
        let fake = FakeEngine::start(None, [("/info", "{}")]);
        fake.engine().info().await.unwrap();
        assert_eq!(fake.asked(), ["/_ping", "/info"]);
    }

    #[tokio::test]
    async fn what_is_not_there_is_told_apart_from_other_failures() {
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
    async fn an_engine_that_says_nothing_is_given_up() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("d.sock");
        let _listener = tokio::net::UnixListener::bind(&path).unwrap();
        let engine = Engine::new(path).with_deadline(Duration::from_millis(20));
        let error = engine.info().await.unwrap_err();
        assert!(matches!(error, EngineError::Timeout { .. }), "{error}");
    }

    #[test]
    fn filters_are_escaped() {
        assert_eq!(
            filters("driver", &["x/y:latest"]),
            "%7B%22driver%22%3A%5B%22x%2Fy%3Alatest%22%5D%7D"
        );
    }

    #[tokio::test]
    async fn an_engine_that_stops_does_not_say_that_it_is_in_no_swarm() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("d.sock");
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        let engine = Engine::new(&socket);
        let asked = tokio::spawn(async move { engine.info().await });
        let inactive = r#"{"Swarm":{"LocalNodeState":"inactive"}}"#;
        for body in ["OK", inactive] {
            let (mut stream, _) = listener.accept().await.unwrap();
            let _ = stream.read(&mut [0; 4096]).await.unwrap();
            if body == inactive {
                std::fs::remove_file(&socket).unwrap();
            }
            let answer = format!("HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n{body}");
            stream.write_all(answer.as_bytes()).await.unwrap();
        }
        assert!(asked.await.unwrap().is_err());
    }

    #[tokio::test]
    async fn a_real_engine_is_understood() {
        let path = "/var/run/docker.sock";
        if std::os::unix::net::UnixStream::connect(path).is_err() {
            return;
        }
        let engine = Engine::new(path).with_deadline(Duration::from_secs(60));
        let info = engine.info().await.unwrap();
        assert!(!info.name.is_empty());
        let networks = engine.networks("bridge").await.unwrap();
        let bridge = networks.iter().find(|n| n.name == "bridge").unwrap();
        assert_eq!(engine.network(&bridge.id).await.unwrap().driver, "bridge");
        engine.containers().await.unwrap();
        let error = engine.container("no such container").await.unwrap_err();
        assert!(error.is_not_found(), "{error}");
        engine.events(&["container"]).await.unwrap();
    }
}
