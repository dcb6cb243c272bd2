use weave_common::types::SegmentId;

use super::*;

fn local() -> Local {
    let mut local = Local::default();
    let binding = Binding {
        segment: Some(SegmentId::of_name("web")),
        addresses: vec![[10, 1, 0, 1].into()],
        names: vec!["shop.weave.local".parse().unwrap()],
    };
    let shop = LocalContainer {
        name: "shop".to_owned(),
        bindings: vec![binding],
        ..LocalContainer::default()
    };
    let plain = LocalContainer {
        name: "plain".to_owned(),
        ..LocalContainer::default()
    };
    for (id, container) in [("c0ffee", shop), ("dead", plain)] {
        local.handle_container(id.repeat(4), Some(Arc::new(container)));
    }
    local
}

fn request(name: &str, container: &str, addresses: &[[u8; 4]]) -> NameRequest {
    NameRequest {
        name: (!name.is_empty()).then(|| name.parse().unwrap()),
        container: (!container.is_empty()).then(|| container.to_owned()),
        addresses: addresses.iter().map(|a| IpAddr::from(*a)).collect(),
    }
}

fn shown(local: &Local) -> Vec<String> {
    let records = local.records();
    let bindings = records
        .iter()
        .flat_map(|(_, value)| Registration::decode(value).unwrap().bindings);
    let lines = bindings.map(|b| {
        let segment = b
            .segment
            .map_or_else(|| "all".to_owned(), |s| s.to_string());
        format!("{} {:?} {segment}", b.names[0], b.addresses)
    });
    let mut lines: Vec<_> = lines.collect();
    lines.sort();
    lines
}

#[test]
fn names_are_added_and_removed_for_containers_and_for_addresses() {
    let domain = "weave.local".parse().unwrap();
    let mut local = local();
    let own = "shop.weave.local [10.1.0.1] name:web";
    assert_eq!(shown(&local), [own]);
    for added in [
        request("www", "shop", &[]),
        request("out.weave.local", "", &[[192, 0, 2, 1]]),
        request("out", "", &[[192, 0, 2, 2]]),
        request("a", "c0ffeec0ffee", &[[10, 1, 0, 1], [10, 9, 0, 1]]),
    ] {
        let added = local.with_name(&domain, added).unwrap();
        local.handle_added(added);
    }
    let all = [
        "a.weave.local [10.1.0.1] name:web",
        "a.weave.local [10.9.0.1] all",
        "out.weave.local [192.0.2.1] all",
        "out.weave.local [192.0.2.2] all",
        own,
        "www.weave.local [10.1.0.1] name:web",
    ];
    assert_eq!(shown(&local), all);
    // After a restart, the names return once their containers are reported.
    let mut again = Local::default();
    again.handle_added(local.added.clone());
    assert_eq!(again.records().len(), 1);
    for (id, container) in &local.containers {
        again.handle_container(id.clone(), Some(Arc::clone(container)));
    }
    assert_eq!(shown(&again), all);
    for removed in [
        request("", "shop", &[]),
        request("out", "", &[[192, 0, 2, 1]]),
    ] {
        let left = local.without_name(&domain, removed).unwrap();
        local.handle_added(left);
    }
    assert_eq!(shown(&local), ["out.weave.local [192.0.2.2] all", own]);
    let left = local
        .without_name(&domain, request("out", "", &[]))
        .unwrap();
    local.handle_added(left);
    assert_eq!(shown(&local), [own]);
}

#[test]
fn invalid_requests_are_rejected() {
    let domain: DnsName = "weave.local".parse().unwrap();
    let local = local();
    for wrong in [
        request("", "", &[]),
        request("", "", &[[192, 0, 2, 1]]),
        request("x", "", &[]),
        request("x", "nobody", &[]),
        request("", "plain", &[]),
        request("weave.local", "shop", &[]),
    ] {
        assert!(
            local.with_name(&domain, wrong.clone()).is_err(),
            "{wrong:?}"
        );
    }
    assert!(local.without_name(&domain, request("", "", &[])).is_err());
}

#[test]
fn removing_a_name_that_was_not_added_changes_nothing() {
    let domain: DnsName = "weave.local".parse().unwrap();
    let local = local();
    for absent in [request("x", "", &[]), request("", "shop", &[])] {
        assert_eq!(local.without_name(&domain, absent).unwrap(), local.added);
    }
}

#[test]
fn added_names_go_with_their_container() {
    let domain = "weave.local".parse().unwrap();
    let mut local = local();
    let added = local
        .with_name(&domain, request("www", "shop", &[]))
        .unwrap();
    local.handle_added(added);
    assert!(local.absent_containers().is_empty());
    let records = local.records();
    let ids = Vec::from_iter(records.iter().map(|(id, _)| str::from_utf8(id).unwrap()));
    assert_eq!(ids, ["c0ffeec0ffee", "c0ffeec0ffee+www.weave.local"]);

    local.handle_container("c0ffee".repeat(4), None);
    assert_eq!(shown(&local), [""; 0]);
    let absent = local.absent_containers();
    assert_eq!(absent, ["c0ffee".repeat(4)].into());
    local.handle_added(local.without_container(&"c0ffee".repeat(4)));
    assert!(local.absent_containers().is_empty());
}

#[test]
fn a_name_that_is_too_long_is_reported_as_such() {
    let domain = "weave.local".parse().unwrap();
    let name = format!("{}.weave.local", vec!["a".repeat(55); 4].join("."));
    let result = local().with_name(&domain, request(&name, "", &[[192, 0, 2, 1]]));
    assert!(matches!(result, Err(DnsError::NameTooLong(_))));
}
