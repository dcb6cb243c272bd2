//! A fake Docker Engine for tests.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use hyper_util::server::graceful::GracefulShutdown;
use serde_json::{Value, json};
use warp::Filter;
use weave_common::http_server;

use super::engine::Engine;

/// A fake Engine with canned responses, keyed by path without the version prefix.
///
/// A key that starts with `409 ` or `400 ` selects that status. Unknown paths return 404.
pub struct FakeEngine {
    dir: tempfile::TempDir,
    task: tokio::task::JoinHandle<()>,
    requests: Arc<std::sync::Mutex<Vec<(String, Bytes)>>>,
}

/// Returns the description of an image with these labels in the classic image store.
pub fn classic_image(labels: &[(&str, &str)]) -> String {
    let config = json!({"Labels": BTreeMap::from_iter(labels.iter().copied())});
    let driver = json!({"Data": {"UpperDir": "/var/lib/docker/overlay2/1/diff"}});
    json!({"Os": "linux", "Config": config, "GraphDriver": driver}).to_string()
}

impl FakeEngine {
    /// Serves `responses` on a new socket, and reports `version` as the API version.
    pub fn start(
        version: Option<&'static str>,
        responses: impl IntoIterator<Item = (impl Into<String>, impl Into<String>)>,
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let responses: BTreeMap<String, String> = responses
            .into_iter()
            .map(|(path, response)| (path.into(), response.into()))
            .collect();
        let requests = Arc::new(std::sync::Mutex::new(Vec::new()));
        let log = Arc::clone(&requests);
        let request = warp::path::full().and(warp::body::bytes());
        let filter = request.map(move |path: warp::path::FullPath, body| {
            let path = path.as_str();
            log.lock().unwrap().push((path.to_owned(), body));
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
            if let Some(response) = responses.get(bare) {
                return builder.body(response.clone());
            }
            let failure = |status| Some((status, responses.get(&format!("{status} {bare}"))?));
            match failure(409).or_else(|| failure(400)) {
                Some((status, response)) => builder.status(status).body(response.clone()),
                None => builder
                    .status(404)
                    .body(format!(r#"{{"message":"no {path}"}}"#)),
            }
        });
        let listener = tokio::net::UnixListener::bind(dir.path().join("d.sock")).unwrap();
        let task = tokio::spawn(async move {
            let in_flight = GracefulShutdown::new();
            http_server::serve(listener, filter.boxed(), None, &in_flight).await
        });
        Self {
            dir,
            task,
            requests,
        }
    }

    /// Returns a client for this Engine.
    pub fn engine(&self) -> Engine {
        Engine::new(self.socket())
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.dir.path().join("d.sock")
    }

    /// Returns the paths of all requests so far, in order.
    pub fn requests(&self) -> Vec<String> {
        let requests = self.requests.lock().unwrap();
        requests.iter().map(|(path, _)| path.clone()).collect()
    }

    /// Returns the JSON bodies of the requests for `path` so far, in order.
    pub fn bodies(&self, path: &str) -> Vec<Value> {
        let mut requests = self.requests.lock().unwrap().clone();
        requests.retain(|(requested, _)| requested.ends_with(path));
        let parse = |(_, body): &(_, Bytes)| serde_json::from_slice(body).unwrap();
        requests.iter().map(parse).collect()
    }
}

impl Drop for FakeEngine {
    fn drop(&mut self) {
        self.task.abort();
    }
}
