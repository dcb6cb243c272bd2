//! The read-only HTTP status server, for operators, monitoring systems and browsers.

use std::convert::Infallible;
use std::fmt::Display;
use std::future::ready;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use serde::Deserialize;
use thiserror::Error;
use tokio::time::{Instant, sleep, timeout};
use warp::Filter;
use warp::http::StatusCode;
use warp::reject::{InvalidQuery, MethodNotAllowed, Reject, Rejection};
use weave_common::task::run_blocking;
use weave_common::throttle::Throttle;
use weave_common::types::DnsName;
use weave_common::warnings::{Code, Warning, WarningSource};
use weave_linux::tcp;

use super::render::{self, Section, Style};
use super::serve::{self, HttpResponse, Routes};
use super::{Report, ReportSource, metrics};
use crate::guides;

/// Timeout for building the response to a request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the supervisor may take to close its copy of the listener for the previous address.
const RELEASE_TIME: Duration = Duration::from_secs(1);

/// The status page, which polls `/report`.
const PAGE: &str = include_str!("page.html");

/// Serves the status page, `/status`, `/report`, `/metrics` and `/healthz` until the future is
/// dropped. If binding fails, sets `failure` and retries.
///
/// Requests may use one of `names`, besides an IP address, `localhost` and the hostname.
pub(crate) async fn serve(
    address: SocketAddr,
    names: Vec<DnsName>,
    source: Arc<impl ReportSource>,
    failure: WarningSource,
) {
    let started = Instant::now();
    let listener = loop {
        match tcp::listen("status", address) {
            Ok(listener) => break listener,
            Err(_) if started.elapsed() < RELEASE_TIME => sleep(RELEASE_TIME / 20).await,
            Err(error) => {
                let message = format!("the status server failed to listen on {address}: {error}");
                let remedy = "free the address, or choose another with `weave launch --status-addr`; the \
                              daemon keeps retrying";
                failure.set(Warning::new(Code::LISTEN_FAILED, message, remedy));
                sleep(serve::BIND_RETRY_DELAY).await;
            }
        }
    };
    failure.clear();

    tracing::info!("status server listening on http://{address}/status");
    let throttle = Throttle::new("the status server");
    serve::serve(listener.socket, routes(source, names), Some(throttle)).await
}

fn routes(source: Arc<impl ReportSource>, names: Vec<DnsName>) -> Routes {
    let host_check = warp::header::optional("host").and_then(move |host: Option<String>| {
        if is_this_host(host.as_deref(), &names) {
            ready(Ok(()))
        } else {
            ready(Err(warp::reject::custom(InvalidHost)))
        }
    });
    let reading = warp::get().or(warp::head()).unify();

    host_check
        .untuple_one()
        .and(reading)
        .and(read_only_routes(source, STATUS_TIMEOUT))
        .recover(rejection_response)
        .unify()
        .boxed()
}

/// Rejection for a request whose `Host` header does not name this host.
#[derive(Debug)]
struct InvalidHost;

impl Reject for InvalidHost {}

async fn rejection_response(rejection: Rejection) -> Result<HttpResponse, Infallible> {
    let (status, text) = if rejection.find::<InvalidHost>().is_some() {
        let text = "invalid Host header: use an IP address, or allow the name with \
                    `weave launch --status-names NAME`\n";
        (StatusCode::FORBIDDEN, text)
    } else if rejection.find::<MethodNotAllowed>().is_some() {
        let text = "the status server is read-only; use the `weave` command as root\n";
        (StatusCode::METHOD_NOT_ALLOWED, text)
    } else if rejection.find::<InvalidQuery>().is_some() {
        let text = "invalid query; try /report?only=SECTION,... or /status?colour=true\n";
        (StatusCode::BAD_REQUEST, text)
    } else {
        let text = "not found; try /, /status, /status/SECTION, /report, /metrics or /healthz\n";
        (StatusCode::NOT_FOUND, text)
    };
    Ok(HttpResponse::text(status, text))
}

/// Returns whether a `Host` header names this host.
///
/// This prevents DNS rebinding, in which a web page points its own domain at this host's address so
/// that the browser lets it read the responses.
fn is_this_host(host: Option<&str>, names: &[DnsName]) -> bool {
    // Browsers always send the header.
    let Some(host) = host else { return true };

    // An IP address cannot be rebound.
    let name = without_port(host);
    let in_brackets = name
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    if in_brackets.unwrap_or(name).parse::<IpAddr>().is_ok() {
        return true;
    }

    if name
        .parse::<DnsName>()
        .is_ok_and(|name| names.contains(&name))
    {
        return true;
    }

    let hostname = nix::unistd::gethostname().unwrap_or_default();
    let qualified = hostname.to_string_lossy();
    let unqualified = qualified.split('.').next().unwrap_or_default();
    ["localhost", &qualified, unqualified]
        .into_iter()
        .any(|own| !own.is_empty() && own.eq_ignore_ascii_case(name))
}

fn without_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    }
}

/// Returns the read-only routes, which the control socket also serves.
pub(crate) fn read_only_routes(source: Arc<impl ReportSource>, report_timeout: Duration) -> Routes {
    let style = warp::query().map(|query: StyleQuery| {
        if query.colour {
            Style::Coloured
        } else {
            Style::Plain
        }
    });

    // Each path selects a view of the report.
    let health = warp::path!("healthz").map(|| Ok(View::Health));
    let metrics = warp::path!("metrics").map(|| Ok(View::Metrics));
    let report = warp::path!("report")
        .and(warp::query())
        .map(|query: ReportQuery| query.sections().map(View::Json));
    let overview = warp::path!("status")
        .and(style)
        .map(|style| Ok(View::Overview(style)));
    let table = warp::path!("status" / String)
        .and(style)
        .map(|name: String, style| section(&name).map(|section| View::Table(section, style)));
    let view = health
        .or(metrics)
        .unify()
        .or(report)
        .unify()
        .or(overview)
        .unify()
        .or(table)
        .unify();

    let views = view.then(move |view: Result<View, UnknownSection>| {
        let source = Arc::clone(&source);
        async move {
            match view {
                Ok(view) => view.respond(&*source, report_timeout).await,
                Err(error) => HttpResponse::text(StatusCode::NOT_FOUND, format!("{error}\n")),
            }
        }
    });
    let page = warp::path::end().map(|| HttpResponse::html(PAGE));
    let help = warp::path("help").and(warp::path::tail()).map(guide);
    page.or(help).unify().or(views).unify().boxed()
}

fn guide(subject: warp::path::Tail) -> HttpResponse {
    match guides::text(subject.as_str()) {
        Some(guide) => text(guide),
        None => HttpResponse::text(StatusCode::NOT_FOUND, "unknown subject\n"),
    }
}

/// The query of `/status`.
#[derive(Deserialize)]
struct StyleQuery {
    #[serde(default)]
    colour: bool,
}

/// The query of `/report`.
#[derive(Deserialize)]
struct ReportQuery {
    /// Section names, separated by commas.
    only: Option<String>,
}

impl ReportQuery {
    fn sections(&self) -> Result<Vec<Section>, UnknownSection> {
        match &self.only {
            Some(only) => only.split(',').map(section).collect(),
            None => Ok(Section::value_variants().to_vec()),
        }
    }
}

/// A representation of the report.
enum View {
    Health,
    Metrics,
    Json(Vec<Section>),
    Overview(Style),
    Table(Section, Style),
}

impl View {
    async fn respond(&self, source: &impl ReportSource, report_timeout: Duration) -> HttpResponse {
        let sections = match self {
            Self::Health | Self::Metrics | Self::Overview(_) => Section::short(),
            Self::Json(sections) => sections.clone(),
            Self::Table(section, _) => vec![*section],
        };

        let Ok(report) = timeout(report_timeout, source.report(&sections)).await else {
            let response = timed_out(report_timeout);
            return match self {
                // A health check always succeeds, and has its result in the body.
                Self::Health => text(format!("degraded\n{}", response.body)),
                _ => response,
            };
        };

        // Rendering every container of a large cluster would stall the worker thread.
        if sections.iter().any(|section| section.is_large()) {
            run_blocking(|| self.render(&report))
        } else {
            self.render(&report)
        }
    }

    fn render(&self, report: &Report) -> HttpResponse {
        match self {
            Self::Health => text(health(report)),
            Self::Metrics => match metrics::page(report) {
                Ok(page) => HttpResponse::metrics(page),
                Err(error) => internal_error(error),
            },
            Self::Json(_) => match serde_json::to_string_pretty(report) {
                Ok(json) => HttpResponse::json(json + "\n"),
                Err(error) => internal_error(error),
            },
            Self::Overview(style) => text(render::overview(report, *style)),
            Self::Table(section, style) => text(render::section(report, *section, *style)),
        }
    }
}

/// A request named a section that does not exist.
#[derive(Debug, Error)]
#[error("unknown section {0}: expected one of {names}", names = section_names())]
struct UnknownSection(String);

fn section(name: &str) -> Result<Section, UnknownSection> {
    Section::from_str(name, false).map_err(|_| UnknownSection(name.to_owned()))
}

fn section_names() -> String {
    let sections = Section::value_variants().iter();
    let names: Vec<_> = sections.map(ToString::to_string).collect();
    names.join(", ")
}

/// Returns the response to a request that timed out after `waited`.
pub(crate) fn timed_out(waited: Duration) -> HttpResponse {
    let seconds = waited.as_secs();
    HttpResponse::text(
        StatusCode::SERVICE_UNAVAILABLE,
        format!("the daemon did not respond within {seconds} s; check its log\n"),
    )
}

fn health(report: &Report) -> String {
    let problems = &report.warnings;
    if problems.is_empty() {
        return "ok\n".to_owned();
    }

    let lines: String = problems.iter().map(|p| format!("{p}\n")).collect();
    format!("degraded\n{lines}")
}

fn text(body: String) -> HttpResponse {
    HttpResponse::text(StatusCode::OK, body)
}

fn internal_error(error: impl Display) -> HttpResponse {
    let text = format!("failed to encode the report: {error}\n");
    HttpResponse::text(StatusCode::INTERNAL_SERVER_ERROR, text)
}

#[cfg(test)]
mod tests {
    use weave_common::warnings::Warnings;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};
    use warp::http::Request;
    use weave_common::http_server;

    use super::*;
    use crate::control::socket::tests::Fake;

    async fn start(source: Fake) -> SocketAddr {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        drop(listener);
        tokio::spawn(serve(
            address,
            Vec::new(),
            Arc::new(source),
            Warnings::default().source(""),
        ));
        address
    }

    async fn send(address: SocketAddr, request: &str) -> String {
        let mut stream = loop {
            match TcpStream::connect(address).await {
                Ok(stream) => break stream,
                Err(_) => tokio::task::yield_now().await,
            }
        };
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        let _ = stream.read_to_string(&mut response).await;
        response
    }

    async fn get(address: SocketAddr, path: &str) -> String {
        let request =
            format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
        send(address, &request).await
    }

    #[tokio::test]
    async fn all_paths_are_served_without_the_password() {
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
            let response = get(address, path).await;
            assert!(response.starts_with("HTTP/1.1 200"), "{path}: {response}");
            assert!(response.contains(part), "{path}: {response}");
            assert!(!response.contains("hunter2"), "{path}: {response}");
        }
        let response = get(address, "/report").await;
        let (_, body) = response.split_once("\r\n\r\n").unwrap();
        let report: Report = serde_json::from_str(body).unwrap();
        assert_eq!(report, super::super::report::examples::report());
    }

    #[tokio::test]
    async fn large_sections_are_built_only_on_request() {
        let fake = Arc::new(Fake::default());
        let routes = routes(fake.clone(), Vec::new());
        for (path, sections) in [
            ("/status", Section::short()),
            ("/metrics", Section::short()),
            ("/healthz", Section::short()),
            ("/status/endpoints", vec![Section::Endpoints]),
            (
                "/report?only=ipam,networks",
                vec![Section::Ipam, Section::Networks],
            ),
            (
                "/report?only=networks%2Cipam",
                vec![Section::Networks, Section::Ipam],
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
    async fn dns_rebinding_and_framing_are_prevented() {
        let address = start(Fake::default()).await;
        for host in [
            "evil.example",
            "evil.example:6782",
            "127.0.0.1.evil.example",
            "",
        ] {
            let request =
                format!("GET /report HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
            let response = send(address, &request).await;
            assert!(response.starts_with("HTTP/1.1 403"), "{host}: {response}");
        }
        let own = nix::unistd::gethostname().unwrap();
        let own = own.to_string_lossy();
        for host in ["127.0.0.1:6782", "[::1]:6782", "LOCALHOST", &own] {
            assert!(is_this_host(Some(host), &[]), "{host}");
        }
        let names = ["h1.example.com".parse().unwrap()];
        assert!(is_this_host(Some("H1.example.com.:6782"), &names));
        assert!(!is_this_host(Some("h1.example.com.evil.example"), &names));
        let page = get(address, "/").await.to_lowercase();
        assert!(page.contains("frame-ancestors 'none'") && page.contains("x-frame-options: deny"));
    }

    #[tokio::test]
    async fn invalid_requests_are_rejected() {
        let address = start(Fake::default()).await;
        let head = "HTTP/1.1\r\nHost: [::1]:6782\r\nConnection: close\r\n";
        for (request, status) in [
            (format!("GET /etc/passwd {head}\r\n"), "404"),
            (format!("GET /status?colour=red {head}\r\n"), "400"),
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
            let response = send(address, &request).await;
            assert!(
                response.starts_with(&format!("HTTP/1.1 {status}")),
                "{request}: {response}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_daemon_that_hangs_is_reported_as_degraded() {
        let fake = Fake {
            hangs: true,
            ..Fake::default()
        };
        let routes = routes(Arc::new(fake), Vec::new());
        let send = async |path: &str| {
            let request = Request::get(path).body(String::new());
            http_server::respond(&routes, request.unwrap()).await
        };
        let (status, body) = send("/healthz").await;
        assert_eq!(status, StatusCode::OK);
        assert!(body.starts_with(b"degraded\n"), "{body:?}");
        let (status, _) = send("/status").await;
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
    }

    #[tokio::test]
    async fn bind_is_retried_and_idle_clients_do_not_block_others() {
        let taken = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = taken.local_addr().unwrap();
        let warnings = Warnings::default();
        tokio::spawn(serve(
            address,
            Vec::new(),
            Arc::new(Fake::default()),
            warnings.source("status address"),
        ));
        while warnings.all().is_empty() {
            tokio::task::yield_now().await;
        }
        assert!(
            warnings.all()[0].message.contains("in use"),
            "{:?}",
            warnings.all()
        );
        drop(taken);
        tokio::time::pause();
        tokio::time::advance(serve::BIND_RETRY_DELAY + Duration::from_millis(10)).await;
        tokio::time::resume();
        while !warnings.all().is_empty() {
            tokio::task::yield_now().await;
        }
        let _silent = TcpStream::connect(address).await.unwrap();
        assert!(get(address, "/healthz").await.starts_with("HTTP/1.1 200"));
    }
}
