use std::path::PathBuf;

use weave_docker::mirror::{Containers, EndpointDetail};
use weave_network::Joined;

use super::*;

const LIST: &str = r#"[
    {"Id":"c1c1c1","Names":["/shop"],"NetworkSettings":{"Networks":{
        "web":{"NetworkID":"n1","EndpointID":"e1","IPAddress":"10.1.0.2","GlobalIPv6Address":"fd00::2"},
        "bridge":{"EndpointID":"e9","IPAddress":"172.17.0.2"}}}},
    {"Id":"d2d2d2","Names":["/plain"],"NetworkSettings":{"Networks":{
        "bridge":{"EndpointID":"e8","IPAddress":"172.17.0.3"}}}}]"#;

fn joined() -> JoinedEndpoints {
    let endpoint = Joined {
        network: "n1".parse().unwrap(),
        segment: SegmentId::of_name("web"),
        subnets: Vec::new(),
        sandbox: PathBuf::new(),
        resolves_names: true,
    };
    [("e1".parse().unwrap(), endpoint)].into()
}

fn all() -> ContainerChanges {
    let containers = Containers::of_list(LIST);
    let all = containers.running();
    all.map(|c| (c.id.clone(), Some(Arc::clone(c)))).collect()
}

fn names_of(joined: &JoinedEndpoints, attached: &AttachedEndpoints) -> Names {
    let mut names = Names::new("weave.local".parse().unwrap(), true);
    names.handle_joined(joined);
    names.handle_attached(attached);
    names.handle_containers(all());
    names
}

/// Responds to all pending queries.
fn answer_queries(names: &mut Names) {
    for query in names.poll_queries() {
        let Query::Container(id) = query else {
            names.handle_gwbridge(&[("c1c1c1".to_owned(), vec![[172, 18, 0, 2].into()])].into());
            continue;
        };
        let mut container = Container::clone(&names.containers[&id]);
        if id == "c1c1c1" {
            let aliases = |endpoint: &str, of: &[&str]| {
                let aliases = of.iter().map(ToString::to_string);
                let detail = EndpointDetail {
                    aliases: aliases.collect(),
                    ..EndpointDetail::default()
                };
                (endpoint.to_owned(), detail)
            };
            container.detail = Some(Detail {
                hostname: "foo".to_owned(),
                domain: "weave.local".to_owned(),
                endpoints: [
                    aliases("e1", &["c1c1c1", "c1", "Store", "x.weave.local"]),
                    aliases("e9", &["other"]),
                ]
                .into(),
                ..Detail::default()
            });
        }
        names.handle_containers([(id, Some(Arc::new(container)))].into());
    }
    names.poll_queries();
}

/// Applies the pending changes to `known`.
fn apply_changes(names: &mut Names, known: &mut BTreeMap<String, LocalContainer>) {
    for (id, container) in names.poll_changes(|_| false) {
        match container {
            Some(container) => known.insert(id, container),
            None => known.remove(&id),
        };
    }
}

/// Returns the segments that are visible from each client address.
fn clients(known: &BTreeMap<String, LocalContainer>) -> BTreeMap<IpAddr, BTreeSet<SegmentId>> {
    let all = known.values();
    let all = all.flat_map(|c| c.source_addresses.iter().map(|a| (*a, c.segments.clone())));
    all.collect()
}

fn shown(binding: &Binding) -> Vec<&str> {
    binding.names.iter().map(DnsName::as_str).collect()
}

#[test]
fn name_hostname_and_aliases_are_bound_on_our_networks() {
    let mut names = names_of(&joined(), &AttachedEndpoints::new());
    let mut known = BTreeMap::new();
    apply_changes(&mut names, &mut known);
    assert_eq!(known["c1c1c1"].bindings[0].names.len(), 1);
    answer_queries(&mut names);
    apply_changes(&mut names, &mut known);
    let [binding] = &known["c1c1c1"].bindings[..] else {
        panic!("{known:?}");
    };
    let expected = ["c1", "foo", "shop", "store", "x"].map(|n| format!("{n}.weave.local"));
    assert_eq!(shown(binding), expected);
    assert_eq!(binding.addresses.len(), 2);
    assert!(known["d2d2d2"].bindings.is_empty());
    let web = [SegmentId::of_name("web")];
    let clients = clients(&known);
    for (address, segments) in [
        ("10.1.0.2", &web[..]),
        ("172.17.0.2", &web[..]),
        ("172.18.0.2", &web[..]),
        ("172.17.0.3", &[]),
    ] {
        let address: IpAddr = address.parse().unwrap();
        let expected = segments.iter().cloned().collect();
        assert_eq!(clients.get(&address), Some(&expected), "{address}");
    }
}

#[test]
fn a_dotted_hostname_is_bound_only_in_the_domain_or_as_an_explicit_alias() {
    for (hostname, aliases, is_bound) in [
        ("example.org", &[][..], false),
        ("example.org", &["c1c1c1", "example.org"], false),
        ("example.org", &["example.org"], true),
        ("example.org.weave.local", &[], true),
    ] {
        let endpoint = EndpointDetail {
            aliases: aliases.iter().map(ToString::to_string).collect(),
            ..EndpointDetail::default()
        };
        let names = names_of(&joined(), &AttachedEndpoints::new());
        let mut container = Container::clone(&names.containers["c1c1c1"]);
        container.detail = Some(Detail {
            hostname: hostname.to_owned(),
            endpoints: [("e1".to_owned(), endpoint)].into(),
            ..Detail::default()
        });

        let local = names.of_container("c1c1c1", &container);
        let found = shown(&local.bindings[0]).contains(&"example.org.weave.local");
        assert_eq!(found, is_bound, "{hostname} {aliases:?}");
    }
}

#[test]
fn attached_endpoints_get_container_names_and_explicit_names() {
    let mut names = names_of(&JoinedEndpoints::new(), &attached());
    answer_queries(&mut names);
    let mut known = BTreeMap::new();
    apply_changes(&mut names, &mut known);
    let red = SegmentId::of_name("red");
    let [shop] = &known["c1c1c1"].bindings[..] else {
        panic!("{known:?}");
    };
    assert_eq!(shown(shop), ["foo.weave.local", "shop.weave.local"]);
    assert_eq!(shop.segment, Some(red.clone()));
    assert!(known["d2d2d2"].bindings.is_empty());
    let [host] = &known["weave:expose"].bindings[..] else {
        panic!("{known:?}");
    };
    assert_eq!(shown(host), ["host.weave.local"]);
    // An attached container can resolve the segment's names from any of its addresses.
    let clients = clients(&known);
    for address in ["172.17.0.3", "10.9.0.2"] {
        let segments = &clients[&address.parse().unwrap()];
        assert!(segments.contains(&red), "{address}");
    }
}

fn attached() -> AttachedEndpoints {
    let attached = |container: Option<&str>, last, without_dns, names: &[&str]| Attached {
        segment: SegmentId::of_name("red"),
        container: container.map(str::to_owned),
        name: container.unwrap_or("weave:expose").to_owned(),
        interface: "ethwe".to_owned(),
        is_internal: false,
        address: [10, 9, 0, last].into(),
        without_dns,
        names: names.iter().map(|name| name.parse().unwrap()).collect(),
    };
    let all = [
        ("a1", attached(Some("c1c1c1"), 1, false, &[])),
        ("a2", attached(Some("d2d2d2"), 2, true, &[])),
        ("a3", attached(None, 3, false, &["host.weave.local"])),
        ("a4", attached(None, 4, false, &[])),
    ];
    let all = all.map(|(endpoint, attached)| (endpoint.parse().unwrap(), attached));
    all.into()
}

/// Incremental updates in any order give the same result as a single batch, and only changes are
/// published.
#[test]
fn incremental_updates_converge_in_any_order() {
    let mut at_once = names_of(&joined(), &attached());
    answer_queries(&mut at_once);
    let mut expected = BTreeMap::new();
    apply_changes(&mut at_once, &mut expected);
    for order in [
        [0, 1, 2],
        [0, 2, 1],
        [1, 0, 2],
        [1, 2, 0],
        [2, 0, 1],
        [2, 1, 0],
    ] {
        let mut names = Names::new("weave.local".parse().unwrap(), true);
        let mut known = BTreeMap::new();
        for updates in order {
            match updates {
                0 => names.handle_joined(&joined()),
                1 => names.handle_attached(&attached()),
                _ => names.handle_containers(all()),
            }
            apply_changes(&mut names, &mut known);
            answer_queries(&mut names);
            apply_changes(&mut names, &mut known);
        }
        assert_eq!(known, expected, "{order:?}");
        assert!(names.poll_changes(|_| false).is_empty());
        // Repeat the same input, then remove everything.
        names.handle_joined(&joined());
        names.handle_attached(&attached());
        assert!(names.poll_changes(|_| false).is_empty());
        let ended = ContainerChanges::from([("d2d2d2".to_owned(), None)]);
        names.handle_containers(ended);
        let changes = names.poll_changes(|_| false);
        assert_eq!(changes, [("d2d2d2".to_owned(), None)].into());
        names.handle_attached(&AttachedEndpoints::new());
        names.handle_containers([("c1c1c1".to_owned(), None)].into());
        apply_changes(&mut names, &mut known);
        assert_eq!(known, BTreeMap::new());
    }
}

#[test]
fn an_endpoint_that_docker_lists_counts_only_while_it_is_joined() {
    let mut names = names_of(&JoinedEndpoints::new(), &AttachedEndpoints::new());
    let mut known = BTreeMap::new();
    apply_changes(&mut names, &mut known);
    names.handle_networks(["n1".to_owned()].into());

    let address: IpAddr = [10, 1, 0, 2].into();
    for is_joined in [false, true, false] {
        let mut joined = joined();
        joined.retain(|_, _| is_joined);
        names.handle_joined(&joined);
        apply_changes(&mut names, &mut known);

        let shop = &known["c1c1c1"];
        assert_eq!(!shop.bindings.is_empty(), is_joined);
        assert_eq!(!shop.segments.is_empty(), is_joined);
        assert_eq!(shop.source_addresses.contains(&address), is_joined);
    }
}
