//! Status over HTTP: read-only, for people, monitors and browsers.

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use tokio::net::TcpListener;
use tokio::time::timeout;
use warp::Filter;
use warp::http::StatusCode;
use warp::path::{self, FullPath};
use warp::reject::{MethodNotAllowed, Reject, Rejection};

use super::metrics;
use super::render::{self, Section, Style};
use super::serve::{self, Answer, Routes};
use super::{Control, DEADLINE, Report, Warning, Warnings};
use crate::task::run_blocking;

const TOPIC: &str = "status address";

/// The status page: it asks `/report` and `/healthz` again and again.
const PAGE: &str = include_str!("page.html");

/// Serves the status page, `/status`, `/report`, `/metrics` and `/healthz` at this address for as long as it is polled;
/// where that cannot be, warns and tries again.
pub async fn serve(address: SocketAddr, control: Arc<impl Control>, warnings: Warnings) {
    let listener = loop {
        match TcpListener::bind(address).await {
            Ok(listener) => break listener,
            Err(error) => {
                let what = format!("status cannot be served at {address}: {error}");
                let remedy = "free the address or set WEAVE_STATUS_ADDR; it is tried again";
                warnings.set(TOPIC, Warning::new(what, remedy));
                tokio::time::sleep(serve::RETRY).await;
            }
        }
    };
    warnings.clear(TOPIC);
    tracing::info!("status is served at http://{address}/status");
    serve::serve(listener, routes(control)).await
}

fn routes(control: Arc<impl Control>) -> Routes {
    let of_this_host = warp::header::optional("host").and_then(|host: Option<String>| async move {
        match is_this_host(host.as_deref()) {
            true => Ok(()),
            false => Err(warp::reject::custom(OtherHost)),
        }
    });
    let reading = warp::get().or(warp::head()).unify();
    of_this_host
        .untuple_one()
        .and(reading)
        .and(readable(control, DEADLINE))
        .recover(explain)
        .unify()
        .boxed()
}

/// The client asked for a host of another name.
#[derive(Debug)]
struct OtherHost;

impl Reject for OtherHost {}

async fn explain(rejection: Rejection) -> Result<Answer, Infallible> {
    let (status, text) = if rejection.find::<OtherHost>().is_some() {
        let text = "ask for this host by its address, by `localhost` or by its host name\n";
        (StatusCode::FORBIDDEN, text)
    } else if rejection.find::<MethodNotAllowed>().is_some() {
        let text = "this address is read-only; use the `weave` command as root\n";
        (StatusCode::METHOD_NOT_ALLOWED, text)
    } else {
        let text = "there are /, /status, /status/SECTION, /report, /metrics and /healthz\n";
        (StatusCode::NOT_FOUND, text)
    };
    Ok(Answer::text(status, text))
}

/// Whether a client means this host, by what it says in `Host`. A web page may have its own name lead to this
/// host's address, and the browser would let it read the answers.
fn is_this_host(host: Option<&str>) -> bool {
    let Some(host) = host else { return true };
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    let unwrapped = name
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    if unwrapped.unwrap_or(name).parse::<IpAddr>().is_ok() {
        return true;
    }
    let own = nix::unistd::gethostname().unwrap_or_default();
    let own = own.to_string_lossy();
    let short = own.split('.').next().unwrap_or_default();
    let mut names = ["localhost", &own, short].into_iter();
    names.any(|own| !own.is_empty() && own.eq_ignore_ascii_case(name))
}

/// What can be read, here and at the control socket. A report is waited for as long as `within`.
pub(super) fn readable(control: Arc<impl Control>, within: Duration) -> Routes {
    let query = warp::query::raw().or(warp::any().map(String::new)).unify();
    let read = move |path: FullPath, query: String| {
        let control = Arc::clone(&control);
        async move {
            let answer = read(&*control, within, path.as_str(), &query).await;
            answer.ok_or_else(warp::reject::not_found)
        }
    };
    path::full().and(query).and_then(read).boxed()
}

/// The answer to a path; `None` where there is nothing.
async fn read(control: &impl Control, within: Duration, path: &str, query: &str) -> Option<Answer> {
    let option = |name: &str| {
        let mut options = query.split('&').filter_map(|option| option.split_once('='));
        options.find_map(|(of, value)| (of == name).then_some(value))
    };
    let sections = match (path, option("only")) {
        ("/", _) => return Some(Answer::html(PAGE)),
        ("/healthz" | "/metrics" | "/status", _) => Ok(Section::short()),
        ("/report", None) => Ok(Section::value_variants().to_vec()),
        ("/report", Some(only)) => only.split(',').map(section).collect(),
        _ => section(path.strip_prefix("/status/")?).map(|one| vec![one]),
    };
    let sections: Vec<Section> = match sections {
        Ok(sections) => sections,
        Err(unknown) => return Some(Answer::text(StatusCode::NOT_FOUND, unknown)),
    };
    let Ok(report) = timeout(within, control.report(&sections)).await else {
        return Some(match path {
            "/healthz" => text(format!("degraded\n{}", late(within).body)),
            _ => late(within),
        });
    };
    let style = match option("colour") {
        Some("true") => Style::Coloured,
        _ => Style::Plain,
    };
    let show = || match path {
        "/healthz" => text(health(&report)),
        "/metrics" => Answer::metrics(metrics::page(&report)),
        "/report" => json(&report),
        "/status" => text(render::overview(&report, style)),
        _ => {
            let tables = sections.iter().map(|s| render::section(&report, *s, style));
            text(tables.collect())
        }
    };
    // A list of all containers keeps a thread busy for a while.
    Some(if sections.iter().any(|section| section.is_long()) {
        run_blocking(show)
    } else {
        show()
    })
}

/// The section of this name, or which there are.
fn section(name: &str) -> Result<Section, String> {
    Section::from_str(name, false).map_err(|_| {
        let all = Section::value_variants().iter().map(ToString::to_string);
        let all: Vec<_> = all.collect();
        format!("expected one of {}; got {name}\n", all.join(", "))
    })
}

/// An answer for whoever waited that long.
pub(super) fn late(waited: Duration) -> Answer {
    let seconds = waited.as_secs();
    Answer::text(
        StatusCode::SERVICE_UNAVAILABLE,
        format!("the daemon did not answer within {seconds} s; its log may say why\n"),
    )
}

fn health(report: &Report) -> String {
    let problems = report.problems();
    match problems.is_empty() {
        true => "ok\n".to_owned(),
        false => {
            let lines: String = problems.iter().map(|p| format!("{p}\n")).collect();
            format!("degraded\n{lines}")
        }
    }
}

fn text(body: String) -> Answer {
    Answer::text(StatusCode::OK, body)
}

fn json(report: &Report) -> Answer {
    match serde_json::to_string_pretty(report) {
        Ok(body) => Answer::json(body + "\n"),
        Err(error) => Answer::text(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;
    use warp::http::Request;

    use crate::http_server;

    use super::super::socket::tests::Fake;
    use super::*;

    async fn start(control: Fake) -> SocketAddr {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        drop(listener);
        tokio::spawn(serve(address, Arc::new(control), Warnings::default()));
        address
    }

    async fn ask(address: SocketAddr, request: &str) -> String {
        let mut stream = loop {
            match TcpStream::connect(address).await {
                Ok(stream) => break stream,
                Err(_) => tokio::task::yield_now().await,
            }
        };
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        let _ = stream.read_to_string(&mut answer).await;
        answer
    }

    async fn get(address: SocketAddr, path: &str) -> String {
        let request =
            format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
        ask(address, &request).await
    }

    #[tokio::test]
    async fn what_can_be_read_is_served_and_no_password() {
        let address = start(Fake::default()).await;
        for (path, part) in [
            ("/status", "Warnings"),
            ("/", "<!doctype html>"),
            ("/metrics", "weave_connections{state=\"established\""),
            ("/status/peers", "node2"),
            ("/status/settings", "WEAVE_MTU"),
            ("/report", "\"version\""),
            ("/healthz", "degraded\n"),
        ] {
            let answer = get(address, path).await;
            assert!(answer.starts_with("HTTP/1.1 200"), "{path}: {answer}");
            assert!(answer.contains(part), "{path}: {answer}");
            assert!(!answer.contains("hunter2"), "{path}: {answer}");
        }
        let answer = get(address, "/report").await;
        let (_, body) = answer.split_once("\r\n\r\n").unwrap();
        let report: Report = serde_json::from_str(body).unwrap();
        assert_eq!(report, super::super::report::examples::report());
    }

    #[tokio::test]
    async fn lists_of_what_other_hosts_have_are_made_only_where_they_are_asked_for() {
        let fake = Arc::new(Fake::default());
        let routes = routes(fake.clone());
        for (path, sections) in [
            ("/status", Section::short()),
            ("/metrics", Section::short()),
            ("/healthz", Section::short()),
            ("/status/endpoints", vec![Section::Endpoints]),
            (
                "/report?only=ipam,networks",
                vec![Section::Ipam, Section::Networks],
            ),
            ("/report", Section::value_variants().to_vec()),
        ] {
            let request = Request::get(path).body(String::new());
            let (status, _) = http_server::respond(&routes, request.unwrap()).await;
            assert_eq!(status, StatusCode::OK, "{path}");
            assert_eq!(*fake.sections.lock().unwrap(), sections, "{path}");
        }
        let request = Request::get("/report?only=all").body(String::new());
        let (status, _) = http_server::respond(&routes, request.unwrap()).await;
        assert_eq!(status, StatusCode::NOT_FOUND);
    }

    #[tokio::test]
    async fn a_page_of_another_name_reads_nothing_and_none_shows_this_one_in_a_frame() {
        let address = start(Fake::default()).await;
        for host in [
            "evil.example",
            "evil.example:6782",
            "127.0.0.1.evil.example",
            "",
        ] {
            let request =
                format!("GET /report HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
            let answer = ask(address, &request).await;
            assert!(answer.starts_with("HTTP/1.1 403"), "{host}: {answer}");
        }
        let own = nix::unistd::gethostname().unwrap();
        let own = own.to_string_lossy();
        for host in ["127.0.0.1:6782", "[::1]:6782", "LOCALHOST", &own] {
            assert!(is_this_host(Some(host)), "{host}");
        }
        let page = get(address, "/").await.to_lowercase();
        assert!(page.contains("frame-ancestors 'none'") && page.contains("x-frame-options: deny"));
    }

    #[tokio::test]
    async fn everything_else_is_refused() {
        let address = start(Fake::default()).await;
        let head = "HTTP/1.1\r\nHost: [::1]:6782\r\nConnection: close\r\n";
        for (request, status) in [
            (format!("GET /etc/passwd {head}\r\n"), "404"),
            (format!("GET /status/secrets {head}\r\n"), "404"),
            (
                format!("POST /connect {head}Content-Length: 2\r\n\r\n{{}}"),
                "405",
            ),
            (
                format!("DELETE /report {head}Content-Length: 0\r\n\r\n"),
                "405",
            ),
            (
                format!("POST /connect {head}Content-Length: 99999999\r\n\r\n"),
                "405",
            ),
            (
                format!("POST /connect {head}Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n"),
                "405",
            ),
            (format!("GET /{} {head}\r\n", "x".repeat(20_000)), "4"),
            ("nonsense\r\n\r\n".to_owned(), "400"),
        ] {
            let answer = ask(address, &request).await;
            assert!(
                answer.starts_with(&format!("HTTP/1.1 {status}")),
                "{request}: {answer}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_daemon_that_hangs_is_reported_as_degraded() {
        let fake = Fake {
            hangs: true,
            ..Fake::default()
        };
        let routes = routes(Arc::new(fake));
        let ask = async |path: &str| {
            let request = Request::get(path).body(String::new());
            http_server::respond(&routes, request.unwrap()).await
        };
        let (status, body) = ask("/healthz").await;
        assert_eq!(status, StatusCode::OK);
        assert!(body.starts_with(b"degraded\n"), "{body:?}");
        let (status, _) = ask("/status").await;
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
    }

    #[tokio::test]
    async fn a_silent_client_blocks_nobody_and_a_port_in_use_is_tried_again() {
        let taken = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = taken.local_addr().unwrap();
        let warnings = Warnings::default();
        tokio::spawn(serve(address, Arc::new(Fake::default()), warnings.clone()));
        while warnings.all().is_empty() {
            tokio::task::yield_now().await;
        }
        assert!(
            warnings.all()[0].what.contains("in use"),
            "{:?}",
            warnings.all()
        );
        drop(taken);
        tokio::time::pause();
        tokio::time::advance(serve::RETRY + Duration::from_millis(10)).await;
        tokio::time::resume();
        while !warnings.all().is_empty() {
            tokio::task::yield_now().await;
        }
        let _silent = TcpStream::connect(address).await.unwrap();
        assert!(get(address, "/healthz").await.starts_with("HTTP/1.1 200"));
    }
}
