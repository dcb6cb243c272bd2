//! Tests that send raw HTTP through the proxy to a fake Docker daemon that records its requests.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use weave_common::paths::Paths;
use weave_config::Settings;

use super::forward::{MAX_HEAD_SIZE, forward};
use super::*;

const CREATE: &str = "POST /v1.41/containers/create?name=db HTTP/1.1\r\nHost: d\r\n";

/// A fake Docker daemon and a factory for proxies in front of it.
struct Fixture {
    dir: tempfile::TempDir,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Fixture {
    fn without_engine() -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("run")).unwrap();
        let requests = Arc::default();
        Self { dir, requests }
    }

    fn new() -> Self {
        Self::with_slow_engine(Duration::ZERO)
    }

    /// Starts a fake daemon that delays its responses about networks by `pause`.
    fn with_slow_engine(pause: Duration) -> Self {
        let fixture = Self::without_engine();
        let listener = UnixListener::bind(fixture.dir.path().join("run/docker.sock")).unwrap();
        let requests = Arc::clone(&fixture.requests);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(serve_fake(client, Arc::clone(&requests), pause));
            }
        });
        fixture
    }

    fn proxy(&self) -> Proxy {
        self.proxy_with(Settings::default())
    }

    fn proxy_with(&self, mut settings: Settings) -> Proxy {
        settings.no_multicast_route = true;
        Proxy::new(settings, Paths::below(self.dir.path()))
    }

    /// Connects to the proxy as a client.
    fn connect(&self) -> UnixStream {
        let (client, server) = UnixStream::pair().unwrap();
        let proxy = self.proxy();
        tokio::spawn(async move { forward(server, &proxy.rewriter, || Duration::MAX).await });
        client
    }

    /// Sends `request` and returns everything that the proxy sends back.
    async fn exchange(&self, request: &[u8]) -> String {
        let (mut reader, mut writer) = self.connect().into_split();
        let request = request.to_vec();
        let writing = tokio::spawn(async move {
            let _ = writer.write_all(&request).await;
            writer
        });
        let mut response = Vec::new();
        let reading = reader.read_to_end(&mut response);
        let _ = tokio::time::timeout(Duration::from_secs(20), reading).await;
        drop(writing);
        String::from_utf8_lossy(&response).into_owned()
    }

    fn requests(&self) -> Vec<String> {
        let requests = self.requests.lock().unwrap();
        // Ignore the proxy's own read-only requests.
        let changes = |call: &&String| !call.contains("_ping") && !call.starts_with("GET /v1.41/");
        requests.iter().filter(changes).cloned().collect()
    }
}

/// Reads a request. Returns its head, its body including any chunk framing, and the bytes after it,
/// or `None` at EOF.
async fn request(client: &mut UnixStream) -> Option<(String, Vec<u8>, Vec<u8>)> {
    let mut input = Vec::new();
    loop {
        let head = input.windows(4).position(|end| end == b"\r\n\r\n");
        if let Some(head) = head.map(|at| at + 4) {
            let text = String::from_utf8(input[..head].to_vec()).unwrap();
            let lower = text.to_ascii_lowercase();
            let length = lower
                .lines()
                .find_map(|line| line.strip_prefix("content-length: "));
            let length = length.map_or(0, |length| length.parse::<usize>().unwrap());
            let is_chunked = lower.contains("transfer-encoding: chunked");
            let is_whole = if is_chunked {
                input.ends_with(b"\r\n0\r\n\r\n")
            } else {
                input.len() >= head + length
            };
            if is_whole {
                let mut body = input.split_off(head);
                let after = body.split_off(if is_chunked { body.len() } else { length });
                return Some((text, body, after));
            }
        }
        if client.read_buf(&mut input).await.unwrap_or(0) == 0 {
            return None;
        }
    }
}

/// Serves one connection of the fake daemon with canned responses.
async fn serve_fake(mut client: UnixStream, requests: Arc<Mutex<Vec<String>>>, pause: Duration) {
    while let Some((head, payload, after)) = request(&mut client).await {
        let (call, fields) = head.split_once(" HTTP/1.1").unwrap();
        let text = String::from_utf8_lossy(&payload).into_owned();
        requests
            .lock()
            .unwrap()
            .push(format!("{call} {text}").trim_end().to_owned());
        let target = call.split(' ').nth(1).unwrap();
        let path = target.trim_start_matches("/v1.41");
        let json = |status, body: &str| {
            let length = body.len();
            format!(
                "HTTP/1.1 {status} X\r\nApi-Version: 1.41\r\nContent-Length: {length}\r\n\r\n{body}"
            )
        };
        if path.starts_with("/networks") {
            tokio::time::sleep(pause).await;
        }
        let response = match path.split('?').next().unwrap() {
            "/networks" => json(200, r#"[{"Name":"weave","Driver":"weavemesh"}]"#),
            "/networks/weave" => json(200, r#"{"Name":"weave","Driver":"weavemesh"}"#),
            "/networks/weave-10.9.0.0-16/connect" => json(500, r#"{"message":"no room"}"#),
            "/containers/create" => json(201, r#"{"Id":"c1","Warnings":[]}"#),
            "/containers/c1/json" => json(
                200,
                r#"{"HostConfig":{"Binds":null,"DnsSearch":["x.y"],"Links":null,"NetworkMode":"weave"},
                    "NetworkSettings":{"IPAddress":"","IPPrefixLen":0,"MacAddress":"","Networks":{"weave":
                    {"IPAddress":"10.32.0.1","IPPrefixLen":12,"MacAddress":"02:00","Links":["db:sql"]}}}}"#,
            ),
            "/echo" => format!(
                "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n{:x}\r\n{text}\r\n0\r\nX-T: 1\r\n\r\n",
                payload.len()
            ),
            // Hijacked connections, without and with an upgrade.
            "/attach" | "/upgrade" => {
                let head = match path {
                    "/attach" => "HTTP/1.1 200 OK\r\nContent-Type: x/raw\r\n\r\n",
                    _ => "HTTP/1.1 101 UPGRADED\r\nConnection: Upgrade\r\n\r\n",
                };
                client.write_all(head.as_bytes()).await.unwrap();
                let mut input = after;
                client.read_to_end(&mut input).await.unwrap();
                client.write_all(b"got: ").await.unwrap();
                client.write_all(&input).await.unwrap();
                return;
            }
            "/hang" => std::future::pending().await,
            _ => json(200, "{}"),
        };
        client.write_all(response.as_bytes()).await.unwrap();
        if fields.contains("\r\nConnection: close\r\n") {
            return;
        }
    }
}

fn post(head: &str, body: &str) -> Vec<u8> {
    format!("{head}Content-Length: {}\r\n\r\n{body}", body.len()).into_bytes()
}

#[tokio::test]
async fn requests_pass_through_unchanged_one_per_connection() {
    let fixture = Fixture::new();
    let response = |text: &str| {
        let length = text.len();
        format!(
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n{length:x}\r\n{text}\r\n0\r\nX-T: 1\r\n\r\n"
        )
    };
    let head = "POST /v1.41/echo HTTP/1.1\r\nConnection: keep-alive\r\n";
    for text in ["one", &"x".repeat(3_000_000)] {
        assert!(fixture.exchange(&post(head, text)).await == response(text));
    }
    let chunks = "5;x=y\r\nhello\r\n0\r\n\r\n";
    let request = format!("{head}Transfer-Encoding: chunked\r\n\r\n{chunks}");
    assert_eq!(fixture.exchange(request.as_bytes()).await, response(chunks));
    // A second request on the same connection would bypass inspection, so it must not be served.
    let both = [post(head, "one"), post(CREATE, "{}")].concat();
    assert_eq!(fixture.exchange(&both).await, response("one"));
    assert_eq!(fixture.requests().len(), 4);
}

#[tokio::test]
async fn hijacked_connections_support_half_close() {
    let fixture = Fixture::new();
    for path in ["/attach", "/upgrade"] {
        let mut client = fixture.connect();
        // Input may arrive before the response.
        let request = format!("POST {path} HTTP/1.1\r\nContent-Length: 0\r\n\r\nearly ");
        client.write_all(request.as_bytes()).await.unwrap();
        client.write_all(b"and late").await.unwrap();
        client.shutdown().await.unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        let (_, output) = response.split_once("\r\n\r\n").unwrap();
        assert_eq!(output, "got: early and late", "{path}");
    }
}

#[tokio::test]
async fn create_request_is_rewritten_before_it_reaches_docker() {
    let fixture = Fixture::new();
    let mut client = fixture.connect();
    // Send a chunked body, after waiting for `100 Continue`.
    let head = format!("{CREATE}Expect: 100-continue\r\nTransfer-Encoding: chunked\r\n\r\n");
    client.write_all(head.as_bytes()).await.unwrap();
    let mut interim = [0; 25];
    client.read_exact(&mut interim).await.unwrap();
    assert_eq!(&interim, b"HTTP/1.1 100 Continue\r\n\r\n");
    client
        .write_all(b"11\r\n{\"Image\":\"busybox\r\n2\r\n\"}\r\n0\r\n\r\n")
        .await
        .unwrap();
    client.shutdown().await.unwrap();
    let mut response = String::new();
    client.read_to_string(&mut response).await.unwrap();
    assert!(response.contains(r#"{"Id":"c1","#), "{response}");
    let requests = fixture.requests();
    let (call, body) = requests[0].rsplit_once(' ').unwrap();
    assert_eq!(call, "POST /v1.41/containers/create?name=db");
    assert!(body.contains(r#""NetworkMode":"weave""#), "{body}");
    let option = r#""weave":{"DriverOpts":{"works.weave.multicast":"false"}}"#;
    assert!(body.contains(option), "{body}");
}

#[tokio::test(start_paused = true)]
async fn slow_network_lookup_does_not_time_out() {
    // A swarm manager may spend up to 20 s looking for its leader.
    let fixture = Fixture::with_slow_engine(Duration::from_secs(18));
    let response = fixture.exchange(&post(CREATE, "{}")).await;
    assert!(response.starts_with("HTTP/1.1 201 "), "{response}");
}

#[tokio::test]
async fn settings_at_start_are_refused() {
    let fixture = Fixture::new();
    let head = "POST /v1.23/containers/c1/start HTTP/1.1\r\nConnection: close\r\n";
    let response = fixture.exchange(&post(head, r#"{"Binds":[]}"#)).await;
    assert!(response.starts_with("HTTP/1.1 400"), "{response}");
    assert_eq!(fixture.requests(), [""; 0]);

    fixture.exchange(&post(head, "{}")).await;
    let call = "POST /v1.23/containers/c1/start {}".to_owned();
    assert_eq!(fixture.requests().last(), Some(&call));
}

#[tokio::test]
async fn container_is_removed_if_a_network_cannot_be_connected() {
    let fixture = Fixture::new();
    let body = r#"{"Env":["WEAVE_CIDR=net:default 10.9.0.1/16"]}"#;
    let response = fixture.exchange(&post(CREATE, body)).await;
    assert!(response.starts_with("HTTP/1.1 500"), "{response}");
    assert!(response.contains("no room"), "{response}");
    let calls = fixture.requests().join("\n");
    assert!(calls.contains("POST /v1.41/networks/create"), "{calls}");
    assert!(calls.contains(r#""IPv4Address":"10.9.0.1""#), "{calls}");
    assert!(
        calls.ends_with("DELETE /v1.41/containers/c1?force=true"),
        "{calls}"
    );
}

#[tokio::test]
async fn inspect_reports_the_address_and_invalid_json_is_forwarded() {
    let fixture = Fixture::new();
    let inspect = b"GET /containers/c1/json HTTP/1.1\r\nConnection: close\r\n\r\n";
    let mut client = fixture.connect();
    client.write_all(inspect).await.unwrap();
    client.shutdown().await.unwrap();
    let mut response = String::new();
    client.read_to_string(&mut response).await.unwrap();
    assert_eq!(response.matches("10.32.0.1").count(), 2, "{response}");

    let mut client = fixture.connect();
    client.write_all(&post(CREATE, "{nonsense")).await.unwrap();
    client.shutdown().await.unwrap();
    client.read_to_string(&mut response).await.unwrap();
    assert!(fixture.requests().last().unwrap().ends_with("{nonsense"));
}

#[tokio::test]
async fn link_is_removed_by_recreating_the_endpoint() {
    let fixture = Fixture::new();
    let unlink = async |alias| {
        let request = format!(
            "DELETE /v1.41/containers/c1/{alias}?link=1 HTTP/1.1\r\nConnection: close\r\n\r\n"
        );
        let mut client = fixture.connect();
        client.write_all(request.as_bytes()).await.unwrap();
        client.shutdown().await.unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        response
    };
    assert!(unlink("sql").await.starts_with("HTTP/1.1 204 "));
    assert_eq!(
        fixture.requests(),
        [
            r#"POST /v1.41/networks/weave/disconnect {"Container":"c1"}"#,
            r#"POST /v1.41/networks/weave/connect {"Container":"c1","EndpointConfig":{"Links":[]}}"#,
        ]
    );
    // An unknown link may exist on the default bridge, so the request goes to Docker.
    unlink("db").await;
    assert!(
        fixture
            .requests()
            .last()
            .unwrap()
            .starts_with("DELETE /v1.41/containers/c1/db")
    );
}

#[tokio::test]
async fn hostile_clients_get_clear_errors() {
    let fixture = Fixture::new();
    let endless = format!("GET / HTTP/1.1\r\nX: {}\r\n", "x".repeat(MAX_HEAD_SIZE));
    let large = format!(
        "{CREATE}Content-Length: 9000000\r\n\r\n{}",
        " ".repeat(9_000_000)
    );
    for (request, status) in [
        ("hello\r\n\r\n", "400"),
        (&endless, "431"),
        (&large, "413"),
        (
            &String::from_utf8(post(CREATE, r#"{"Env":["WEAVE_CIDR=x"]}"#)).unwrap(),
            "400",
        ),
    ] {
        let response = fixture.exchange(request.as_bytes()).await;
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status} ")),
            "{status}: {response}"
        );
        assert!(
            response.contains(r#"{"message":"weave proxy: "#),
            "{response}"
        );
    }
    assert_eq!(fixture.requests(), [""; 0]);
    let response = Fixture::without_engine()
        .exchange(b"GET /info HTTP/1.1\r\n\r\n")
        .await;
    assert!(response.starts_with("HTTP/1.1 502"), "{response}");
}

#[tokio::test(start_paused = true)]
async fn idle_and_slow_clients_time_out() {
    let fixture = Fixture::without_engine();
    let (mut client, server) = tokio::io::duplex(1024);
    let proxy = fixture.proxy();
    let idle_timeout = || Duration::from_secs(60);
    let idle = forward(server, &proxy.rewriter, idle_timeout);
    tokio::time::timeout(Duration::from_secs(70), idle)
        .await
        .unwrap();
    assert_eq!(client.read(&mut [0; 8]).await.unwrap(), 0);

    let (mut client, server) = tokio::io::duplex(1024);
    client.write_all(b"GET / HT").await.unwrap();
    let proxy = fixture.proxy();
    let slow = forward(server, &proxy.rewriter, idle_timeout);
    tokio::time::timeout(Duration::from_secs(20), slow)
        .await
        .unwrap();
    let mut response = String::new();
    client.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 408"), "{response}");
}

#[tokio::test]
async fn proxy_listens_only_while_enabled() {
    let fixture = Fixture::new();
    let proxy = fixture.proxy();
    let (want, wanted) = watch::channel(false);
    let serving = tokio::spawn(proxy.clone().serve(wanted));
    assert_eq!(proxy.status(), None);
    want.send(true).unwrap();
    let socket = fixture.dir.path().join("run/weave/weave.sock");
    let mut client = loop {
        match UnixStream::connect(&socket).await {
            Ok(client) => break client,
            Err(_) => tokio::task::yield_now().await,
        }
    };
    client
        .write_all(b"GET /hang HTTP/1.1\r\n\r\n")
        .await
        .unwrap();
    while fixture.requests().is_empty() {
        tokio::task::yield_now().await;
    }
    let status = proxy.status().unwrap();
    assert_eq!((status.connections, &status.listeners[0].error), (1, &None));
    want.send(false).unwrap();
    assert_eq!(client.read(&mut [0; 8]).await.unwrap(), 0);
    while socket.exists() {
        tokio::task::yield_now().await;
    }
    assert_eq!(proxy.status(), None);
    drop(want);
    serving.await.unwrap();
}

/// Returns the error from listening on a non-local address.
async fn listen_error(fixture: &Fixture, mut settings: Settings) -> String {
    settings.proxy_listen = vec!["tcp://192.0.2.1:1".parse().unwrap()];
    let proxy = fixture.proxy_with(settings);
    let (_want, wanted) = watch::channel(true);
    let serving = tokio::spawn(proxy.clone().serve(wanted));
    loop {
        let error = proxy
            .status()
            .and_then(|mut status| status.listeners.remove(0).error);
        match error {
            Some(error) if error != ListenerStatus::STARTING => {
                serving.abort();
                return error;
            }
            _ => tokio::task::yield_now().await,
        }
    }
}

#[tokio::test]
async fn non_loopback_address_requires_client_certificates() {
    let fixture = Fixture::new();
    let files = tls::tests::files(fixture.dir.path());
    let mut settings = Settings::default();
    settings.tlscacert = files.authority;
    settings.tlscert = Some(files.certificate);
    settings.tlskey = Some(files.key);
    // The security check passes. The bind then fails, as this is a documentation address.
    let served = listen_error(&fixture, settings.clone()).await;
    assert!(
        served.contains("Cannot assign requested address"),
        "{served}"
    );
    settings.tlscacert = None;
    let mut without_tls = Settings::default();
    without_tls.no_detect_tls = true;
    for settings in [without_tls, settings.clone()] {
        let error = listen_error(&fixture, settings).await;
        assert!(error.contains("root on this host"), "{error}");
    }
    settings.tlskey = None;
    let missing = listen_error(&fixture, settings).await;
    assert!(missing.starts_with("--tlskey is missing"), "{missing}");
}
