use weave_common::types::PeerId;

use super::*;
use crate::status::report::examples;

fn shown(section: Section) -> String {
    self::section(&examples::report(), section, Style::Plain)
}

#[test]
fn multicast_lists_listeners_and_explains_flooding() {
    assert_eq!(
        shown(Section::Multicast),
        "\
NETWORK  GROUP      LISTENERS
web      239.1.1.1  node1 node2

NETWORK  FLOODED    TO         REASON
web      ARP, NDP   all hosts  the network has fewer than 16 hosts
web      multicast  node3      its daemon is not reachable
"
    );
}

#[test]
fn catalog_lists_sockets_and_containers() {
    assert_eq!(
        shown(Section::Catalog),
        "\
NETWORK  CONTAINERS  SOCKET
web      1           /run/weave/catalog/web/docker.sock

NETWORK  CONTAINER  HOST   ADDRESS    PORTS   HEALTH
web      shop       node2  10.40.0.3  80/tcp  healthy
"
    );
}

#[test]
fn policy_lists_rules_and_violations() {
    assert_eq!(
        shown(Section::Policy),
        "\
CONTAINER  NETWORK  MODE                 LABEL        NETWORK OPTION  MISSING SOURCES
shop       web      enforce (with gaps)  backup:5432  -               backup

CONTAINER  NOT ENFORCED BECAUSE
shop       its published ports are open

CONTAINER  MAY CONNECT TO   GAPS
job        api.example:443  -

SERVICE  NETWORK  VIOLATION  PACKETS
db       web      denied     6
"
    );
}

#[test]
fn the_replicas_of_a_service_share_a_row_of_flows() {
    assert_eq!(
        shown(Section::Flows),
        "\
FROM  TO  PORT      VERDICT  PACKETS  BYTES  IDLE  NETWORK
api   db  5432/tcp  denied   6        360 B  12s   web
"
    );
}

#[test]
fn overview_starts_with_warnings() {
    assert_eq!(
        overview(&examples::report(), Style::Plain),
        "\
Warnings
  ! docker.sock does not answer
    wait, or restart Docker
    see `weave help docker-slow`
  ! 192.0.2.9 has another password
    see `weave help host-refused`
  ! WEAVE_MTU=\"99\" is ignored: expected a number of bytes from 576 to 65535; effective value: auto-detected
    correct or remove the setting
    see `weave help setting-invalid`

SERVICE  READY  HOSTS         PUBLISHED PORTS
shop     2/2    node1, node2  443/tcp
shop/db  1/1    node1         -

HOST   PATH           ADDRESS    RTT     LOSS
node2  direct, VXLAN  192.0.2.2  412 µs  0 %

 Version:  3.0.0, up 1d 2h
    Host:  node1 (0101010101)
Password:  set: hosts that know it can join
   Hosts:  2 (2 reachable), including this one
Networks:  web
  Policy:  enforced on 0 endpoints, partly on 1; gaps at shop (see `weave status policy`); no container matches backup; outbound for 1 container
 Catalog:  web (1)
"
    );
}

#[test]
fn headline_claims_only_what_was_checked() {
    let mut report = examples::report();
    report.warnings.clear();
    assert!(overview(&report, Style::Plain).starts_with("No host reports a problem\n\n"));

    report.mesh.as_mut().unwrap().peers[1].reachable = false;
    assert!(overview(&report, Style::Plain).starts_with("1 host not responding; no other problem"));
}

#[test]
fn health_lists_faults_first() {
    assert_eq!(
        section(
            &examples::report_with_outages(),
            Section::Health,
            Style::Plain
        ),
        "\
SERVICE     READY  HOSTS                       PUBLISHED PORTS
shop        1/2    node3 (unreachable), node2  443/tcp
shop/api    0/1    node3 (unreachable)         -
shop/cache  0/1    node1 (crashing)            -
shop/db     2/2    node1, node2                -

NETWORK  USED ADDRESSES
web      3 of 65533
"
    );
}

#[test]
fn the_overview_of_many_services_is_short_and_shows_the_faulty_one() {
    let mut report = examples::report();
    let healthy = (0..500).map(|n| examples::service(&format!("a{n}"), &[1]));
    report.health.services = healthy.chain([examples::service("z", &[3])]).collect();

    let text = overview(&report, Style::Plain);
    assert!(text.contains("PORTS\nz "), "{text}");
    assert!(
        text.contains("and 489 more; see `weave status health`"),
        "{text}"
    );
}

#[test]
fn dns_section_shows_statistics_and_entries() {
    assert_eq!(
        shown(Section::Dns),
        "\
containers that resolve names: 1
serving weave.local on 172.17.0.1:53
upstream servers: 192.0.2.53:53
queries: 3 found, 0 empty, 1 unknown, 0 refused, 0 ignored, 2 forwarded, 0 failed
mean latency: 7.0 µs
entries of unreachable hosts: 1
tombstones: 5

NAME              ADDRESS   CONTAINER  SEGMENT   HOST   REACHABLE
shop.weave.local  10.1.0.2  shop       name:web  node1  yes
out.weave.local   10.1.0.9  -          all       node2  no
"
    );
    let mut report = examples::report();
    report.dns = None;
    let text = self::section(&report, Section::Dns, Style::Plain);
    assert_eq!(text, "weaveDNS is disabled: WEAVE_DNS is off\n");
}

#[test]
fn proxy_section_shows_listeners_and_counters() {
    assert_eq!(
        shown(Section::Proxy),
        "\
serving unix:///var/run/weave/weave.sock
clients: 2
containers: 5 attached, 1 skipped, 0 refused
"
    );
    let mut report = examples::report();
    report.proxy = None;
    let text = self::section(&report, Section::Proxy, Style::Plain);
    assert!(text.contains("launch-proxy"), "{text}");
}

#[test]
fn tables_are_aligned() {
    assert_eq!(
        shown(Section::Connections),
        "\
DIR  ADDRESS         STATE        HOST   TRANSPORT  MTU   RTT     INFO
->   192.0.2.2:6783  established  node2  vxlan      1450  412 µs  target of the settings; nothing is encrypted
->   192.0.2.3:6783  retrying     -      -          -     -       connection refused; retrying in 1m 15s
"
    );
    assert_eq!(
        shown(Section::Peers),
        "\
HOST   ID          REACHABLE  TRANSPORT  MTU   LINKS  VERSION  ADDRESSES
node1  0101010101  this host  -          -     1      3.0.0    192.0.2.2:6783
node2  0202020202  directly   vxlan      1450  1      3.0.0    192.0.2.2:6783
"
    );
    assert_eq!(
        shown(Section::Targets),
        "\
CONFIGURED HOST  SOURCE    ADDRESSES
node2            settings  192.0.2.2:6783
"
    );
    assert_eq!(
        shown(Section::Networks),
        "\
NETWORK  SCOPE  ENCRYPTED  SUBNETS      VNI   MTU   OTHER HOSTS  SEGMENT
web      local  no         10.1.0.0/16  4097  1450  node1 node2  name:web
"
    );
    assert_eq!(
        shown(Section::Ipam),
        "\
ready: this host owns 524288 addresses of 10.32.0.0/12

SUBNET        HOST   ADDRESSES  SHARE   IN USE  REACHABLE
10.32.0.0/12  node1  524288     50.0 %  3       yes
10.32.0.0/12  node2  524288     50.0 %  0       no
10.32.0.0/12: 524288 addresses owned by unreachable hosts
"
    );
    assert_eq!(
        shown(Section::Endpoints),
        "\
CONTAINER  NETWORK  ADDRESSES  MAC                HOST
shop       web      10.1.0.2   02:77:0a:01:00:02  node1
"
    );
}

#[test]
fn indirect_peers_show_their_next_hop() {
    let mut report = examples::report();
    let mesh = report.mesh.as_mut().unwrap();
    let mut far = mesh.peers[1].clone();
    far.id = PeerId::from_bytes([3; 16]);
    far.nickname = "node3".to_owned();
    far.via = Some(mesh.peers[1].id);
    mesh.peers.push(far);
    let text = section(&report, Section::Connections, Style::Plain);
    let line = text.lines().last().unwrap();
    assert!(line.contains("reached") && line.contains("node3"), "{text}");
    assert!(line.ends_with("reachable via node2"), "{text}");
}

#[test]
fn services_are_shown_with_their_tasks() {
    assert_eq!(
        shown(Section::Services),
        "\
SERVICE  NETWORK  ADDRESS   READY  TASK      HOST   STATE     CONNECTIONS
shop     front    10.2.0.2  1/2    10.2.0.3  node1  ready     3
                                   10.2.0.4  node2  stopping  4
"
    );
}

#[test]
fn hosts_are_shown_with_their_paths_connections_and_traffic() {
    let report = examples::report_with_outages();
    assert_eq!(
        section(&report, Section::Hosts, Style::Plain),
        "\
HOST   ID          PATH           ADDRESS    RTT     LOSS  MTU   VERSION  REASON
node1  0101010101  this host      -          -       -     -     3.0.0    -
node2  0202020202  direct, VXLAN  192.0.2.2  412 µs  0 %   1450  3.0.0    nothing is encrypted
node3  0303030303  unreachable    -          -       -     -     3.0.0    -

FROM   TO     FAULT
node1  node2  lossy
node2  node1  lossy
node2  node1  tcp

CONFIGURED HOST  SOURCE    ADDRESSES
node2            settings  192.0.2.2:6783

CONNECTION         HOST  STATE     REASON
to 192.0.2.3:6783  -     retrying  connection refused; retrying in 1m 15s

TUNNEL TO  CIPHER       KEY AGE  SENT    RECEIVED  RELAYED  DROPPED
node2      AES-256-GCM  1m 15s   1.5 MB  999 B     0 B      2 replayed
node3      -            -        0 B     0 B       0 B      none
dropped (unknown host): 1 unknown_session
"
    );
}

#[test]
fn the_overview_lists_faulty_hosts_first() {
    let text = overview(&examples::report_with_outages(), Style::Plain);
    let table = "\
HOST   PATH           ADDRESS    RTT     LOSS
node3  unreachable    -          -       -
node2  direct, VXLAN  192.0.2.2  412 µs  0 %
";
    assert!(text.contains(table), "{text}");
}

#[test]
fn the_plugin_is_shown_with_its_sockets() {
    assert_eq!(
        shown(Section::Plugin),
        "\
network scope is local: this engine is not part of a swarm (WEAVE_SCOPE is auto)
listening for other hosts on 0.0.0.0:6783

SOCKET                          STATE
/run/docker/plugins/weave.sock  listening
"
    );
}

#[test]
fn settings_are_shown_without_the_password() {
    let text = shown(Section::Settings);
    assert!(text.contains("WEAVE_PASSWORD          "), "{text}");
    assert!(text.contains("REJECTED   VALUE  REASON\n"), "{text}");
    assert!(!text.contains("hunter2"), "{text}");
}

#[test]
fn colour_is_optional_and_names_cannot_inject_escapes() {
    let mut report = examples::report();
    report.endpoints[0].host = "\u{1b}[2Jhost".to_owned();
    report.endpoints[0].container = Some("a\nb".to_owned());
    let plain = section(&report, Section::Endpoints, Style::Plain);
    assert!(!plain.contains('\u{1b}'), "{plain}");
    assert_eq!(plain.lines().count(), 2);
    let coloured = overview(&report, Style::Coloured);
    assert!(coloured.contains("\u{1b}["), "{coloured}");
}

#[test]
fn empty_sections_print_a_placeholder() {
    let report = Report::default();
    for &section in Section::value_variants() {
        assert!(!self::section(&report, section, Style::Plain).is_empty());
    }
    assert!(overview(&report, Style::Plain).contains("not started"));
}

#[test]
fn durations_are_readable() {
    for (micros, text) in [
        (0, "0s"),
        (1, "1 µs"),
        (1_500, "1.5 ms"),
        (59_000_000, "59s"),
        (61_000_000, "1m 1s"),
        (3_660_000_000, "1h 1m"),
        (90_000_000_000, "1d 1h"),
    ] {
        assert_eq!(duration(Duration::from_micros(micros)), text);
    }
}

#[test]
fn bytes_are_readable() {
    for (number, text) in [
        (0, "0 B"),
        (999, "999 B"),
        (1000, "1.0 kB"),
        (999_949, "999.9 kB"),
        (999_950, "1.0 MB"),
        (1_500_000_000, "1.5 GB"),
        (u64::MAX, "18446.7 PB"),
    ] {
        assert_eq!(bytes(number), text);
    }
}
