//! The part of Docker's API that a catalog's socket serves.
//!
//! Responses are built from a [`Listing`] and the [`Metrics`] alone. Nothing here can reach the Engine.

mod events;
mod request;
#[cfg(test)]
mod tests;
mod views;

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, Stream, StreamExt};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use warp::filters::BoxedFilter;
use warp::filters::path::FullPath;
use warp::http::Method;
use warp::http::header::{CONTENT_TYPE, HeaderValue};
use warp::reply::{self, Reply, Response};
use warp::{Buf, Filter};
use weave_common::http_server::ClientProcess;
use weave_common::task::blocking;

use self::events::Subscription;
use self::request::{ApiError, Read, Request};
use crate::listing::{Listed, Listing};
use crate::metrics::{METRICS_LABEL, Metrics};
use crate::table::LOAD_TIMEOUT;

/// How long a request waits for a complete listing, because Prometheus has no timeout of its own.
/// It outlasts the wait for other hosts: Traefik drops each container that it fails to inspect.
const WAIT_TIMEOUT: Duration = LOAD_TIMEOUT.saturating_add(Duration::from_secs(10));

/// Timeout for the body of a request.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// How long after its last request a client counts as having inspected all that it has listed.
const QUIET_PERIOD: Duration = Duration::from_millis(500);

/// The state behind one socket.
#[derive(Debug, Clone)]
pub(crate) struct Api {
    /// The current listing, or `None` while it is incomplete.
    listings: watch::Receiver<Option<Arc<Listing>>>,
    activity: Arc<Mutex<Activity>>,
    metrics: Metrics,
}

#[derive(Debug, Default)]
struct Activity {
    is_draining: bool,
    last_read: Option<Instant>,
}

impl Api {
    pub(crate) fn new(listings: watch::Receiver<Option<Arc<Listing>>>, metrics: Metrics) -> Self {
        Self {
            listings,
            activity: Arc::default(),
            metrics,
        }
    }

    /// Returns a filter that responds to every request.
    pub(crate) fn routes(&self) -> BoxedFilter<(Response,)> {
        let api = self.clone();
        let query = warp::query::raw().or(warp::any().map(String::new)).unify();
        let request = warp::method().and(warp::path::full()).and(query);
        let body = warp::body::stream().then(discard).untuple_one();

        let respond = move |method: Method, path: FullPath, query: String, client| {
            let request = Request::parse(&method, path.as_str(), &query);
            api.clone().respond(request, client)
        };
        let client = warp::ext::optional::<ClientProcess>();
        request.and(client).and(body).then(respond).boxed()
    }

    /// Refuses further lists, and waits until clients have stopped inspecting.
    ///
    /// If the socket closed between Traefik's list and its inspections, it would drop their routes
    /// until the socket is back.
    pub(crate) async fn drain(&self) {
        loop {
            let last_read = {
                let mut activity = self.activity.lock();
                activity.is_draining = true;
                activity.last_read.take()
            };
            let Some(last_read) = last_read else {
                return;
            };
            sleep_until(last_read + QUIET_PERIOD).await;
        }
    }

    async fn respond(
        self,
        request: Result<Request, ApiError>,
        client: Option<ClientProcess>,
    ) -> Response {
        let response = match request {
            Ok(Request::Ping) => Ok("OK".into_response()),
            Ok(Request::Version) => Ok(json_response(&views::version())),
            Ok(Request::Events(filters)) => Ok(events(Subscription::new(self.listings, filters))),
            Ok(Request::Read(read)) => self.read(read, client).await,
            Err(error) => Err(error),
        };

        let mut response = response.unwrap_or_else(|error| failure(&error));
        let version = HeaderValue::from_static(views::API_VERSION);
        response.headers_mut().insert("api-version", version);
        response
    }

    async fn read(
        mut self,
        read: Read,
        client: Option<ClientProcess>,
    ) -> Result<Response, ApiError> {
        let listing = match timeout(WAIT_TIMEOUT, self.listings.wait_for(Option::is_some)).await {
            Ok(Ok(listing)) => listing.clone(),
            _ => None,
        };
        let listing = listing.ok_or(ApiError::Loading)?;

        {
            let mut activity = self.activity.lock();
            if activity.is_draining && matches!(read, Read::Containers { .. }) {
                return Err(ApiError::Loading);
            }
            activity.last_read = Some(Instant::now());
        }

        let network = &listing.network;
        let value = match read {
            Read::Containers { filters, limit } => {
                let selected = if filters.requires_label(METRICS_LABEL) {
                    let daemons = blocking(move || self.metrics.list(client)).await;
                    let mut daemons = daemons.map_err(|e| ApiError::Metrics(e.to_string()))?;
                    daemons.retain(|one| filters.selects(&one.entry, network));
                    daemons.truncate(limit);
                    daemons
                } else {
                    views::select(&listing, &filters, limit).await
                };

                let network = network.clone();
                let summary = move |one: Arc<Listed>| views::summary(&one, &network);
                return Ok(array(selected.into_iter().map(summary)));
            }
            Read::Container(id) => views::inspect(&listing, &id)?,
            Read::Networks => json!([views::network(network)]),
            Read::Network(id) if network.is_called(&id) => views::network(network),
            Read::Network(id) => return Err(ApiError::NotFound("network", id)),
        };
        Ok(json_response(&value))
    }
}

/// Reads a request's body, which nothing uses. A client that is still writing when it is refused
/// would report a broken pipe instead of the reason.
async fn discard(body: impl Stream<Item = Result<impl Buf, warp::Error>>) {
    let chunks = body.take_while(|chunk| ready(chunk.is_ok()));
    let _ = timeout(BODY_TIMEOUT, chunks.count()).await;
}

fn json_response(value: &Value) -> Response {
    reply::json(value).into_response()
}

fn failure(error: &ApiError) -> Response {
    let status = error.status();
    tracing::debug!(%status, "refused a request to a catalog");
    let body = reply::json(&json!({"message": error.to_string()}));
    reply::with_status(body, status).into_response()
}

/// Streams a JSON array, so that a client that does not read it holds no copy of the catalog.
fn array(elements: impl Iterator<Item = Value> + Send + Sync + 'static) -> Response {
    let elements = elements.enumerate().map(|(index, element)| match index {
        0 => element.to_string(),
        _ => format!(",{element}"),
    });
    let [start, end] = ["[", "]\n"].map(|text| std::iter::once(text.to_owned()));
    chunked(stream::iter(start.chain(elements).chain(end)))
}

/// Streams one event in each chunk. The Python SDK fails on keep-alives, and no client needs them.
fn events(subscription: Subscription) -> Response {
    chunked(stream::unfold(subscription, |mut subscription| async {
        let event = subscription.next().await?;
        Some((format!("{event}\n"), subscription))
    }))
}

fn chunked(chunks: impl Stream<Item = String> + Send + Sync + 'static) -> Response {
    let mut response = reply::stream(chunks.map(Ok::<_, Infallible>)).into_response();
    let json = HeaderValue::from_static("application/json");
    response.headers_mut().insert(CONTENT_TYPE, json);
    response
}
