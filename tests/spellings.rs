//! Input as people and their editors write it means the same as its clean form, or is refused.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs;

use weave_common::labels::ContainerLabels;
use weave_common::labels::keys::{
    ADDRESSES, ALLOW, AUDIT, CATALOG, EGRESS, GATEWAY, MULTICAST_OPTION, PUBLISH,
};
use weave_common::paths::Paths;
use weave_common::peer_address;
use weave_gateway::Request;
use weave_plugin::network_spec;
use weave_policy::{Labels, Workload};
use weave_resolver::Resolver;

const MTU: &str = "com.docker.network.driver.mtu";

#[derive(Debug, Clone, Copy)]
enum Input {
    Label(&'static str),
    Option(&'static str),
    Peers,
    ResolvConf,
}

/// An input, its clean form, the forms that mean the same, and those that are ambiguous.
type Row = (
    Input,
    &'static str,
    &'static [&'static str],
    &'static [&'static str],
);

#[rustfmt::skip]
const ROWS: &[Row] = &[
    (Input::Label(ALLOW), "api:80, web",
        &["api: 80,web", "api :80/TCP\r\nweb\r\n", "\"api:80, web\"", "'api:80, web,'"],
        &["api 80", "api:80; web", "\"api:80, web", "api:"]),
    (Input::Label(ALLOW), "api:80-90/udp", &["api:80 - 90/UDP"], &["api:90-80"]),
    (Input::Label(ALLOW), "none", &["None", "NONE\n", "\"none\""], &["", "\"\"", "none, api"]),
    (Input::Label(EGRESS), "internet:443, private db.example",
        &["Internet: 443\nPrivate\tDB.example.", "\"internet:443/TCP, private db.example\""],
        &["internet 443", "https://db.example"]),
    (Input::Label(EGRESS), "none", &["None", "'none'"], &[""]),
    (Input::Label(PUBLISH), "80:8080, 53/udp",
        &["80:8080/TCP 53/UDP", "80: 8080\r\n53/udp\r\n", "\"80:8080,53/udp\""],
        &["80:8080; 53/udp", "80:", "80/sctp", "192.168.77.0/2:80"]),
    (Input::Label(ADDRESSES), "10.0.0.1, fd00::/64",
        &["10.0.0.1 FD00::/64", "\"10.0.0.1,fd00::/64\"\n"], &["10.0.0.1/24"]),
    (Input::Label(AUDIT), "true", &["true\n", " True", "\"yes\""], &["", "maybe"]),
    (Input::Label(GATEWAY), "false", &["false\r\n", "'OFF'"], &[""]),
    (Input::Option(ALLOW), "api:80", &["api: 80\n", "\"api:80\""], &["api 80"]),
    (Input::Option(MULTICAST_OPTION), "true", &["", " ", "TRUE\n"], &["maybe"]),
    (Input::Option(CATALOG), "a.,b.", &["a.,b.,", "a.\nb.\n", "\"a., b.\""], &[",", "a.*"]),
    (Input::Option(MTU), "1400", &["1400\n", "\"1400\""], &["1,400"]),
    (Input::Peers, "host2\nhost3:7\n",
        &["\u{feff}host2\r\nhost3:7\r\n", "host2, host3:7,", "\"Host2\" # B\u{fc}ro\n\thost3:7"],
        &["host2; host3:7", "host3: 7"]),
    (Input::ResolvConf, "nameserver 192.0.2.1\n",
        &["\u{feff}nameserver 192.0.2.1\r\n", "nameserver\t192.0.2.1 # B\u{fc}ro"], &[]),
];

/// Returns what the daemon makes of an input, or its error.
fn meaning(input: Input, bytes: &[u8]) -> Result<String, String> {
    let text = String::from_utf8_lossy(bytes);
    match input {
        Input::Label(key) => {
            let labels = ContainerLabels::merged(&[(key, &text)], &[]);
            let request = Request::new("c", &labels).map_err(|error| error.to_string())?;
            match Workload::new("c", &labels).labels {
                Labels::Invalid(error) => Err(error),
                policy => Ok(format!("{request:?} {policy:?}")),
            }
        }
        Input::Option(key) => {
            let options =
                network_spec::parse_options(&[(key.to_owned(), text.into_owned())].into());
            Ok(format!("{:?}", options.map_err(|error| error.to_string())?))
        }
        Input::Peers => {
            let peers = peer_address::parse_file(bytes).map_err(|error| error.to_string())?;
            Ok(format!("{peers:?}"))
        }
        Input::ResolvConf => {
            let root = tempfile::tempdir().unwrap();
            fs::create_dir(root.path().join("etc")).unwrap();
            fs::write(root.path().join("etc/resolv.conf"), bytes).unwrap();
            let servers = Resolver::new(Paths::below(root.path())).name_servers();
            Ok(format!("{servers:?}"))
        }
    }
}

/// Returns the bytes that an editor may save for a file. Labels and options are always in UTF-8.
fn encodings(input: Input, text: &str) -> Vec<Vec<u8>> {
    let mut all = vec![text.as_bytes().to_vec()];
    if matches!(input, Input::Peers | Input::ResolvConf) {
        let plain = text.trim_start_matches('\u{feff}');
        let marked = format!("\u{feff}{plain}");
        all.push(marked.encode_utf16().flat_map(u16::to_le_bytes).collect());
        all.push(plain.chars().map(|latin_1| latin_1 as u8).collect());
    }
    all
}

#[test]
fn a_spelling_means_the_same_as_the_clean_form_or_is_refused() {
    for &(input, clean, same, ambiguous) in ROWS {
        let expected = meaning(input, clean.as_bytes()).unwrap();
        for text in same {
            for bytes in encodings(input, text) {
                let actual = meaning(input, &bytes);
                assert_eq!(actual.as_ref(), Ok(&expected), "{input:?}: {text:?}");
            }
        }

        for text in ambiguous {
            let result = meaning(input, text.as_bytes());
            let names_cause = matches!(&result, Err(error) if error.contains("expected "));
            assert!(names_cause, "{input:?}: {text:?}: {result:?}");
        }
    }
}

#[test]
fn a_list_beyond_its_limit_is_refused_before_it_is_parsed() {
    for (input, entry) in [
        (Input::Label(ALLOW), "api,"),
        (Input::Label(EGRESS), "a.example,"),
        (Input::Label(ADDRESSES), "10.0.0.1,"),
        (Input::Option(ALLOW), "api,"),
        (Input::Peers, "host\n"),
    ] {
        // A parser that gets as far as the last entry complains about that instead.
        let list = entry.repeat(2000) + "?";
        let error = meaning(input, list.as_bytes()).unwrap_err();
        assert!(error.contains("at most"), "{input:?}: {error}");

        let error = meaning(input, &[b'?'; 100_000]).unwrap_err();
        assert!(error.len() < 1000, "{input:?}: {}", error.len());
    }
}
