//! What Traefik, Prometheus, vmagent, the Python SDK and `docker ps` require of the API.

use std::collections::BTreeSet;

use proptest::prelude::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::sleep;
use warp::http::{self, StatusCode};
use weave_common::http_server;

use super::events::EVENT_INTERVAL;
use super::*;
use crate::socket::Socket;
use crate::testing::{entry, listing_of};
use crate::{Entry, Health};

const NEVER: Duration = Duration::from_secs(3600);

fn web() -> Entry {
    Entry {
        started: 2,
        health: Some(Health::Healthy),
        ports: ["53/udp", "80/tcp"].map(|p| p.parse().unwrap()).into(),
        ..entry("web", &[("traefik.a", "b"), ("hidden", "secret")])
    }
}

fn db() -> Entry {
    entry("db", &[("traefik.a", "c"), ("traefik.db", "")])
}

struct Fixture {
    api: Api,
    listing: watch::Sender<Option<Arc<Listing>>>,
}

impl Fixture {
    fn loading() -> Self {
        let (listing, listings) = watch::channel(None);
        let api = Api::new(listings, Metrics::default());
        Self { api, listing }
    }

    fn with(entries: &[Entry]) -> Self {
        let fixture = Self::loading();
        fixture.set(entries);
        fixture
    }

    fn set(&self, entries: &[Entry]) {
        let mut listing = listing_of(entries);
        if let Some(previous) = &*self.listing.borrow() {
            listing.succeed(previous);
        }
        self.listing.send_replace(Some(Arc::new(listing)));
    }

    async fn send(&self, request: http::Request<String>) -> (StatusCode, Value) {
        let (status, body) = http_server::respond(&self.api.routes(), request).await;
        (status, serde_json::from_slice(&body).unwrap_or_default())
    }

    async fn get(&self, target: &str) -> (StatusCode, Value) {
        self.send(http::Request::get(target).body(String::new()).unwrap())
            .await
    }

    /// Returns the names in a list.
    async fn names(&self, query: &str) -> String {
        let (status, list) = self.get(&format!("/containers/json?{query}")).await;
        assert_eq!(status, StatusCode::OK, "{query}: {list}");
        let all = list.as_array().unwrap().iter();
        all.map(|one| one["Names"][0].as_str().unwrap()).collect()
    }

    fn subscribe(&self, json: &str) -> Subscription {
        let Ok(Request::Events(filters)) = Request::parse(&Method::GET, "/events", &filters(json))
        else {
            panic!("{json}");
        };
        Subscription::new(self.listing.subscribe(), filters)
    }
}

fn filters(json: &str) -> String {
    let encoded: String = form_urlencoded::byte_serialize(json.as_bytes()).collect();
    format!("filters={encoded}")
}

/// Returns the action of the next event, or `None` if there is none.
async fn next_action(subscription: &mut Subscription) -> Option<String> {
    let event = timeout(NEVER, subscription.next()).await.ok()?.unwrap();
    assert_eq!(event["status"], event["Action"]);
    assert_eq!(event["id"], event["Actor"]["ID"]);
    Some(event["Action"].as_str().unwrap().to_owned())
}

#[tokio::test]
async fn the_version_is_offered_under_any_prefix_even_while_loading() {
    for prefix in ["", "/v1.24", "/v1.54"] {
        let (_, version) = Fixture::loading().get(&format!("{prefix}/version")).await;
        assert_eq!(version["ApiVersion"], "1.44");
    }
}

#[tokio::test]
async fn a_container_has_exactly_these_fields() {
    let fixture = Fixture::with(&[web()]);
    let (_, list) = fixture.get("/containers/json?all=1").await;
    let id = list[0]["Id"].as_str().unwrap();
    let networks = json!({"web": {"NetworkID": "n1", "IPAddress": "10.0.0.2"}});
    assert_eq!(id.len(), 64);

    let summary = json!({
        "Id": id, "Names": ["/web"], "Created": 2, "State": "running", "Status": "Up (healthy)",
        "Labels": {"traefik.a": "b"},
        "Ports": [{"PrivatePort": 53, "Type": "udp"}, {"PrivatePort": 80, "Type": "tcp"}],
        "HostConfig": {"NetworkMode": "web"},
        "NetworkSettings": {"Networks": networks},
    });
    assert_eq!(list, json!([summary]));

    let detail = json!({
        "Id": id, "Name": "/web",
        "State": {"Status": "running", "Running": true, "Paused": false, "Health": {"Status": "healthy"}},
        "Config": {"Labels": {"traefik.a": "b"}},
        "HostConfig": {"NetworkMode": "web"},
        "NetworkSettings": {"Ports": {"53/udp": null, "80/tcp": null}, "Networks": networks},
    });
    for name in [id, &id[..12], "web"] {
        let (_, inspected) = fixture.get(&format!("/containers/{name}/json")).await;
        assert_eq!(inspected, detail);
    }
}

#[tokio::test]
async fn health_is_omitted_without_a_check() {
    let (_, db) = Fixture::with(&[db()]).get("/containers/db/json").await;
    let state = json!({"Status": "running", "Running": true, "Paused": false});
    assert_eq!(db["State"], state);
}

#[tokio::test]
async fn a_name_that_two_hosts_use_selects_neither() {
    let (status, _) = Fixture::with(&[db(), db()])
        .get("/containers/db/json")
        .await;
    assert_eq!(status, StatusCode::BAD_REQUEST);
}

#[tokio::test]
async fn a_container_that_has_left_is_unlisted_but_can_be_inspected() {
    let fixture = Fixture::with(&[db()]);
    let (_, list) = fixture.get("/containers/json").await;
    fixture.set(&[]);
    assert_eq!(fixture.names("all=1").await, "");

    let id = list[0]["Id"].as_str().unwrap();
    let (_, db) = fixture.get(&format!("/containers/{id}/json")).await;
    assert_eq!(db["State"]["Running"], false);
    assert_eq!(db["Config"]["Labels"], json!({}));
}

#[tokio::test]
async fn filters_select_containers_in_both_notations() {
    let fixture = Fixture::with(&[db(), web()]);
    for (json, expected) in [
        ("{}", "/web/db"),
        (r#"{"label":{"traefik.a=b":true}}"#, "/web"),
        (r#"{"label":["traefik.a=c"]}"#, "/db"),
        (r#"{"label":["traefik.a","traefik.db"]}"#, "/db"),
        (r#"{"label":["hidden"]}"#, ""),
        (r#"{"name":["^/d"]}"#, "/db"),
        (r#"{"name":["^db$","eb"]}"#, "/web/db"),
        (r#"{"status":["exited"]}"#, ""),
        (r#"{"status":["running"],"health":["none"]}"#, "/db"),
        (r#"{"network":["web"],"health":["healthy"]}"#, "/web"),
        (r#"{"network":["other"]}"#, ""),
        (r#"{"id":["x"]}"#, ""),
    ] {
        let query = format!("limit=-1&all=0&size=0&trunc_cmd=0&{}", filters(json));
        assert_eq!(fixture.names(&query).await, expected, "{json}");
    }
    assert_eq!(fixture.names("limit=1").await, "/web");
}

#[tokio::test]
async fn a_selection_that_cannot_be_applied_is_refused() {
    let fixture = Fixture::with(&[web()]);
    for target in [
        format!("/containers/json?{}", filters(r#"{"ancestor":["x"]}"#)),
        format!("/containers/json?{}", filters(r#"{"name":["a{9999}"]}"#)),
        format!("/events?{}", filters(r#"{"image":["x"]}"#)),
        "/containers/json?filters=x".to_owned(),
        "/containers/json?since=web".to_owned(),
        "/events?until=1".to_owned(),
    ] {
        let (status, _) = fixture.get(&target).await;
        assert_eq!(status, StatusCode::BAD_REQUEST, "{target}");
    }
}

#[tokio::test]
async fn the_local_network_is_listed_whatever_the_filters() {
    let fixture = Fixture::with(&[]);
    let network = json!({"Id": "n1", "Name": "web", "Scope": "local", "Internal": false});
    let query = filters(r#"{"label":["a=b"],"status":["running"]}"#);

    let (_, list) = fixture.get(&format!("/networks?{query}")).await;
    assert_eq!(list, json!([network]));
    assert_eq!(fixture.get("/networks/n1").await.1, network);
    assert_eq!(fixture.get("/networks/n2").await.0, StatusCode::NOT_FOUND);
}

#[tokio::test(start_paused = true)]
async fn a_list_waits_for_the_records_but_not_forever() {
    let fixture = Fixture::loading();
    let (status, _) = fixture.get("/containers/json").await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);

    let load = async {
        sleep(LOAD_TIMEOUT).await;
        fixture.set(&[web()]);
    };
    assert_eq!(tokio::join!(fixture.names(""), load).0, "/web");
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_waits_for_the_inspections_that_follow_a_list() {
    let fixture = Fixture::with(&[web()]);
    let start = Instant::now();
    fixture.names("").await;

    let reload = async {
        sleep(QUIET_PERIOD / 2).await;
        assert_eq!(fixture.get("/containers/web/json").await.0, StatusCode::OK);
        let (status, _) = fixture.get("/containers/json").await;
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
    };
    tokio::join!(fixture.api.drain(), reload);
    assert!(start.elapsed() >= QUIET_PERIOD * 3 / 2);
}

#[tokio::test(start_paused = true)]
async fn a_subscriber_is_greeted_whenever_lists_have_begun_to_succeed() {
    let fixture = Fixture::loading();
    let mut events = fixture.subscribe(r#"{"type":{"container":true}}"#);

    for entries in [&[][..], &[web()]] {
        fixture.listing.send_replace(None);
        assert_eq!(next_action(&mut events).await, None);
        fixture.set(entries);
        assert_eq!(next_action(&mut events).await.unwrap(), "start");
    }
    assert_eq!(
        next_action(&mut fixture.subscribe("")).await.unwrap(),
        "start"
    );
}

#[tokio::test(start_paused = true)]
async fn every_change_has_an_action_that_traefik_reacts_to() {
    let fixture = Fixture::with(&[]);
    let mut events = fixture.subscribe("");
    next_action(&mut events).await;

    let changed = |change: fn(&mut Entry)| {
        let mut entry = web();
        change(&mut entry);
        vec![entry]
    };
    for (entries, expected) in [
        (vec![web()], Some("start")),
        (vec![web()], None),
        (changed(|web| web.is_paused = true), Some("start")),
        (vec![web()], Some("start")),
        (changed(|web| web.name.push('2')), Some("start")),
        (
            changed(|web| web.health = Some(Health::Unhealthy)),
            Some("health_status: unhealthy"),
        ),
        (vec![], Some("die")),
    ] {
        fixture.set(&entries);
        assert_eq!(next_action(&mut events).await.as_deref(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn changes_are_coalesced_after_filtering() {
    let fixture = Fixture::with(&[db()]);
    let mut all = fixture.subscribe("");
    let mut filtered = fixture.subscribe(r#"{"event":["start"],"label":["traefik.a=b"]}"#);
    let mut networks = fixture.subscribe(r#"{"type":["network"]}"#);
    let start = Instant::now();
    next_action(&mut all).await;
    next_action(&mut filtered).await;

    fixture.set(&[web(), web(), web()]);
    assert_eq!(next_action(&mut all).await.unwrap(), "die");
    assert_eq!(start.elapsed(), EVENT_INTERVAL);
    assert_eq!(next_action(&mut filtered).await.unwrap(), "start");
    for events in [&mut all, &mut filtered, &mut networks] {
        assert_eq!(next_action(events).await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn a_change_that_is_undone_between_two_events_has_one() {
    let fixture = Fixture::with(&[db()]);
    let mut events = fixture.subscribe("");
    next_action(&mut events).await;

    fixture.set(&[]);
    fixture.set(&[db()]);
    assert_eq!(next_action(&mut events).await.unwrap(), "start");
    assert_eq!(next_action(&mut events).await, None);
}

#[tokio::test]
async fn events_are_chunked_and_end_only_with_the_socket() {
    let root = tempfile::tempdir().unwrap();
    let socket = Socket::open(root.path(), "web", Metrics::default()).unwrap();
    socket.set_listing(Some(listing_of(&[web()])));

    let mut client = UnixStream::connect(&socket.path).await.unwrap();
    let requests = "HEAD /_ping HTTP/1.1\r\n\r\nGET /events HTTP/1.1\r\nConnection: close\r\n\r\n";
    client.write_all(requests.as_bytes()).await.unwrap();
    let mut received = Vec::new();
    while !received.ends_with(b"}\n\r\n") {
        received.push(client.read_u8().await.unwrap());
    }

    let text = String::from_utf8(received).unwrap();
    let (ping, events) = text.split_once("\r\n\r\n").unwrap();
    assert!(ping.contains("api-version: 1.44"), "{ping}");
    assert!(events.contains("transfer-encoding: chunked"), "{events}");

    drop(socket);
    let mut rest = String::new();
    client.read_to_string(&mut rest).await.unwrap();
    assert_eq!(rest, "0\r\n\r\n");
}

#[tokio::test]
async fn idle_connections_close_with_their_socket_and_get_no_stale_list() {
    let root = tempfile::tempdir().unwrap();
    let socket = Socket::open(root.path(), "web", Metrics::default()).unwrap();
    socket.set_listing(Some(listing_of(&[web()])));
    let mut client = UnixStream::connect(&socket.path).await.unwrap();
    client
        .write_all(b"GET /_ping HTTP/1.1\r\n\r\n")
        .await
        .unwrap();
    client.read_u8().await.unwrap();

    socket.remove();
    let closed = timeout(Duration::from_secs(60), client.read_to_end(&mut Vec::new())).await;
    closed.unwrap().unwrap();
}

#[tokio::test]
async fn idle_subscribers_do_not_block_the_socket() {
    let root = tempfile::tempdir().unwrap();
    let socket = Socket::open(root.path(), "web", Metrics::default()).unwrap();
    let mut idle = Vec::new();
    for _ in 0..200 {
        let mut client = UnixStream::connect(&socket.path).await.unwrap();
        client
            .write_all(b"GET /events HTTP/1.1\r\n\r\n")
            .await
            .unwrap();
        let response = timeout(Duration::from_secs(60), client.read_u8()).await;
        response.unwrap().unwrap();
        idle.push(client);
    }
}

#[tokio::test]
async fn a_client_can_finish_its_request_before_it_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let socket = Socket::open(root.path(), "web", Metrics::default()).unwrap();
    let mut client = UnixStream::connect(&socket.path).await.unwrap();

    // The body exceeds the socket's buffer, so writing it succeeds only if it is read.
    let body = "x".repeat(1 << 20);
    let head = "POST /containers/create HTTP/1.1\r\nConnection: close";
    let request = format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    client.write_all(request.as_bytes()).await.unwrap();

    let mut response = String::new();
    client.read_to_string(&mut response).await.unwrap();
    assert!(response.contains("read-only"), "{response}");
}

#[tokio::test]
async fn a_request_without_a_path_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let socket = Socket::open(root.path(), "web", Metrics::default()).unwrap();
    let mut client = UnixStream::connect(&socket.path).await.unwrap();
    let request = b"CONNECT docker:1 HTTP/1.1\r\nConnection: close\r\n\r\n";
    client.write_all(request).await.unwrap();

    let mut response = String::new();
    client.read_to_string(&mut response).await.unwrap();
    assert!(response.contains("read-only"), "{response}");
}

/// Generates targets from the words of Docker's API, and from arbitrary text, in all of HTTP's forms.
fn targets() -> impl Strategy<Value = String> {
    let segment = "containers|networks|json|web|db|v1\\.44|\\.\\.||%2e%2e|_ping|version|info|images|\
                   exec|logs|archive|start|secrets|[!-~]{1,6}";
    let path = prop_oneof![
        "/(v1\\.44/)?(containers/(web/|db/)?json|networks(/web)?)",
        proptest::collection::vec(segment, 1..5).prop_map(|all| format!("/{}", all.join("/"))),
    ];
    let filter = r#"\{"(label|name|id|status|network|health|x)":(\["(hidden|.{0,8})"\]|.{0,8})\}"#;
    let query = prop_oneof![
        "((all|size|limit|since|filters)=[!-~]{0,4}&?){0,3}",
        filter.prop_map(|json| filters(&json)),
    ];
    prop_oneof![
        9 => (path, query).prop_map(|(path, query)| format!("{path}?{query}")),
        1 => "\\*|(http://)?[a-z]{1,3}(:[0-9]{1,2})?(/networks|\\?a)?",
    ]
}

/// Collects every string in a value, except for the keys of objects.
fn strings(value: &Value, found: &mut BTreeSet<String>) {
    match value {
        Value::String(text) => drop(found.insert(text.clone())),
        Value::Array(all) => all.iter().for_each(|one| strings(one, found)),
        Value::Object(all) => all.values().for_each(|one| strings(one, found)),
        _ => {}
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn no_request_writes_or_reveals_more_than_the_plain_ones(
        method in "GET|GET|GET|HEAD|POST|PUT|DELETE|PATCH|OPTIONS|CONNECT|[A-Z]{1,6}",
        target in targets(),
        body in ".{0,20}",
    ) {
        let request = http::Request::builder().method(method.as_str()).uri(&target).body(body);
        let Ok(request) = request else {
            return Ok(());
        };

        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let fixture = Fixture::with(&[db(), web()]);
        let (status, response) = runtime.block_on(fixture.send(request));
        if !["GET", "HEAD"].contains(&method.as_str()) {
            prop_assert_eq!(status, StatusCode::FORBIDDEN);
        }
        if status != StatusCode::OK {
            prop_assert!(status.is_client_error());
            prop_assert!(Vec::from_iter(response.as_object().unwrap().keys()) == ["message"]);
            return Ok(());
        }

        let (mut public, mut revealed) = (BTreeSet::new(), BTreeSet::new());
        for target in ["/version", "/networks", "/containers/json", "/containers/web/json"] {
            strings(&runtime.block_on(fixture.get(target)).1, &mut public);
        }
        strings(&response, &mut revealed);
        prop_assert!(revealed.is_subset(&public) && !public.contains("secret"), "{response}");
    }
}
