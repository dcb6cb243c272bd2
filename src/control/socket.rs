//! The control socket: HTTP/JSON over a unix socket that only root can open.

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

use super::serve::{self, Answer, Routes};
use super::{COMMAND_DEADLINE, Command, Control, ControlError, Warning, Warnings, http};
use crate::docker::socket_file::SocketFile;

const TOPIC: &str = "control socket";

/// Serves the socket for as long as it is polled; where that cannot be, warns and tries again.
pub async fn serve(path: PathBuf, control: Arc<impl Control>, warnings: Warnings) {
    // The file goes with the daemon.
    let (listener, _file) = loop {
        match bind(&path) {
            Ok(bound) => break bound,
            Err(error) => {
                let path = path.display();
                let what =
                    format!("the `weave` command cannot reach this daemon at {path}: {error}");
                let remedy = "stop the other daemon, if there is one; it is tried again";
                warnings.set(TOPIC, Warning::new(what, remedy));
                tokio::time::sleep(serve::RETRY).await;
            }
        }
    };
    warnings.clear(TOPIC);
    serve::serve(listener, routes(control)).await
}

fn routes<C: Control>(control: Arc<C>) -> Routes {
    let readable = http::readable(Arc::clone(&control), COMMAND_DEADLINE);
    let reading = warp::get().or(warp::head()).unify();
    let carry_out = move |command: Command| {
        let control = Arc::clone(&control);
        async move { answer(control.command(command)).await }
    };
    warp::path("command")
        .and(warp::path::end())
        .and(warp::post())
        .and(warp::body::content_length_limit(serve::MAX_BODY))
        .and(warp::body::json())
        .then(carry_out)
        .or(reading.and(readable))
        .unify()
        .recover(explain)
        .unify()
        .boxed()
}

async fn explain(rejection: Rejection) -> Result<Answer, Infallible> {
    let (status, text) = if let Some(error) = rejection.find::<BodyDeserializeError>() {
        let reason = error.source().map(ToString::to_string);
        let reason = reason.unwrap_or_default();
        let text = format!(
            "the request cannot be read: {reason}; is this daemon's version that of `weave`?\n"
        );
        (StatusCode::BAD_REQUEST, text)
    } else if rejection.find::<PayloadTooLarge>().is_some() {
        let text = format!("expected a request of at most {} bytes\n", serve::MAX_BODY);
        (StatusCode::PAYLOAD_TOO_LARGE, text)
    } else if rejection.find::<LengthRequired>().is_some() {
        let text = "expected a request with a Content-Length\n".to_owned();
        (StatusCode::LENGTH_REQUIRED, text)
    } else {
        let text = "this daemon does not know this command: is its version that of `weave`?\n";
        (StatusCode::NOT_FOUND, text.to_owned())
    };
    Ok(Answer::text(status, text))
}

async fn answer(done: impl Future<Output = Result<Vec<String>, ControlError>>) -> Answer {
    match timeout(COMMAND_DEADLINE, done).await {
        Ok(Ok(texts)) => Answer::json(serde_json::json!(texts).to_string() + "\n"),
        Ok(Err(error)) => {
            let status = match error {
                ControlError::Refused(_) => StatusCode::CONFLICT,
                _ => StatusCode::INTERNAL_SERVER_ERROR,
            };
            Answer::text(status, format!("{error}\n"))
        }
        Err(_) => http::late(COMMAND_DEADLINE),
    }
}

/// Binds the path, for root alone. The directory is one that others pass through but cannot look into: the Docker API
/// proxy's socket is in it too.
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

    use crate::http_server;

    use super::super::Report;
    use super::super::render::Section;
    use super::super::report::examples;
    use super::*;

    /// A daemon that takes note of what it was asked.
    #[derive(Debug, Default)]
    pub(crate) struct Fake {
        pub(crate) hangs: bool,
        /// The one of the examples where this is `None`.
        pub(crate) report: Mutex<Option<Report>>,
        pub(crate) asked: Mutex<Vec<String>>,
        /// What the last report was to show.
        pub(crate) sections: Mutex<Vec<Section>>,
    }

    impl Control for Fake {
        async fn report(&self, sections: &[Section]) -> Report {
            if self.hangs {
                pending::<()>().await;
            }
            *self.sections.lock().unwrap() = sections.to_vec();
            let report = self.report.lock().unwrap().clone();
            report.unwrap_or_else(examples::report)
        }

        async fn command(&self, command: Command) -> Result<Vec<String>, ControlError> {
            if self.hangs {
                pending::<()>().await;
            }
            let asked = serde_json::to_string(&command).unwrap();
            if asked.contains("nobody") {
                return Err(ControlError::Refused("no peer is called nobody".to_owned()));
            }
            self.asked.lock().unwrap().push(asked);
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
        let mut answer = Vec::new();
        let _ = stream.read_to_end(&mut answer).await;
        String::from_utf8(answer).unwrap()
    }

    #[tokio::test]
    async fn commands_arrive_and_nonsense_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("weave/control.sock");
        let fake = Arc::new(Fake::default());
        tokio::spawn(serve(path.clone(), fake.clone(), Warnings::default()));
        let understood = [
            r#"{"connect":{"replace":true,"peers":["h1","[fd00::1]:1"]}}"#,
            r#"{"forget":{"peers":["h1"]}}"#,
            r#"{"rmpeer":{"peer":"h1"}}"#,
            r#""reset""#,
            r#"{"attachments":{"hide":{"addresses":["net:default"]}}}"#,
            r#"{"switch":{"part":"plugin","on":false}}"#,
            r#"{"dns-lookup":{"name":"foo"}}"#,
        ];
        for command in understood {
            let answer = post(&path, "/command", command).await;
            assert!(answer.starts_with("HTTP/1.1 200"), "{command}: {answer}");
            assert!(answer.ends_with("[\"10.32.0.5/12\"]\n"), "{answer}");
        }
        assert_eq!(*fake.asked.lock().unwrap(), understood);
        let large = format!(
            r#"{{"rmpeer":{{"peer":"{}"}}}}"#,
            "x".repeat(serve::MAX_BODY as usize)
        );
        let deep = "[".repeat(serve::MAX_BODY as usize / 2);
        for (command, status) in [
            (&*deep, "400"),
            ("", "400"),
            (r#"{"connect":{"replace":false,"peers":["h:x"]}}"#, "400"),
            (r#"{"forget":{"peers":["h"],"force":true}}"#, "400"),
            (&large, "413"),
            (r#"{"rmpeer":{"peer":"nobody"}}"#, "409"),
            (
                r#"{"ipam":{"claim":{"container":"c","address":"x"}}}"#,
                "400",
            ),
            (r#"{"attachments":{"hide":{"addresses":["net:x"]}}}"#, "400"),
            (r#"{"switch":{"part":"engine","on":false}}"#, "400"),
            (r#"{"dns-add":{"what":["c"],"name":"a b"}}"#, "400"),
        ] {
            let answer = post(&path, "/command", command).await;
            assert!(
                answer.starts_with(&format!("HTTP/1.1 {status}")),
                "{command}: {answer}"
            );
        }
        let answer = post(&path, "/explode", "{}").await;
        assert!(answer.starts_with("HTTP/1.1 404"), "{answer}");
        assert_eq!(fake.asked.lock().unwrap().len(), understood.len());
    }

    #[tokio::test]
    async fn only_root_can_open_it_and_a_dead_daemons_socket_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("weave/control.sock");
        let (dead, file) = bind(&path).unwrap();
        std::mem::forget(file);
        drop(dead);
        // A program that another test is just starting may have the socket for another moment.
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
            error.starts_with("another process already answers"),
            "{error}"
        );
        drop(listener);
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_that_hangs_is_answered_at_the_deadline() {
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
