//! The way to the daemon: HTTP over its control socket.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::{Request, StatusCode};
use serde_json::Value;
use tokio::time::timeout;

use super::error::CommandError;
use crate::control::render::Section;
use crate::control::{COMMAND_DEADLINE, Command, Report};
use crate::http_client::{self, RequestError};

/// How long to wait for an answer: longer than the daemon itself lets a request take.
const TIMEOUT: Duration = COMMAND_DEADLINE.saturating_add(Duration::from_secs(3));

/// Asks the daemon at one socket.
#[derive(Debug)]
pub(super) struct Client {
    path: PathBuf,
}

impl Client {
    /// A client of the daemon that listens, or does not, at this path.
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path }
    }

    /// Sends a GET request and returns the body of the response.
    pub(super) async fn get(&self, url: &str) -> Result<String, CommandError> {
        self.ask(url, Request::get(url).body(Bytes::new())).await
    }

    /// Returns the report with what this section shows, and without the lists of others.
    pub(super) async fn report(&self, section: Section) -> Result<Report, CommandError> {
        self.sections(&[section]).await
    }

    /// Returns the report without the sections that grow with the number of containers.
    pub(super) async fn overview(&self) -> Result<Report, CommandError> {
        self.sections(&Section::short()).await
    }

    async fn sections(&self, sections: &[Section]) -> Result<Report, CommandError> {
        let names: Vec<_> = sections.iter().map(Section::to_string).collect();
        let report = self
            .get(&format!("/report?only={}", names.join(",")))
            .await?;
        Ok(serde_json::from_str(&report).map_err(io::Error::from)?)
    }

    /// The daemon's version. One of another version may have another report.
    pub(super) async fn version(&self) -> Result<String, CommandError> {
        let report = self.get("/report?only=settings").await?;
        let report: Value = serde_json::from_str(&report).map_err(io::Error::from)?;
        Ok(report["version"].as_str().unwrap_or("unknown").to_owned())
    }

    /// Has a command carried out, and returns what it answers.
    pub(super) async fn command(&self, command: &Command) -> Result<Vec<String>, CommandError> {
        let url = "/command";
        let body = serde_json::to_vec(command).map_err(io::Error::from)?;
        let answer = self.ask(url, Request::post(url).body(body.into())).await?;
        Ok(serde_json::from_str(&answer).map_err(io::Error::from)?)
    }

    async fn ask(
        &self,
        url: &str,
        request: hyper::http::Result<Request<Bytes>>,
    ) -> Result<String, CommandError> {
        let failed = |reason: String| CommandError::Refused(format!("{url} failed: {reason}"));
        let request = request.map_err(|error| failed(error.to_string()))?;
        let exchange = async {
            let response = http_client::request(&self.path, request).await;
            let response = response.map_err(|error| match error {
                RequestError::NotConnected(reason) => self.unreachable(reason),
                RequestError::Broken(error) => failed(error.to_string()),
            })?;
            let status = response.status();
            // There is no limit: the report of a large mesh is long, and the daemon is trusted.
            let body = response.into_body().collect().await;
            let body = body.map_err(|error| failed(error.to_string()))?.to_bytes();
            let text = String::from_utf8_lossy(&body).into_owned();
            Ok::<_, CommandError>((status, text))
        };
        let Ok(answer) = timeout(TIMEOUT, exchange).await else {
            return Err(CommandError::Refused(format!(
                "the daemon does not answer: waited {} s at {}\n\
                 its log may say why; with the plugin it is dockerd's: journalctl -u docker",
                TIMEOUT.as_secs(),
                self.path.display()
            )));
        };
        let (status, text) = answer?;
        let reason = text.trim_end();
        match status {
            _ if status.is_success() => Ok(text),
            // The user can do something about the reason, so only that is shown.
            StatusCode::CONFLICT => Err(CommandError::Refused(reason.to_owned())),
            _ => Err(failed(format!("{status}: {reason}"))),
        }
    }

    fn unreachable(&self, reason: io::Error) -> CommandError {
        let path = self.path.clone();
        match reason.kind() {
            io::ErrorKind::PermissionDenied => CommandError::NotRoot { path, reason },
            _ => CommandError::NotRunning { path, reason },
        }
    }
}
