//! HTTP client for the daemon's control socket.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::{Request, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::timeout;

use super::error::CommandError;
use crate::common::http_client::{self, RequestError};
use crate::config::Paths;
use crate::control::{COMMAND_TIMEOUT, Command, PolicyCommand};
use crate::daemon::failed_start;
use crate::status::Report;
use crate::status::render::Section;

/// Request timeout. It exceeds the daemon's own deadline, so that the daemon's error arrives first.
const TIMEOUT: Duration = COMMAND_TIMEOUT.saturating_add(Duration::from_secs(3));

/// A client of the daemon. Each request opens a new connection.
#[derive(Debug)]
pub(super) struct Client {
    paths: Paths,
}

impl Client {
    /// Creates a client for this host's control socket, without connecting.
    pub(super) fn new(paths: &Paths) -> Self {
        Self {
            paths: paths.clone(),
        }
    }

    /// Sends a GET request and returns the body of the response.
    pub(super) async fn get(&self, url: &str) -> Result<String, CommandError> {
        self.send(url, Request::get(url).body(Bytes::new())).await
    }

    /// Returns the report, omitting the lists that `section` does not need.
    pub(super) async fn report(&self, section: Section) -> Result<Report, CommandError> {
        self.sections(&[section]).await
    }

    /// Returns the report without the sections that grow with the number of containers.
    pub(super) async fn overview(&self) -> Result<Report, CommandError> {
        self.sections(&Section::short()).await
    }

    /// Returns the report, omitting the lists that `sections` do not need.
    pub(super) async fn sections(&self, sections: &[Section]) -> Result<Report, CommandError> {
        let names: Vec<_> = sections.iter().map(Section::to_string).collect();
        let report = self
            .get(&format!("/report?only={}", names.join(",")))
            .await?;
        Ok(serde_json::from_str(&report).map_err(io::Error::from)?)
    }

    /// Returns the daemon's version. The report is parsed as untyped JSON, because its schema may
    /// differ between versions.
    pub(super) async fn version(&self) -> Result<String, CommandError> {
        let report = self.get("/report?only=settings").await?;
        let report: Value = serde_json::from_str(&report).map_err(io::Error::from)?;
        Ok(report["version"].as_str().unwrap_or("unknown").to_owned())
    }

    /// Executes a command on the daemon and returns the response.
    pub(super) async fn command(&self, command: &Command) -> Result<Vec<String>, CommandError> {
        let url = "/command";
        let body = serde_json::to_vec(command).map_err(io::Error::from)?;
        let result = self.send(url, Request::post(url).body(body.into())).await?;
        Ok(serde_json::from_str(&result).map_err(io::Error::from)?)
    }

    /// Queries network policy.
    pub(super) async fn policy<T: DeserializeOwned>(
        &self,
        command: PolicyCommand,
    ) -> Result<T, CommandError> {
        let response = self.command(&Command::Policy(command)).await?;
        Ok(serde_json::from_str(&response.concat()).map_err(io::Error::from)?)
    }

    async fn send(
        &self,
        url: &str,
        request: hyper::http::Result<Request<Bytes>>,
    ) -> Result<String, CommandError> {
        let failed =
            |reason: String| CommandError::Failed(format!("request to {url} failed: {reason}"));
        let request = request.map_err(|error| failed(error.to_string()))?;
        let path = self.paths.control_socket();
        let exchange = async {
            let response = http_client::request(&path, request).await;
            let response = response.map_err(|error| match error {
                RequestError::NotConnected(reason) => self.unreachable(reason),
                RequestError::Broken(error) => failed(error.to_string()),
            })?;
            let status = response.status();
            // The body size is not limited: a large mesh has a large report, and the daemon is
            // trusted.
            let body = response.into_body().collect().await;
            let body = body.map_err(|error| failed(error.to_string()))?.to_bytes();
            let text = String::from_utf8_lossy(&body).into_owned();
            Ok::<_, CommandError>((status, text))
        };
        let Ok(result) = timeout(TIMEOUT, exchange).await else {
            return Err(CommandError::Failed(format!(
                "the daemon did not respond within {} s on {}\n\
                 to check its log, run: weave logs",
                TIMEOUT.as_secs(),
                path.display()
            )));
        };
        let (status, text) = result?;
        let reason = text.trim_end();
        match status {
            _ if status.is_success() => Ok(text),
            // The daemon's message is meant for the user, so omit the HTTP details.
            StatusCode::CONFLICT => Err(CommandError::Failed(reason.to_owned())),
            _ => Err(failed(format!("{status}: {reason}"))),
        }
    }

    fn unreachable(&self, reason: io::Error) -> CommandError {
        let path = self.paths.control_socket();
        if reason.kind() == io::ErrorKind::PermissionDenied {
            return CommandError::NotRoot { path, reason };
        }

        CommandError::NotRunning {
            path,
            reason,
            failed_start: failed_start::cause(&self.paths),
        }
    }
}
