//! Tests the status page in headless Chromium, through the DevTools protocol
//! (chromedevtools.github.io/devtools-protocol).
//!
//! `make page-test` runs the test. Screenshots are written to `target/page`.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use serde_json::{Value, json};
use weave_common::types::{Mac, PeerId, SegmentId, Vni};
use weave_common::warnings::Warnings;
use weave_config::Scope;
use weave_ipam::PeerShare;
use weave_mesh::{ConnectionState, ConnectionStatus, PeerStatus};
use weave_network::{EndpointStatus, SelectedTransport, Transport, TransportStatus};
use weave_policy::{Flow, FlowKey, Identity, Verdict};

use super::report::{NetworkReport, SegmentReport, examples};
use super::{Report, all_warnings, http};
use crate::control::socket::tests::Fake;

/// A name that injects a script unless the page escapes it.
const HOSTILE: &str = "<img src=x onerror=alert(1)>";

/// A script that waits until the page lists `PEERS` peers, then summarises its contents.
const INSPECT_SCRIPT: &str = r#"new Promise(done => {
  const count = what => document.querySelectorAll(what).length;
  const look = () => {
    if (count('#peers tr') !== PEERS + 1) { setTimeout(look, 50); return; }
    const boxes = [...document.querySelectorAll('#flows .edge text, #flows rect')].map(e => e.getBoundingClientRect());
    const overlap = (a, b) => a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;
    done({
      overlaps: boxes.filter((a, i) => boxes.slice(0, i).some(b => overlap(a, b))).length,
      vxlan: count('#peers td.vxlan'), tunnel: count('#peers td.tunnel'), images: count('img'),
      services: count('#flows .node'), allowed: count('#flows .edge.allowed'),
      audited: count('#flows .edge.audited'), denied: count('#flows .edge.denied'),
      connections: count('#connections tr') - 1, networks: count('#networks tr') - 1,
      rows: count('#services tr') - 1, first: document.querySelector('#services td').textContent,
      endpoints: count('#endpoints tr') - 1, shares: count('#ipam .share'),
      commands: count('.problems code'), backticks: document.querySelector('main').textContent.includes('`'),
      outages: count('#outages li'), warnings: count('#warnings li'), hidden: document.getElementById('warnings').hidden,
      fits: document.documentElement.scrollWidth <= innerWidth,
      background: getComputedStyle(document.body).backgroundColor,
      text: document.body.textContent,
    });
  };
  look();
})"#;

/// A script that searches for a service, and returns the text of the rows that are left.
const SEARCH_SCRIPT: &str = r#"{
  const search = document.getElementById('search');
  search.value = 'Shop/Cache';
  search.dispatchEvent(new Event('input'));
  [...document.querySelectorAll('tr:has(td)')].map(row => row.innerText.trim());
}"#;

struct Browser {
    process: Child,
    stdin: ChildStdin,
    stdout: BufReader<ChildStdout>,
    sent: u64,
    session: String,
    /// The errors that the page wrote to the browser's console.
    errors: Vec<String>,
}

impl Browser {
    /// Starts a headless browser. Returns `None` if none is installed.
    fn start(profile: &Path) -> Option<Self> {
        let chromium = ["chromium", "chromium-browser", "google-chrome"];
        let found = chromium.into_iter().find(|name| {
            let mut version = Command::new(name);
            version.arg("--version").stdout(Stdio::null());
            version.stderr(Stdio::null()).status().is_ok()
        })?;
        // The protocol runs over file descriptors 3 and 4. `timeout` ends a browser that hangs.
        let mut process = Command::new("sh")
            .args([
                "-c",
                r#"exec timeout 120 "$@" 3<&0 4>&1 </dev/null >/dev/null 2>&1"#,
            ])
            .args(["sh", found, "--headless=new", "--remote-debugging-pipe"])
            .args(["--no-sandbox", "--disable-gpu", "--no-first-run"])
            .args(["--hide-scrollbars", "--no-proxy-server"])
            .arg(format!("--user-data-dir={}", profile.display()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .ok()?;
        let stdin = process.stdin.take()?;
        let stdout = BufReader::new(process.stdout.take()?);
        let mut browser = Self {
            process,
            stdin,
            stdout,
            sent: 0,
            session: String::new(),
            errors: Vec::new(),
        };
        let target = browser.call("Target.createTarget", &json!({"url": "about:blank"}));
        let attach = json!({"targetId": target["targetId"], "flatten": true});
        let attached = browser.call("Target.attachToTarget", &attach);
        browser.session = attached["sessionId"].as_str()?.to_owned();
        for domain in ["Page.enable", "Runtime.enable", "Log.enable"] {
            browser.call(domain, &json!({}));
        }
        Some(browser)
    }

    fn call(&mut self, method: &str, parameters: &Value) -> Value {
        self.sent += 1;
        let mut message = json!({"id": self.sent, "method": method, "params": parameters});
        if !self.session.is_empty() {
            message["sessionId"] = self.session.clone().into();
        }
        self.stdin
            .write_all(format!("{message}\0").as_bytes())
            .unwrap();
        loop {
            let mut response = Vec::new();
            self.stdout.read_until(0, &mut response).unwrap();
            assert_eq!(response.pop(), Some(0), "Chromium exited");
            let mut response: Value = serde_json::from_slice(&response).unwrap();
            if response["id"] == self.sent {
                assert_eq!(response["error"], Value::Null, "{method}");
                return response["result"].take();
            }
            self.note(&response);
        }
    }

    fn note(&mut self, event: &Value) {
        let params = &event["params"];
        let bad = match event["method"].as_str() {
            Some("Runtime.exceptionThrown" | "Page.javascriptDialogOpening") => true,
            Some("Runtime.consoleAPICalled") => params["type"] == "error",
            Some("Log.entryAdded") => params["entry"]["level"] == "error",
            _ => false,
        };
        if bad {
            self.errors.push(params.to_string());
        }
    }

    /// Opens the page with the given colour scheme, `light` or `dark`.
    fn open(&mut self, address: SocketAddr, scheme: &str) {
        let feature = json!([{"name": "prefers-color-scheme", "value": scheme}]);
        self.call("Emulation.setEmulatedMedia", &json!({"features": feature}));
        let size = json!({"width": 1360, "height": 1500, "deviceScaleFactor": 1, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", &size);
        self.call(
            "Page.navigate",
            &json!({"url": format!("http://{address}/")}),
        );
    }

    /// Waits until the page lists `peers` peers and returns a summary of its contents.
    fn inspect(&mut self, peers: usize) -> Value {
        let expression = INSPECT_SCRIPT.replace("PEERS", &peers.to_string());
        let evaluate =
            json!({"expression": expression, "awaitPromise": true, "returnByValue": true});
        self.call("Runtime.evaluate", &evaluate)["result"]["value"].take()
    }

    /// Saves a picture of the element that a CSS selector matches.
    fn screenshot(&mut self, selector: &str, file: &Path) {
        let expression = format!(
            "({{...document.querySelector('{selector}').getBoundingClientRect().toJSON(), scale: 1}})"
        );
        let evaluate = json!({"expression": expression, "returnByValue": true});
        let clip = self.call("Runtime.evaluate", &evaluate)["result"]["value"].take();
        let capture = json!({"format": "png", "clip": clip, "captureBeyondViewport": true});
        let shot = self.call("Page.captureScreenshot", &capture);
        let png = base64::prelude::BASE64_STANDARD.decode(shot["data"].as_str().unwrap());
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, png.unwrap()).unwrap();
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self
            .stdin
            .write_all(b"{\"id\":0,\"method\":\"Browser.close\"}\0");
        let _ = self.process.wait();
    }
}

/// Returns a report in which all peers share one segment. The last peer is unreachable, and every
/// fourth uses the tunnel.
fn report(peers: usize) -> Report {
    let mut report = examples::report();
    let id = |n: usize| PeerId::from_bytes([n as u8; 16]);
    // A large mesh includes a name that is too long to display.
    let name = |n: usize| match n {
        30 => "node30.rack-17.datacentre.example".to_owned(),
        n => format!("node{n}"),
    };
    let reachable = |n: usize| n == 1 || n < peers;
    let rtt = |n: usize| Duration::from_micros(300 + 7919 * n as u64 % 24_000);
    let address = |n: usize| SocketAddr::from(([192, 0, 2, n as u8], 6783));
    let others = || 2..=peers;
    let mesh = report.mesh.as_mut().unwrap();
    mesh.warnings.clear();
    mesh.password = false;
    mesh.peers = (1..=peers)
        .map(|n| {
            let near = |other: &usize| n == 1 || *other == 1 || n.abs_diff(*other) < 8;
            let linked = (1..=peers).filter(|other| *other != n && near(other));
            let linked = linked.filter(|other| reachable(n) && reachable(*other));
            PeerStatus {
                id: id(n),
                nickname: name(n),
                version: "3.0.0".into(),
                reachable: reachable(n),
                via: reachable(n).then(|| id(n)),
                addresses: vec![address(n)],
                port: None,
                links: linked.map(id).collect(),
                records: 3,
                changes: 12,
            }
        })
        .collect();
    mesh.connections = others()
        .map(|n| ConnectionStatus {
            address: address(n),
            outbound: n % 2 == 0,
            state: if reachable(n) {
                ConnectionState::Established
            } else {
                ConnectionState::Retrying
            },
            reason: if reachable(n) {
                ""
            } else {
                "connection refused"
            }
            .into(),
            peer: Some(id(n)),
            nickname: Some(name(n)),
            rtt: reachable(n).then(|| rtt(n)),
            retry_in: None,
        })
        .collect();
    report.transports = others()
        .map(|n| {
            let (transport, reason) = match (reachable(n), n % 4) {
                (false, _) => (Transport::None, "it cannot be reached"),
                (true, 0) => (Transport::Tunnel, "no response on UDP 6784"),
                (true, _) => (
                    Transport::Vxlan,
                    "the addresses are private and UDP 6784 is open",
                ),
            };
            TransportStatus {
                peer: id(n),
                nickname: name(n),
                address: Some(address(n).ip()),
                mtu: Some(1450),
                selected: SelectedTransport {
                    transport,
                    reason: reason.into(),
                    fault: None,
                },
            }
        })
        .collect();
    let status = &mut report.ipam.as_mut().unwrap().subnets[0];
    status.peers = (1..=peers)
        .map(|n| PeerShare {
            peer: id(n),
            nickname: name(n),
            reachable: reachable(n),
            addresses: (1 << 20) / peers as u128,
            share: 1000 / peers as u32,
            active: 3 + n as u64 * 5 % 17,
        })
        .collect();
    let segment = SegmentId::of_name("shop");
    report.segments.push(SegmentReport {
        id: segment.clone(),
        vni: Vni::try_from(7211).ok(),
        mtu: Some(1450),
        networks: vec![NetworkReport {
            id: "fedcba9876543210".parse().unwrap(),
            name: Some("shop".into()),
            subnets: vec!["10.5.0.0/16".parse().unwrap()],
            scope: Scope::Local,
            encrypted: false,
            namesake: None,
        }],
        peers: others().map(name).collect(),
        remote_endpoints: peers - 1,
        vxlan: None,
    });
    report.endpoints.extend((1..=peers).map(|n| {
        let address = [10, 5, 0, n as u8].into();
        EndpointStatus {
            endpoint: format!("{n:064x}").parse().unwrap(),
            segment: segment.clone(),
            network: None,
            container: Some(format!("cart{n}")),
            addresses: vec![address],
            mac: Mac::of_ip(address),
            host: name(n),
            container_id: None,
            peer: None,
            local: n == 1,
        }
    }));
    report.health.services.extend((1..=peers).map(|n| {
        let mut service = examples::service(&format!("shop/cart{n}"), &[n as u8]);
        service.hosts[0].reachable = reachable(n);
        service
    }));
    let crashing = examples::crashing_service("shop/cache", 2);
    report.health.services.push(crashing);
    report.warnings = all_warnings::list(&report);
    report.flows = flows(&segment);
    report
}

/// Returns the flows of a three-tier stack in which the API has two replicas.
fn flows(segment: &SegmentId) -> Vec<Flow> {
    let party = |name: &str| {
        let (project, service) = name.trim_end_matches(['1', '2']).split_once('/').unwrap();
        Identity {
            name: name.into(),
            project: Some(project.into()),
            service: Some(service.into()),
        }
    };
    let flows = [
        ("edge/traefik", "shop/web", "80", Verdict::Allowed),
        ("edge/traefik", "blog/ghost", "2368", Verdict::Allowed),
        ("shop/web", "shop/api1", "8080", Verdict::Allowed),
        ("shop/web", "shop/api2", "8080", Verdict::Allowed),
        ("shop/api1", "shop/db", "5432", Verdict::Allowed),
        ("shop/api1", "shop/cache", "6379", Verdict::Audited),
        ("blog/ghost", "shop/api1", "8080", Verdict::Denied),
        ("shop/web", "shop/db", "5432", Verdict::Denied),
    ];
    let flows = flows.map(|(client, server, port, verdict)| Flow {
        key: FlowKey {
            client: party(client),
            server: party(server),
            port: port.parse().unwrap(),
            verdict,
            segment: segment.clone(),
        },
        network: "shop".into(),
        packets: 12,
        bytes: 3400,
        idle_seconds: 1,
    });
    flows.into()
}

/// Returns flows from every client in `flows` to every port of every server, with mixed verdicts.
fn dense_flows(flows: &[Flow]) -> Vec<Flow> {
    let mut dense = Vec::new();
    for from in flows {
        for to in flows {
            let mut flow = to.clone();
            flow.key.client = from.key.client.clone();
            flow.key.verdict = from.key.verdict;
            dense.push(flow.clone());
            flow.key.port = "40000/udp".parse().unwrap();
            dense.push(flow);
        }
    }
    dense
}

#[test]
#[ignore = "needs Chromium"]
fn manual_page_renders_small_and_large_meshes_in_both_themes() {
    let profile = tempfile::tempdir().unwrap();
    let mut browser = Browser::start(profile.path()).expect("Chromium is not installed");
    let free = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = free.local_addr().unwrap();
    drop(free);
    let fake = Arc::new(Fake::default());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.spawn(http::serve(
        address,
        Vec::new(),
        fake.clone(),
        Warnings::default().source(""),
    ));
    let mut backgrounds = BTreeSet::new();
    for scheme in ["light", "dark"] {
        for peers in [8, 100] {
            let expected_report = report(peers);
            let problems = expected_report.warnings.len();
            let outages = expected_report
                .warnings
                .iter()
                .filter(|one| one.is_outage)
                .count();
            *fake.report.lock().unwrap() = Some(expected_report);
            browser.open(address, scheme);
            let seen = browser.inspect(peers);
            let tunnels = (2..peers).filter(|n| n % 4 == 0).count();
            for (key, expected) in [
                ("tunnel", tunnels),
                ("vxlan", peers - 2 - tunnels),
                ("images", 0),
                ("connections", peers - 1),
                ("networks", 2),
                ("endpoints", peers + 1),
                ("shares", peers),
                ("rows", peers + 3),
                ("outages", outages),
                ("warnings", problems - outages),
                ("services", 6),
                ("allowed", 4),
                ("audited", 1),
                ("denied", 2),
                ("overlaps", 0),
            ] {
                assert_eq!(seen[key], expected, "{key}, {peers} peers, {scheme}");
            }
            assert!(problems > 1);
            assert!(seen["commands"] != 0 && seen["backticks"] == false);
            assert_eq!(seen["first"], format!("shop/cart{peers}"));
            for (key, expected) in [("hidden", false), ("fits", true)] {
                assert_eq!(seen[key], expected, "{key}, {peers} peers, {scheme}");
            }
            backgrounds.insert(seen["background"].to_string());
            let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/page");
            browser.screenshot("body", &directory.join(format!("{scheme}-{peers}.png")));
            browser.screenshot("#traffic", &directory.join(format!("{scheme}-flows.png")));
        }
    }
    assert_eq!(backgrounds.len(), 2, "light and dark themes must differ");

    // The page refreshes by itself and escapes names.
    let mut expected_report = report(9);
    expected_report.mesh.as_mut().unwrap().peers[3].nickname = HOSTILE.into();
    expected_report.health.services[0].name = HOSTILE.into();
    expected_report.endpoints[2].container = Some(HOSTILE.into());
    // This also closes a cycle, and adds a flow between two replicas.
    expected_report.flows[1].key.client.service = Some(HOSTILE.into());
    expected_report.flows[7].key.client = expected_report.flows[4].key.server.clone();
    expected_report.flows[7].key.server = expected_report.flows[0].key.client.clone();
    expected_report.flows[3].key.client = expected_report.flows[2].key.server.clone();
    *fake.report.lock().unwrap() = Some(expected_report);
    let seen = browser.inspect(9);
    assert_eq!(seen["images"], 0);
    assert!(seen["text"].as_str().unwrap().matches(HOSTILE).count() >= 4);

    // Labels stay apart even if all services talk to each other on several ports.
    let mut expected_report = report(10);
    expected_report.flows = dense_flows(&expected_report.flows);
    *fake.report.lock().unwrap() = Some(expected_report);
    assert_eq!(browser.inspect(10)["overlaps"], 0);

    let search = json!({"expression": SEARCH_SCRIPT, "returnByValue": true});
    assert_eq!(
        browser.call("Runtime.evaluate", &search)["result"]["value"],
        json!(["shop/cache\tkeeps crashing\t0/1\tnode2 (crashing)"])
    );
    assert_eq!(browser.errors, Vec::<String>::new());
}
