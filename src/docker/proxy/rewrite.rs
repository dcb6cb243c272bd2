//! Which calls are changed on their way, and what that needs of the Engine.

use std::net::IpAddr;
use std::sync::MutexGuard;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::{Request, Response, StatusCode};
use serde_json::{Map, Value};
use tokio::sync::OnceCell;
use tokio::time::timeout;

use super::create::Placement;
use super::links::{Link, without_link};
use super::{ProxyStatus, Refusal, create, inspect, networks, selection, start};
use crate::config::{Paths, Settings};
use crate::dns::Dns;
use crate::docker::engine::{Engine, EngineError, found, numbers};
use crate::docker::watch::weave_network;
use crate::lock::Mutex;
use crate::resolver::DNS_PORT;

/// The first version of the API in which `start` has no body.
const START_WITHOUT_BODY: (u16, u16) = (1, 24);

/// How long the body of a request may take.
const BODY_TIME: Duration = Duration::from_secs(30);

/// How long the Engine may take to answer a question of the proxy's own. A client waits as long as it wants, and a swarm's
/// manager that finds no leader takes 20 s.
const QUESTION_TIME: Duration = Duration::from_secs(60);

/// The largest body of a request; docker's own have some kilobytes.
const MAX_BODY: usize = 4 << 20;

/// A call that is changed, or whose answer is.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Call {
    /// Create a container, which may have a name.
    Create(Option<String>),
    /// Start the container of this name, perhaps as another than it was made.
    Start(String),
    /// Start or restart the container of this name, once its networks exist.
    Resume(String),
    /// Tell of a container.
    Inspect,
    /// Tell of many containers.
    List,
    /// Take the link of this alias from this container.
    Unlink(String, String),
}

impl Call {
    /// What a request asks for; `None` where it passes as it is.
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

/// Changes calls as the settings say.
#[derive(Debug)]
pub(super) struct Rewriter {
    pub(super) settings: Settings,
    pub(super) paths: Paths,
    dns: Option<Dns>,
    engine: Engine,
    /// Whether containers have user namespaces of their own; asked for once, as it changes only with the Engine's start.
    has_userns: OnceCell<bool>,
    /// What was done since the start; the proxy knows the rest.
    counts: Mutex<ProxyStatus>,
}

impl Rewriter {
    pub(super) fn new(settings: Settings, paths: Paths, dns: Option<Dns>) -> Self {
        Self {
            engine: Engine::new(paths.docker_socket()).with_deadline(QUESTION_TIME),
            settings,
            paths,
            dns,
            has_userns: OnceCell::new(),
            counts: Mutex::default(),
        }
    }

    /// How many containers were treated how, since the start.
    pub(super) fn counts(&self) -> MutexGuard<'_, ProxyStatus> {
        self.counts.lock()
    }

    /// Has a call answered by the Engine, with the changes.
    pub(super) async fn answer(
        &self,
        call: &Call,
        request: Request<Incoming>,
    ) -> Result<Response<Bytes>, Refusal> {
        let (head, body) = request.into_parts();
        let body = timeout(BODY_TIME, Limited::new(body, MAX_BODY).collect()).await;
        let late = |_| Refusal::new(408, format!("expected the body within {BODY_TIME:?}"));
        let body = body
            .map_err(late)?
            .map_err(|error| match error.is::<LengthLimitError>() {
                true => Refusal::new(413, format!("expected a body of at most {MAX_BODY} bytes")),
                false => Refusal::new(400, error),
            });
        let body = body?.to_bytes();
        let pass = async |body| {
            let request = Request::from_parts(head, body);
            Ok::<_, Refusal>(self.engine.pass(request).await?)
        };
        match call {
            Call::Create(name) => {
                let (body, further) = self.create(name.as_deref(), body).await?;
                let answer = pass(body).await?;
                if answer.status() == StatusCode::CREATED && !further.is_empty() {
                    self.connect(answer.body(), &further).await?;
                }
                Ok(answer)
            }
            Call::Start(name) => {
                weave_network::wait_until_startable(&self.engine, name).await;
                pass(self.start(name, body).await?).await
            }
            Call::Resume(name) => {
                weave_network::wait_until_startable(&self.engine, name).await;
                pass(body).await
            }
            Call::Unlink(name, alias) if self.unlink(name, alias).await? => {
                let mut answer = Response::default();
                *answer.status_mut() = StatusCode::NO_CONTENT;
                Ok(answer)
            }
            Call::Unlink(..) => pass(body).await,
            Call::Inspect | Call::List => Ok(pass(body).await?.map(|body| told(call, body))),
        }
    }

    /// The body of `create` as the Engine is to get it, and the networks that the container is to be connected to
    /// afterwards.
    async fn create(
        &self,
        name: Option<&str>,
        payload: Bytes,
    ) -> Result<(Bytes, Vec<Placement>), Refusal> {
        // What makes no sense is the Engine's to refuse, in its own words.
        let Ok(mut body) = serde_json::from_slice::<Map<String, Value>>(&payload) else {
            return Ok((payload, Vec::new()));
        };
        let result = self.place(name, &mut body).await;
        match &result {
            Ok(Some(_)) => self.counts().placed += 1,
            Ok(None) => self.counts().left_alone += 1,
            Err(_) => self.counts().refused += 1,
        }
        Ok(match result? {
            Some(further) => (Value::Object(body).to_string().into(), further),
            None => (payload, Vec::new()),
        })
    }

    /// Puts a container on networks; returns those that it is to be connected to afterwards, as
    /// Engines before 25 take only one. `None` when it is left alone.
    async fn place(
        &self,
        name: Option<&str>,
        body: &mut Map<String, Value>,
    ) -> Result<Option<Vec<Placement>>, Refusal> {
        let settings = &self.settings;
        let wanted = selection::wanted(body, settings.no_default_ipalloc);
        let wanted = wanted.map_err(|error| Refusal::new(400, format!("WEAVE_CIDR: {error}")))?;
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
        let further = create::place(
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
        Ok(Some(further))
    }

    /// The name server that containers get, if there is one.
    fn nameserver(&self) -> Option<IpAddr> {
        let address = self.dns.as_ref()?.listening().ok()?;
        // Docker asks at the usual port alone.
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
        let ask = async || {
            let options = self.engine.info().await?.security_options;
            Ok::<_, EngineError>(options.iter().any(|option| option == "name=userns"))
        };
        // Without an answer it is asked again for the next container.
        self.has_userns
            .get_or_try_init(ask)
            .await
            .is_ok_and(|has| *has)
    }

    /// Takes a link from a container: its endpoint is made anew, as Docker changes none. False where the container
    /// has no such link on a network of ours.
    async fn unlink(&self, name: &str, alias: &str) -> Result<bool, Refusal> {
        let container = found(self.engine.everything_of(name).await)?.unwrap_or_default();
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

    /// The body of `start` as the Engine is to get it.
    async fn start(&self, name: &str, payload: Bytes) -> Result<Bytes, Refusal> {
        let Ok(mut body) = serde_json::from_slice::<Map<String, Value>>(&payload) else {
            return Ok(payload);
        };
        let container = found(self.engine.everything_of(name).await)?.unwrap_or_default();
        let Some(made) = container["HostConfig"].as_object() else {
            return Ok(payload);
        };
        let mode = made.get("NetworkMode").and_then(Value::as_str);
        let Some(host) = start::replacement(&mut body, made) else {
            return Ok(payload);
        };
        if !networks::is_ours(&self.engine, mode.unwrap_or_default()).await? {
            return Ok(payload);
        }
        if !start::keep(host, made, self.nameserver()) {
            let text = "expected links to be said when the container is created: its network is \
                        one with a name";
            return Err(Refusal::new(400, text));
        }
        Ok(Value::Object(body).to_string().into())
    }

    /// Connects a container that was just created; one that cannot be is removed.
    async fn connect(&self, payload: &[u8], further: &[Placement]) -> Result<(), Refusal> {
        let created = serde_json::from_slice::<Value>(payload);
        let created = created.map_err(|error| Refusal::new(502, error))?;
        let container = created["Id"].as_str().unwrap_or_default();
        for placement in further {
            let endpoint = placement.endpoint();
            let connected = self
                .engine
                .connect_container(&placement.network, container, &endpoint)
                .await;
            if let Err(error) = connected {
                if let Err(left) = self.engine.remove_container(container).await {
                    let text = "a container lacks a network and could not be removed";
                    tracing::warn!(%left, container, "{text}");
                }
                let mut counts = self.counts();
                counts.placed -= 1;
                counts.refused += 1;
                return Err(error.into());
            }
        }
        Ok(())
    }
}

/// What the Engine tells of containers, as the client is to get it. Its refusals have nothing of what is changed.
fn told(call: &Call, answer: Bytes) -> Bytes {
    let Ok(text) = str::from_utf8(&answer) else {
        return answer;
    };
    let told = match inspect::host_address() {
        Some(gateway) => inspect::with_gateway(text, gateway),
        None => text.to_owned(),
    };
    let with_address = match call {
        Call::Inspect => inspect::with_address(&told),
        _ => None,
    };
    with_address.unwrap_or(told).into()
}

/// Whether a query has this flag set, as Docker reads it.
fn is_set(query: &str, flag: &str) -> bool {
    let mut pairs = query.split('&').filter_map(|pair| pair.split_once('='));
    let value = pairs.find_map(|(name, value)| (name == flag).then(|| value.to_ascii_lowercase()));
    value.is_some_and(|value| !["", "0", "no", "false", "none"].contains(&value.as_str()))
}

/// The numbers of a version of the API, like `v1.41` as a part of a path.
fn version_of(text: &str) -> Option<(u16, u16)> {
    numbers(text.strip_prefix('v')?)
}

/// The name that the container is to have.
fn name_of(query: &str) -> Option<String> {
    let name = query
        .split('&')
        .find_map(|pair| pair.strip_prefix("name="))?;
    // Docker takes nothing that needs escaping, but for a slash in front.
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
    fn flags_are_read_as_docker_reads_them() {
        assert!(is_set("v=0&link=True", "link") && is_set("link=1", "link"));
        for query in ["", "link", "link=0", "link=False", "v=1"] {
            assert!(!is_set(query, "link"), "{query}");
        }
    }

    #[test]
    fn versions_are_told_from_other_words() {
        assert_eq!(version_of("v1.41"), Some((1, 41)));
        assert_eq!(version_of("v1.5.1"), Some((1, 5)));
        for other in ["containers", "v.1", "1.41", "v1.x", "v", ""] {
            assert_eq!(version_of(other), None, "{other}");
        }
    }
}
