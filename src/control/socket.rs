//! The control socket: JSON over HTTP on a Unix socket that only root can open.

use std::convert::Infallible;
use std::error::Error;
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::net::UnixListener;
use tokio::time::timeout;
use warp::Filter;
use warp::body::BodyDeserializeError;
use warp::http::StatusCode;
use warp::reject::{LengthRequired, PayloadTooLarge, Rejection};
use weave_common::warnings::{Code, Warning, Warnings};
use weave_plugin::socket_file::SocketFile;

use super::{COMMAND_TIMEOUT, Command, Control, ControlError};
use crate::status::http;
use crate::status::serve::{self, HttpResponse, Routes};

/// Serves the control socket until the future is dropped. If binding fails, sets a warning and
/// retries.
pub(crate) async fn serve(path: PathBuf, control: Arc<impl Control>, warnings: Warnings) {
    let source = warnings.source("control socket");
    // Dropping `_file` removes the socket file.
    let (listener, _file) = loop {
        match bind(&path) {
            Ok(bound) => break bound,
            Err(error) => {
                let path = path.display();
                let message = format!("failed to listen on the control socket {path}: {error}");
                let remedy = "stop any other Weave Net daemon; the `weave` command cannot reach \
                              this one until then";
                source.set(Warning::new(Code::CONTROL_SOCKET, message, remedy));
                tokio::time::sleep(serve::BIND_RETRY_DELAY).await;
            }
        }
    };
    source.clear();

    serve::serve(listener, routes(control), None).await
}

fn routes<C: Control>(control: Arc<C>) -> Routes {
    let read_only_routes = http::read_only_routes(Arc::clone(&control), COMMAND_TIMEOUT);
    let reading = warp::get().or(warp::head()).unify();

    let execute = move |command: Command| {
        let control = Arc::clone(&control);
        async move { respond(control.command(command)).await }
    };
    let command_route = warp::path("command")
        .and(warp::path::end())
        .and(warp::post())
        .and(warp::body::content_length_limit(serve::MAX_BODY_SIZE))
        .and(warp::body::json())
        .then(execute);

    command_route
        .or(reading.and(read_only_routes))
        .unify()
        .recover(rejection_response)
        .unify()
        .boxed()
}

async fn rejection_response(rejection: Rejection) -> Result<HttpResponse, Infallible> {
    let (status, text) = if let Some(error) = rejection.find::<BodyDeserializeError>() {
        let reason = error.source().map(ToString::to_string).unwrap_or_default();
        let text = format!(
            "invalid request: {reason}; check that the CLI and the daemon have the same version\n"
        );
        (StatusCode::BAD_REQUEST, text)
    } else if rejection.find::<PayloadTooLarge>().is_some() {
        let text = format!("request body exceeds {} bytes\n", serve::MAX_BODY_SIZE);
        (StatusCode::PAYLOAD_TOO_LARGE, text)
    } else if rejection.find::<LengthRequired>().is_some() {
        let text = "missing Content-Length header\n".to_owned();
        (StatusCode::LENGTH_REQUIRED, text)
    } else {
        let text = "this daemon does not support the request; check that the CLI and the daemon \
                    have the same version\n";
        (StatusCode::NOT_FOUND, text.to_owned())
    };
    Ok(HttpResponse::text(status, text))
}

async fn respond(command: impl Future<Output = Result<Vec<String>, ControlError>>) -> HttpResponse {
    let Ok(result) = timeout(COMMAND_TIMEOUT, command).await else {
        return http::timed_out(COMMAND_TIMEOUT);
    };

    match result {
        Ok(output) => HttpResponse::json(serde_json::json!(output).to_string() + "\n"),
        Err(error) => {
            let status = match error {
                ControlError::Refused(_) => StatusCode::CONFLICT,
                ControlError::Store(_) | ControlError::Stopped => StatusCode::INTERNAL_SERVER_ERROR,
            };
            HttpResponse::text(status, format!("{error}\n"))
        }
    }
}

/// Binds a socket that only root can open.
///
/// The directory has mode 0711: other users must be able to traverse it, because it also holds the
/// Docker API proxy's socket.
fn bind(path: &Path) -> io::Result<(UnixListener, SocketFile)> {
    if let Some(dir) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o711).create(dir)?;
        fs::set_permissions(dir, Permissions::from_mode(0o711))?;
    }
    SocketFile::bind(path.to_owned(), |_| Ok(())).map_err(io::Error::other)
}

#[cfg(test)]
pub(crate) mod tests {
    use std::future::pending;
    use std::sync::Mutex;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::UnixStream;
    use warp::http::Request;
    use warp::http::header::CONTENT_LENGTH;
    use weave_common::http_server;

    use super::*;
    use crate::status::render::Section;
    use crate::status::report::examples;
    use crate::status::{Report, ReportSource};

    /// A [`Control`] that records the requests it receives.
    #[derive(Debug, Default)]
    pub(crate) struct Fake {
        pub(crate) hangs: bool,
        /// The report to return. Defaults to [`examples::report`].
        pub(crate) report: Mutex<Option<Report>>,
        pub(crate) commands: Mutex<Vec<String>>,
        /// The sections of the most recent report request.
        pub(crate) sections: Mutex<Vec<Section>>,
    }

    impl ReportSource for Fake {
        async fn report(&self, sections: &[Section]) -> Report {
            if self.hangs {
                pending::<()>().await;
            }
            *self.sections.lock().unwrap() = sections.to_vec();
            let report = self.report.lock().unwrap().clone();
            report.unwrap_or_else(examples::report)
        }
    }

    impl Control for Fake {
        async fn command(&self, command: Command) -> Result<Vec<String>, ControlError> {
            if self.hangs {
                pending::<()>().await;
            }
            let json = serde_json::to_string(&command).unwrap();
            if json.contains("nobody") {
                return Err(ControlError::Refused("no such peer: nobody".to_owned()));
            }
            self.commands.lock().unwrap().push(json);
            Ok(vec!["10.32.0.5/12".to_owned()])
        }
    }

    async fn connect(path: &Path) -> UnixStream {
        loop {
            match UnixStream::connect(path).await {
                Ok(stream) => return stream,
                Err(_) => tokio::task::yield_now().await,
            }
        }
    }

    async fn post(path: &Path, url: &str, body: &str) -> String {
        let length = body.len();
        let request = format!(
            "POST {url} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
        );
        let mut stream = connect(path).await;
        let _ = stream.write_all(request.as_bytes()).await;
        let mut response = Vec::new();
        let _ = stream.read_to_end(&mut response).await;
        String::from_utf8(response).unwrap()
    }

    #[tokio::test]
    async fn valid_commands_are_executed_and_invalid_ones_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("weave/control.sock");
        let fake = Arc::new(Fake::default());
        tokio::spawn(serve(path.clone(), fake.clone(), Warnings::default()));
        let valid = [
            r#"{"connect":{"replace":true,"peers":["h1","[fd00::1]:1"]}}"#,
            r#"{"forget":{"peers":["h1"]}}"#,
            r#"{"rmpeer":{"peer":"01010101010101010101010101010101"}}"#,
            r#""reset""#,
            r#"{"attachments":{"hide":{"addresses":["net:default"]}}}"#,
            r#"{"toggle":{"component":"plugin","on":false}}"#,
            r#"{"dns-lookup":{"name":"foo"}}"#,
        ];
        for command in valid {
            let response = post(&path, "/command", command).await;
            assert!(
                response.starts_with("HTTP/1.1 200"),
                "{command}: {response}"
            );
            assert!(response.ends_with("[\"10.32.0.5/12\"]\n"), "{response}");
        }
        assert_eq!(*fake.commands.lock().unwrap(), valid);
        let large = format!(
            r#"{{"rmpeer":{{"peer":"{}"}}}}"#,
            "x".repeat(serve::MAX_BODY_SIZE as usize)
        );
        let deep = "[".repeat(serve::MAX_BODY_SIZE as usize / 2);
        for (command, status) in [
            (&*deep, "400"),
            ("", "400"),
            (r#"{"connect":{"replace":false,"peers":["h:x"]}}"#, "400"),
            (r#"{"forget":{"peers":["h"],"force":true}}"#, "400"),
            (&large, "413"),
            (r#"{"forget":{"peers":["nobody"]}}"#, "409"),
            (
                r#"{"ipam":{"claim":{"container":"c","address":"x"}}}"#,
                "400",
            ),
            (r#"{"attachments":{"hide":{"addresses":["net:x"]}}}"#, "400"),
            (r#"{"toggle":{"component":"engine","on":false}}"#, "400"),
            (r#"{"dns-add":{"what":["c"],"name":"a b"}}"#, "400"),
        ] {
            let response = post(&path, "/command", command).await;
            assert!(
                response.starts_with(&format!("HTTP/1.1 {status}")),
                "{command}: {response}"
            );
        }
        let response = post(&path, "/explode", "{}").await;
        assert!(response.starts_with("HTTP/1.1 404"), "{response}");
        assert_eq!(fake.commands.lock().unwrap().len(), valid.len());
    }

    #[tokio::test]
    async fn socket_is_root_only_and_replaces_a_stale_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("weave/control.sock");
        let (dead, file) = bind(&path).unwrap();
        std::mem::forget(file);
        drop(dead);
        // A child process of another test may briefly hold the socket between fork and exec.
        let listener = loop {
            if let Ok(bound) = bind(&path) {
                break bound;
            }
        };
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(&path), 0o600);
        assert_eq!(mode(path.parent().unwrap()), 0o711);
        let error = bind(&path).unwrap_err().to_string();
        assert!(
            error.starts_with("another process is already listening"),
            "{error}"
        );
        drop(listener);
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_command_times_out() {
        let fake = Fake {
            hangs: true,
            ..Fake::default()
        };
        let body = r#""reset""#.to_owned();
        let request = Request::post("/command").header(CONTENT_LENGTH, body.len());
        let request = request.body(body);
        let (status, _) = http_server::respond(&routes(Arc::new(fake)), request.unwrap()).await;
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
    }
}
