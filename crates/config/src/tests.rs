use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;

use proptest::prelude::*;
use weave_common::paths::Paths;

use super::settings::{EXTRA_ARGS, MAY_BE_EMPTY, SETTINGS};
use super::*;

/// Asserts that a setting accepts each `good` input and displays it as expected, and rejects each
/// `bad` input.
pub(super) fn check(name: &str, good: &[(&str, &str)], bad: &[&str]) {
    let setting = settings::by_name(name).unwrap();
    let read = |text: &&str| {
        let mut settings = Settings::default();
        (setting.set)(&mut settings, text).map(|()| settings.display(setting))
    };
    for (text, display) in good {
        assert_eq!(read(text).as_deref(), Ok(*display), "{name}={text:?}");
    }
    for text in bad {
        assert!(read(text).is_err(), "{name}={text:?}");
    }
}

fn load(environment: &[(&str, &str)], arguments: &[&str]) -> (Settings, Vec<Rejected>) {
    let environment = environment.iter().map(|(n, v)| (n.into(), v.into()));
    let arguments: Vec<_> = arguments.iter().map(|a| (*a).to_owned()).collect();
    Settings::load(environment, &arguments)
}

fn value(settings: &Settings, name: &str) -> String {
    let mut all = settings.effective().into_iter();
    all.find(|s| s.setting == name).unwrap().value
}

#[test]
fn a_mistyped_restriction_publishes_no_ports() {
    let (settings, rejected) = load(&[("WEAVE_PUBLISH_ADDRESSES", "10.0.0.0/8, 10.1")], &[]);
    assert_eq!(settings.publish_addresses, []);
    assert_eq!(rejected[0].effective.as_deref(), Some("none"));
}

#[test]
fn empty_input_yields_the_defaults() {
    let (settings, rejected) = load(&[], &[]);
    assert_eq!(settings.effective(), Settings::default().effective());
    assert_eq!(rejected, vec![]);
}

#[test]
fn valid_values_are_applied_from_every_source() {
    for (name, flag, text, display) in [
        (
            "WEAVE_PEERS",
            "--peers",
            "h1, h2:7000 [fd00::1]:1",
            "h1 h2:7000 [fd00::1]:1",
        ),
        (
            "WEAVE_TRUSTED_SUBNETS",
            "--trusted-subnets",
            "10.0.0.0/8,fd00::/8",
            "10.0.0.0/8 fd00::/8",
        ),
        ("WEAVE_SCOPE", "--scope", "global", "global"),
        ("WEAVE_MTU", "--mtu", " 1400 ", "1400"),
        ("WEAVE_MULTICAST", "--multicast", "yes", "on"),
        (
            "WEAVE_PUBLISH_PORTS",
            "--publish-ports",
            "80/tcp, 5000-5009/udp",
            "80 5000-5009/udp",
        ),
        (
            "WEAVE_PUBLISH_ADDRESSES",
            "--publish-addresses",
            "none",
            "none",
        ),
        ("WEAVE_PORT", "--port", "7000", "7000"),
        ("WEAVE_HOST", "--host", "192.0.2.1", "192.0.2.1"),
        ("WEAVE_NICKNAME", "--nickname", "one two", "one two"),
        (
            "WEAVE_STATUS_ADDR",
            "--status-addr",
            "0.0.0.0:6782",
            "0.0.0.0:6782",
        ),
        ("WEAVE_STATUS_ADDR", "--status-addr", "", "off"),
        ("WEAVE_NO_DISCOVERY", "--no-discovery", "true", "on"),
        ("WEAVE_CONN_LIMIT", "--conn-limit", "0", "no limit"),
        (
            "IPALLOC_TAKEOVER_AFTER",
            "--ipalloc-takeover-after",
            "90m",
            "1h 30m",
        ),
        ("WEAVE_DEFAULT_NETWORK", "--default-network", "true", "on"),
        (
            "IPALLOC_RANGE",
            "--ipalloc-range",
            "10.2.0.0/16",
            "10.2.0.0/16",
        ),
        (
            "WEAVE_LEGACY_SOCKETS",
            "--legacy-sockets",
            "true",
            "weave,weavemesh",
        ),
        (
            "WEAVE_DOCKER_SOCKET",
            "--docker-api",
            "unix:///srv/d.sock",
            "unix:///srv/d.sock",
        ),
        ("LOG_LEVEL", "--log-level", "debug", "debug"),
        ("WEAVE_PASSWORD", "--password", "hunter2", "set"),
    ] {
        let flag = format!("{flag}={text}");
        let extra = format!("'{flag}'");
        for (settings, rejected) in [
            load(&[(name, text)], &[]),
            load(&[("EXTRA_ARGS", &extra)], &[]),
            load(&[], &[&flag]),
        ] {
            assert_eq!(value(&settings, name), display, "{name}");
            assert_eq!(rejected, vec![], "{name}");
        }
    }
}

#[test]
fn invalid_values_are_reported_and_keep_the_default() {
    for (name, text) in [
        ("WEAVE_SCOPE", "everywhere"),
        ("WEAVE_MTU", "100"),
        ("WEAVE_PORT", "65535"),
        ("WEAVE_HOST", "0.0.0.0"),
        ("WEAVE_NICKNAME", "a\u{7}"),
        ("WEAVE_STATUS_ADDR", "6782"),
        ("WEAVE_NO_DISCOVERY", "perhaps"),
        ("WEAVE_CONN_LIMIT", "-3"),
        ("IPALLOC_RANGE", "10.32.0.0"),
        ("WEAVE_LEGACY_SOCKETS", "docker"),
        ("IPALLOC_TAKEOVER_AFTER", "soon"),
        ("WEAVE_DOCKER_SOCKET", "tcp://127.0.0.1:2375"),
        ("LOG_LEVEL", "loud"),
    ] {
        let (settings, rejected) = load(&[(name, text)], &[]);
        let default = value(&Settings::default(), name);
        assert_eq!(
            settings.effective(),
            Settings::default().effective(),
            "{name}"
        );
        let [rejected] = rejected.as_slice() else {
            panic!("{name}: {rejected:?}");
        };
        assert_eq!(rejected.setting, name);
        assert_eq!(rejected.effective, Some(default));
        assert!(rejected.reason.starts_with("expected "), "{rejected}");
    }
}

#[test]
fn an_invalid_list_entry_does_not_affect_the_others() {
    let (settings, rejected) = load(
        &[
            ("WEAVE_PEERS", "h1,h:x h2 300.1.1.1"),
            ("WEAVE_TRUSTED_SUBNETS", "10.0.0.0/8 x"),
        ],
        &[],
    );
    assert_eq!(value(&settings, "WEAVE_PEERS"), "h1 h2");
    assert_eq!(value(&settings, "WEAVE_TRUSTED_SUBNETS"), "10.0.0.0/8");
    let values: Vec<_> = rejected.iter().map(|r| r.value.as_deref()).collect();
    assert_eq!(values, [Some("h:x"), Some("300.1.1.1"), Some("x")]);
}

#[test]
fn flags_override_extra_args_which_override_variables() {
    let environment = [
        ("WEAVE_MTU", "1000"),
        ("WEAVE_PORT", "1000"),
        ("WEAVE_CONN_LIMIT", "1000"),
        ("WEAVE_PEERS", "a b"),
        ("EXTRA_ARGS", "--mtu=2000 --port 2000 c a"),
    ];
    let (settings, rejected) = load(&environment, &["--mtu", "3000", "d"]);
    assert_eq!(rejected, vec![]);
    assert_eq!(value(&settings, "WEAVE_MTU"), "3000");
    assert_eq!(value(&settings, "WEAVE_PORT"), "2000");
    assert_eq!(value(&settings, "WEAVE_CONN_LIMIT"), "1000");
    assert_eq!(value(&settings, "WEAVE_PEERS"), "a b c d");
    let sources = settings.effective().into_iter();
    let sources: BTreeMap<_, _> = sources.map(|s| (s.setting, s.source)).collect();
    assert_eq!(sources["WEAVE_MTU"], Source::CommandLine);
    assert_eq!(sources["WEAVE_PORT"], Source::ExtraArgs);
    assert_eq!(sources["WEAVE_CONN_LIMIT"], Source::Environment);
    assert_eq!(sources["WEAVE_PEERS"], Source::CommandLine);
    assert_eq!(sources["WEAVE_SCOPE"], Source::Default);
}

#[test]
fn an_invalid_value_falls_back_to_a_lower_precedence_source() {
    let (settings, rejected) = load(&[("WEAVE_MTU", "1400"), ("EXTRA_ARGS", "--mtu=x")], &[]);
    assert_eq!(value(&settings, "WEAVE_MTU"), "1400");
    assert_eq!(rejected[0].effective.as_deref(), Some("1400"));
}

#[test]
fn legacy_flags_are_applied_or_reported_as_obsolete() {
    let extra = "--no-fastdp -conn-limit 30 --name 02:00:00:00:00:01 --no-discovery h1 \
                 --resume --ipalloc-init=seed=a,b --ipalloc-default-subnet 10.32.1.0/24 \
                 --plugin=false --http-addr= -H unix:///x -- h2";
    let (settings, rejected) = load(&[("EXTRA_ARGS", extra)], &[]);
    assert_eq!(settings.conn_limit, Some(30));
    assert!(settings.no_discovery);
    assert_eq!(value(&settings, "WEAVE_PEERS"), "h1 h2");
    assert_eq!(value(&settings, "--ipalloc-init"), "seed=a,b");
    assert_eq!(value(&settings, "-H"), "unix:///x");
    assert_eq!(value(&settings, "--ipalloc-default-subnet"), "10.32.1.0/24");
    let names: Vec<_> = rejected.iter().map(|r| r.setting.as_str()).collect();
    let old = [
        "--no-fastdp",
        "--name",
        "--resume",
        "--plugin",
        "--http-addr",
    ];
    assert_eq!(names, old);
    assert!(
        rejected
            .iter()
            .all(|r| r.reason.starts_with("obsolete setting; "))
    );
}

#[test]
fn unknown_names_are_reported_with_a_suggestion() {
    let (settings, rejected) = load(
        &[
            ("WEAVE_PEER", "h1"),
            ("HOME", "/"),
            ("WEAVE_HOST_ROOT", "/host"),
        ],
        &["--conlimit=3", "--xyzzy", "1", "h2"],
    );
    assert_eq!(value(&settings, "WEAVE_PEERS"), "h2");
    let output: Vec<_> = rejected.iter().map(ToString::to_string).collect();
    assert_eq!(
        output,
        [
            "WEAVE_PEER is ignored: unknown setting; did you mean WEAVE_PEERS?",
            "--conlimit is ignored: unknown setting; did you mean --conn-limit?",
            "--xyzzy is ignored: unknown setting; see `weave daemon --help`",
        ]
    );
}

#[test]
fn a_default_subnet_outside_the_range_is_refused() {
    let (settings, rejected) = load(&[], &["--ipalloc-default-subnet=10.1.0.0/16"]);
    assert_eq!(settings.effective(), Settings::default().effective());
    assert_eq!(
        rejected[0].reason,
        "expected a subnet that is part of the range 10.32.0.0/12"
    );
}

#[test]
fn an_unusable_password_file_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    std::fs::write(path("empty"), "\n").unwrap();
    std::fs::write(path("binary"), [0xff]).unwrap();
    std::fs::write(path("large"), vec![b'x'; 5000]).unwrap();
    nix::unistd::mkfifo(&path("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    for file in ["absent", "empty", "binary", "large", "pipe", "."] {
        let error = super::read_password_file(&path(file), &Paths::of_host()).unwrap_err();
        assert_eq!(error.is_absence(), ["absent", "empty"].contains(&file));
    }
}

#[test]
fn a_key_in_another_setting_is_refused_and_not_repeated() {
    let key = "WEAVEKEY-1-k3Jd8a1Qz";
    for (name, text) in [
        ("WEAVE_PEERS", format!("h1 {key}")),
        ("WEAVE_PEERS", format!("h1,{}:6783", key.to_lowercase())),
        ("EXTRA_ARGS", format!("h1 {key}")),
        ("EXTRA_ARGS", format!("--nickname={key}")),
        ("WEAVE_NICKNAME", key.to_owned()),
        ("WEAVE_PASSWORD_FILE", format!("/{key}")),
    ] {
        let (settings, rejected) = load(&[(name, &text)], &[]);
        assert_eq!(rejected.len(), 1, "{text}");
        let shown = format!("{settings:?} {rejected:?}").to_lowercase();
        assert!(!shown.contains("k3jd8a1qz"), "{shown}");
    }
}

#[test]
fn a_garbled_password_setting_fails_closed() {
    assert_fails_closed(load(&[("WEAVE_PASWORD", "x")], &[]), "variable");
    assert_fails_closed(load(&[], &["--password"]), "no value");
    assert_fails_closed(load(&[], &["--password="]), "empty value");
    assert_fails_closed(load(&[], &["--pasword", "hunter2"]), "flag");
    assert_fails_closed(load(&[], &["--password:hunter2"]), "separator");
    let flood: Vec<_> = (0..200).map(|_| "--nonsense=1").collect();
    assert_fails_closed(load(&[("WEAVE_PASWORD", "x")], &flood), "flood before");
    assert_fails_closed(
        load(&[], &[&flood[..], &["--password"]].concat()),
        "flood after",
    );
    for name in ["WEAVE_PASSWORD", "EXTRA_ARGS"] {
        let not_utf8 = [(name.into(), OsString::from_vec(vec![0xff]))];
        assert_fails_closed(Settings::load(not_utf8, &[]), name);
    }
}

fn assert_fails_closed((settings, rejected): (Settings, Vec<Rejected>), case: &str) {
    let cause = settings.lost_password.expect(case);
    assert!(!cause.contains("hunter2"), "{case}");
    assert!(!format!("{rejected:?}").contains("hunter2"), "{case}");
}

#[test]
fn extra_args_with_an_unterminated_quote_are_rejected() {
    for extra in ["--password 'hunter2", "--host 10.0.0.5 --nickname bob's"] {
        assert_fails_closed(load(&[("EXTRA_ARGS", extra)], &[]), extra);
    }
}

#[test]
fn mangled_quotes_and_dashes_neither_drop_nor_show_a_password() {
    for (name, text) in [
        ("EXTRA_ARGS", "\"--mtu=1400 --password=hunter2\""),
        ("EXTRA_ARGS", "\"--nickname=a --password hunter2\""),
        ("EXTRA_ARGS", "\"192.0.2.2 --password hunter2\""),
        ("EXTRA_ARGS", "\"--password hunter2\""),
        ("EXTRA_ARGS", "\u{2014}password hunter2"),
        ("EXTRA_ARGS", "\u{2013}pasword hunter2"),
        ("EXTRA_ARGS", "--mtu --password hunter2"),
        ("WEAVE_PEERS", "h1 --password hunter2"),
        ("WEAVE_NICKNAME", "a WEAVE_PASSWORD=hunter2"),
    ] {
        let loaded = load(&[(name, text)], &[]);
        let shown = format!("{:?}", loaded.0.effective());
        assert!(!shown.contains("hunter2"), "{text}");
        assert_fails_closed(loaded, text);
    }

    let innocent = "password my-password --tlskey /password";
    assert_eq!(load(&[("EXTRA_ARGS", innocent)], &[]).1, []);
}

#[test]
fn lists_are_bounded() {
    let many: Vec<_> = (0..1000).map(|n| format!("h{n}")).collect();
    let (settings, rejected) = load(&[("WEAVE_PEERS", &many.join(","))], &[]);
    assert_eq!(settings.peers.len(), 256);
    assert_eq!(rejected[0].value.as_deref(), Some("h256"));
    let (_, rejected) = load(&[("WEAVE_PEERS", &many.join(":,"))], &[]);
    assert_eq!(rejected.len(), 100);
}

#[test]
fn every_setting_is_shown_once_and_described() {
    let display = Settings::default().effective();
    assert_eq!(display.len(), SETTINGS.len());
    assert!(
        display
            .iter()
            .all(|s| !s.help.is_empty() && !s.value.is_empty())
    );
}

/// Generates the `env` entries of the plugin manifest.
fn manifest() -> String {
    let from_table = SETTINGS.iter().filter_map(|setting| {
        let name = setting.variable()?;
        // Docker passes the manifest's value to the plugin. An empty string would disable the
        // status address, so its default must be explicit.
        let value = if name == MAY_BE_EMPTY {
            Settings::default().display(setting)
        } else {
            String::new()
        };
        Some((name, setting.help, value))
    });
    let extra = "Settings as command-line flags, as accepted by the Weave Net 2.x plugin";
    let entries = from_table.chain([(EXTRA_ARGS, extra, String::new())]);
    let entries = entries.map(|(name, description, value)| {
        format!(
            "    {{\n      \"name\": {name:?},\n      \"description\": {description:?},\n      \
             \"value\": {value:?},\n      \"settable\": [\"value\"]\n    }}"
        )
    });
    entries.collect::<Vec<_>>().join(",\n")
}

#[test]
fn the_plugin_manifest_matches_the_settings_table() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../config.json");
    let Ok(text) = std::fs::read_to_string(&path) else {
        return;
    };
    let (before, list) = text.split_once("  \"env\": [\n").unwrap();
    let (_, after) = list.split_once("\n  ]").unwrap();
    let expected = format!("{before}  \"env\": [\n{}\n  ]{after}", manifest());
    if std::env::var_os("WRITE_MANIFEST").is_some() {
        std::fs::write(&path, &expected).unwrap();
        return;
    }
    assert!(
        text == expected,
        "config.json differs from crates/config/src/settings.rs. To regenerate its variables, run: \
         WRITE_MANIFEST=1 cargo test -p weave-config manifest"
    );
}

#[test]
fn the_documentation_matches_the_settings_table() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/settings.md");
    let Ok(text) = std::fs::read_to_string(&path) else {
        return;
    };
    assert!(text.contains(&format!("| `{EXTRA_ARGS}` |")));
    let rows = text.lines().filter(|line| line.starts_with('|'));
    let rows: Vec<Vec<&str>> = rows.map(|line| line.split(" | ").collect()).collect();
    for setting in SETTINGS {
        let quoted = |name: Option<&str>| name.map(|name| format!("`{name}`"));
        let has_all = |row: &&Vec<&str>| {
            let names = [quoted(setting.variable()), quoted(setting.flag())];
            let mut names = names.iter().flatten();
            names.all(|name| {
                row[..row.len() - 1]
                    .iter()
                    .any(|cell| cell.contains(name.as_str()))
            })
        };
        let row = rows.iter().find(has_all);
        let row =
            row.unwrap_or_else(|| panic!("docs/reference/settings.md lacks {}", setting.name()));
        // If the documented default is a literal value, it must match the actual default.
        let default = row[row.len() - 2];
        let is_value = default.starts_with('`') || default.parse::<u32>().is_ok();
        if is_value || default == "off" {
            let mut settings = Settings::default();
            (setting.set)(&mut settings, default.trim_matches('`')).unwrap();
            let expected = Settings::default().display(setting);
            assert_eq!(settings.display(setting), expected, "{}", setting.name());
        }
    }
}

proptest! {
    #[test]
    fn no_input_panics_or_shows_the_password(
        secret in "[a-z]{12}",
        values in prop::collection::vec(
            (0..SETTINGS.len(), ".{0,20}"), 0..6),
        extra in "(--[a-z-]{0,12}(=| )?[ -~]{0,8} ?){0,5}",
        args in prop::collection::vec("-{0,2}[a-z=.:-]{0,12}", 0..6),
        by_variable: bool,
    ) {
        let quoted = format!("{extra} --password='{secret}'");
        let flag = format!("--password '{secret}' {extra}");
        let mut environment: Vec<(String, String)> = values
            .iter()
            .filter_map(|(n, text)| Some((SETTINGS[*n].variable()?.to_owned(), text.clone())))
            .collect();
        environment.extend(if by_variable {
            [("WEAVE_PASSWORD".into(), secret.clone()), ("EXTRA_ARGS".into(), extra)]
        } else {
            [("EXTRA_ARGS".into(), flag), ("WEAVE_NOTHING".into(), quoted)]
        });
        let environment = environment.into_iter().map(|(n, v)| (n.into(), v.into()));
        let (settings, rejected) = Settings::load(environment, &args);
        prop_assert!(settings.password.is_some() || settings.lost_password.is_some());
        let output = format!("{settings:?} {rejected:?} {:?}", settings.effective());
        prop_assert!(!output.contains(&secret), "{}", output);
    }
}

#[test]
fn setting_names_are_unique() {
    let from_table = SETTINGS
        .iter()
        .flat_map(|setting| setting.names.iter().copied());
    let mut seen = BTreeSet::new();
    for name in from_table.chain([EXTRA_ARGS]) {
        assert!(
            seen.insert(name) && retired::by_name(name).is_none(),
            "{name}"
        );
    }
}

#[test]
fn typos_match_the_closest_setting() {
    let closest = |name: &str| settings::closest(name).map(settings::Setting::name);
    assert_eq!(closest("--pasword"), Some("WEAVE_PASSWORD"));
    assert_eq!(closest("WEAVE_PEER"), Some("WEAVE_PEERS"));
    assert_eq!(closest("--zzz"), None);
}

#[test]
fn values_are_validated() {
    check(
        "--mtu",
        &[("576", "576"), ("65535", "65535")],
        &["", "575", "65536", "-1", "1.5k", "1400 bytes"],
    );
    check(
        "--scope",
        &[("Auto", "auto"), ("swarm", "global"), ("local", "local")],
        &["", "all"],
    );
    check(
        "--port",
        &[("1", "1"), ("65534", "65534")],
        &["", "0", "65535", "65536", "http"],
    );
    check(
        "--host",
        &[("192.0.2.1", "192.0.2.1"), ("fd00::1", "fd00::1")],
        &["", "0.0.0.0", "::", "eth0", "192.0.2.1:6783"],
    );
    check(
        "--nickname",
        &[("node 1", "node 1")],
        &["", "a\nb", &"x".repeat(65)],
    );
    check(
        "--conn-limit",
        &[("0", "no limit"), ("30", "30")],
        &["", "-1", "many"],
    );
    check("--no-dns", &[("yes", "on"), ("0", "off")], &["", "maybe"]);
    check("--dns", &[("no", "off")], &["maybe"]);
    check(
        "--multicast",
        &[("1", "on"), ("False", "off"), ("\"false\"", "off")],
        &["maybe", "disabled"],
    );
    check(
        "--log-level",
        &[("WARN", "warning"), ("debug", "debug")],
        &["", "loud"],
    );
    check(
        "--dns-domain",
        &[("foo.bar.", "foo.bar")],
        &["", ".", "a b", "a..b"],
    );
    check(
        "--dns-ttl",
        &[("604800", "604800")],
        &["", "-1", "604801", "1s"],
    );
    check("--hostname-match", &[("^aws-(.*)$", "^aws-(.*)$")], &["("]);
    check(
        "--dns-listen-address",
        &[
            ("172.17.0.1", "172.17.0.1:53"),
            ("172.17.0.1:5353", "172.17.0.1:5353"),
            ("fd00::1", "[fd00::1]:53"),
        ],
        &["", "0.0.0.0:53", "[::]:53", "host", "172.17.0.1:0", ":53"],
    );
    check(
        "--status-addr",
        &[
            ("127.0.0.1:6782", "127.0.0.1:6782"),
            (":6782", "0.0.0.0:6782"),
            ("[::1]:80", "[::1]:80"),
            ("", "off"),
            ("off", "off"),
        ],
        &[
            "127.0.0.1",
            "localhost:6782",
            "127.0.0.1:0",
            "/run/status.sock",
        ],
    );
    check(
        "--ipalloc-range",
        &[("10.32.0.0/12", "10.32.0.0/12")],
        &[
            "",
            "10.33.1.2/12",
            "10.32.0.0",
            "10.32.0.0/31",
            "10.32.0.0/1",
            "fd00::/64",
        ],
    );
    check(
        "--ipalloc-init",
        &[
            ("consensus", "consensus"),
            ("consensus=3", "consensus=3"),
            ("Consensus=3", "consensus=3"),
            ("seed=a, b", "seed=a,b"),
            ("observer", "observer"),
        ],
        &[
            "",
            "consensus=",
            "consensus=0",
            "seed=",
            "seed",
            "observer=1",
        ],
    );
    check(
        "--ipalloc-takeover-after",
        &[
            ("24h", "1day"),
            ("10s", "10s"),
            ("1h 30m", "1h 30m"),
            ("never", "never"),
            ("Never", "never"),
        ],
        &["", "9s", "1", "-1h", "soon"],
    );
    check(
        "--legacy-sockets",
        &[
            ("true", "weave,weavemesh"),
            ("weavemesh, weave,weave", "weave,weavemesh"),
            ("weave", "weave"),
            ("off", "off"),
        ],
        &["docker"],
    );
}

#[test]
fn peers_are_hosts_or_addresses_with_or_without_port() {
    check(
        "--peers",
        &[
            ("host2", "host2"),
            ("Host2.Example.:7000", "host2.example:7000"),
            ("192.0.2.1", "192.0.2.1"),
            ("192.0.2.1:6783", "192.0.2.1:6783"),
            ("fd00::1", "fd00::1"),
            ("[fd00::1]", "fd00::1"),
            ("[fd00::1]:6783", "[fd00::1]:6783"),
            ("my_host-1", "my_host-1"),
        ],
        &[
            "",
            ":",
            ":1",
            "host:",
            "host:0",
            "host:65536",
            "host:+1",
            "300.1.1.1",
            "1.2.3",
            "[host]:1",
            "[fd00::1",
            "[fd00::1]6783",
            "a..b",
            "-a",
            "a/b",
            "a b",
            "0.0.0.0",
            "[::]:6783",
            "224.0.0.1",
            "tcp://host",
        ],
    );
}
