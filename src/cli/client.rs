//! HTTP client for the daemon's control socket.

use std::fmt::Display;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::{Request, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::timeout;
use weave_common::http_client::{self, RequestError};
use weave_common::paths::Paths;

use super::error::CommandError;
use crate::control::{COMMAND_TIMEOUT, Command, PolicyCommand};
use crate::daemon::failed_start;
use crate::status::Report;
use crate::status::render::Section;

/// Request timeout. It exceeds the daemon's own deadline, so that the daemon's error arrives first.
const TIMEOUT: Duration = COMMAND_TIMEOUT.saturating_add(Duration::from_secs(3));

const COMMAND_URL: &str = "/command";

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
        let report = self.raw_sections(sections).await?;
        Ok(serde_json::from_str(&report).map_err(io::Error::from)?)
    }

    /// Like [`sections`](Self::sections), but returns the JSON as the daemon has sent it.
    pub(super) async fn raw_sections(&self, sections: &[Section]) -> Result<String, CommandError> {
        let names: Vec<_> = sections.iter().map(Section::to_string).collect();
        self.get(&format!("/report?only={}", names.join(","))).await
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
        let body = serde_json::to_vec(command).map_err(io::Error::from)?;
        let request = Request::post(COMMAND_URL).body(body.into());
        let result = self.send(COMMAND_URL, request).await?;
        Ok(serde_json::from_str(&result).map_err(io::Error::from)?)
    }

    /// Makes the plugin's daemon exit, so that its supervisor starts it again. Returns `true` once
    /// it has stopped, and `false` if it is not running, hangs or does not know the command.
    pub(super) async fn restart(&self) -> Result<bool, CommandError> {
        let body = serde_json::to_vec(&Command::Restart).map_err(io::Error::from)?;
        let request = Request::post(COMMAND_URL).body(body.into());
        let request = request.map_err(|error| request_failed(COMMAND_URL, error))?;

        let socket = self.paths.control_socket();
        let response = timeout(TIMEOUT, http_client::request(&socket, request)).await;
        Ok(matches!(response, Ok(Err(RequestError::Broken(_)))))
    }

    /// Queries network policy.
    pub(super) async fn policy<T: DeserializeOwned>(
        &self,
        command: PolicyCommand,
    ) -> Result<T, CommandError> {
        let response = self.command(&Command::Policy(command)).await?;
        Ok(serde_json::from_str(&response.concat()).map_err(io::Error::from)?)
    }

    /// Sends a request, and returns the body of a successful response.
    async fn send(
        &self,
        url: &str,
        request: hyper::http::Result<Request<Bytes>>,
    ) -> Result<String, CommandError> {
        let request = request.map_err(|error| request_failed(url, error))?;

        let Ok(response) = timeout(TIMEOUT, self.exchange(url, request)).await else {
            return Err(CommandError::Failed(format!(
                "the daemon did not respond within {} s on {}\n\
                 to check its log, run: weave logs",
                TIMEOUT.as_secs(),
                self.paths.control_socket().display()
            )));
        };
        let (status, body) = response?;
        if status.is_success() {
            return Ok(body);
        }

        let reason = body.trim_end();
        if status == StatusCode::CONFLICT {
            // The daemon's message is meant for the user, so omit the HTTP details.
            return Err(CommandError::Failed(reason.to_owned()));
        }
        Err(request_failed(url, format!("{status}: {reason}")))
    }

    /// Connects to the daemon, sends the request, and reads the whole response.
    async fn exchange(
        &self,
        url: &str,
        request: Request<Bytes>,
    ) -> Result<(StatusCode, String), CommandError> {
        let socket = self.paths.control_socket();
        let response = match http_client::request(&socket, request).await {
            Ok(response) => response,
            Err(RequestError::NotConnected(reason)) => return Err(self.connect_error(reason)),
            Err(RequestError::Broken(error)) => return Err(request_failed(url, error)),
        };
        let status = response.status();

        // The body size is not limited: a large mesh has a large report, and the daemon is trusted.
        let body = match response.into_body().collect().await {
            Ok(body) => body.to_bytes(),
            Err(error) => return Err(request_failed(url, error)),
        };
        Ok((status, String::from_utf8_lossy(&body).into_owned()))
    }

    fn connect_error(&self, reason: io::Error) -> CommandError {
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

fn request_failed(url: &str, reason: impl Display) -> CommandError {
    CommandError::Failed(format!("request to {url} failed: {reason}"))
}
