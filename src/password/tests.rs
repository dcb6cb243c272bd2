//! Every order of the sources, against the invariant, and the state of earlier versions.

use std::fs;

use weave_mesh::password::{PasswordKey, PasswordKeys};

use super::*;

const FILE: &str = "/secret";

/// Returns the key of a password that takes no time to derive.
fn key(number: u8) -> PasswordKeys {
    PasswordKey([number; 32]).into()
}

fn text(number: u8) -> String {
    key(number).normalised.token().reveal().to_owned()
}

struct Host {
    dir: tempfile::TempDir,
    plugin: u8,
    setting: Option<String>,
    file: Option<&'static str>,
}

impl Host {
    fn new() -> Self {
        let host = Self {
            dir: tempfile::tempdir().unwrap(),
            plugin: 0,
            setting: None,
            file: None,
        };
        fs::create_dir_all(host.paths().state()).unwrap();
        host
    }

    fn paths(&self) -> Paths {
        Paths::below(self.dir.path())
    }

    fn write(&self, file: &str, content: &str) {
        fs::write(self.paths().resolve(Path::new(file)), content).unwrap();
    }

    /// Does what a daemon does when it starts.
    fn start(&self) -> Import {
        let (mut settings, _) = Settings::load(
            [
                ("WEAVE_PASSWORD", self.setting.as_deref()),
                ("WEAVE_PASSWORD_FILE", self.file),
            ]
            .map(|(name, value)| (name.into(), value.unwrap_or_default().into())),
            &[],
        );
        let (paths, store) = (self.paths(), Store::at(self.paths().state()));
        let sources = Sources {
            settings: &settings,
            plugin: Some(&self.plugin.to_string()),
            store: &store,
            paths: &paths,
        };
        let import = sources.import();
        import.apply(&mut settings, &store);
        import
    }

    fn password(&self) -> Option<PasswordKeys> {
        self.start().state.current().cloned()
    }
}

#[derive(Debug, Clone, Copy)]
enum Step {
    SetNew,
    SetUnfit,
    SetEmpty,
    WriteNew,
    DeleteFile,
    LaunchNew,
    Reinstall,
    ReinstallWithFirst,
}

const STEPS: [Step; 8] = [
    Step::SetNew,
    Step::SetUnfit,
    Step::SetEmpty,
    Step::WriteNew,
    Step::DeleteFile,
    Step::LaunchNew,
    Step::Reinstall,
    Step::ReinstallWithFirst,
];

/// The state and the sources, without a disk.
#[derive(Clone, Default)]
struct Model {
    state: HostPassword,
    plugin: u8,
    setting: Option<Offer>,
    file: Option<Offer>,
    /// The number of the last password that has arrived, or 0.
    latest: u8,
}

impl Model {
    fn apply(&mut self, step: Step, unfit: &Offer) {
        let offer = |number, file: Option<&str>| {
            Offer::new(&text(number).as_str().into(), file.map(Path::new)).unwrap()
        };
        if matches!(step, Step::SetNew | Step::WriteNew | Step::LaunchNew) {
            self.latest += 1;
        }

        match step {
            Step::SetNew => self.setting = Some(offer(self.latest, None)),
            Step::SetUnfit => self.setting = Some(unfit.clone()),
            Step::SetEmpty => self.setting = None,
            Step::WriteNew => self.file = Some(offer(self.latest, Some(FILE))),
            Step::DeleteFile => self.file = None,
            Step::LaunchNew => self.state.set(key(self.latest)),
            Step::Reinstall | Step::ReinstallWithFirst => {
                let has_first = matches!(step, Step::ReinstallWithFirst) && self.latest > 0;
                self.plugin += 1;
                self.setting = has_first.then(|| offer(1, None));
            }
        }
    }

    fn explore(&self, history: &mut Vec<Step>, unfit: &Offer) {
        for step in STEPS {
            let mut next = self.clone();
            next.apply(step, unfit);
            history.push(step);

            // A restart changes nothing.
            let offers = Vec::from_iter(next.setting.iter().chain(&next.file).cloned());
            let is_unfit = offers.iter().any(|offer| offer.keys == unfit.keys);
            for _ in 0..2 {
                let refused = next.state.import(&offers, Some(&next.plugin.to_string()));
                let expected = (next.latest > 0).then(|| key(next.latest));
                assert_eq!(next.state.current(), expected.as_ref(), "{history:?}");
                assert_eq!(refused.is_some(), is_unfit, "{history:?}");
            }

            if history.len() < 5 {
                next.explore(history, unfit);
            }
            history.pop();
        }
    }
}

#[test]
fn in_every_order_of_the_sources_the_last_fit_password_holds() {
    let unfit = Offer::new(&"SECRET".into(), None).unwrap();
    Model::default().explore(&mut Vec::new(), &unfit);
}

#[test]
fn a_typo_can_be_undone_in_the_same_source() {
    let mut host = Host::new();
    for number in [1, 2, 1] {
        host.setting = Some(text(number));
        assert_eq!(host.password(), Some(key(number)));
    }
    host.file = Some(FILE);
    for number in [3, 4, 3] {
        host.write(FILE, &text(number));
        assert_eq!(host.password(), Some(key(number)));
    }
}

#[test]
fn only_a_file_that_was_never_read_is_missed() {
    let mut host = Host::new();
    host.file = Some(FILE);
    assert!(host.start().outage().is_some());

    host.write(FILE, &text(1));
    host.start();
    for content in [None, Some("")] {
        match content {
            Some(content) => host.write(FILE, content),
            None => fs::remove_file(host.paths().resolve(Path::new(FILE))).unwrap(),
        }
        let import = host.start();
        assert!(import.outage().is_none());
        assert_eq!(import.state.current(), Some(&key(1)));
    }

    host.file = Some("/mistyped");
    assert!(host.start().outage().is_some());
    assert_eq!(host.password(), Some(key(1)));
}

#[test]
fn a_damaged_state_imports_nothing_and_is_kept() {
    let mut host = Host::new();
    host.write("/var/lib/weave/password.json", "{");
    host.setting = Some(text(1));

    let import = host.start();
    assert!(import.refusal.is_some() && import.state.current().is_none());
    let path = host.paths().state().join("password.json");
    assert_eq!(fs::read_to_string(path).unwrap(), "{");
}

#[test]
fn an_upgraded_host_keeps_the_password_that_it_had() {
    const STORED: &str = "/var/lib/weave/password";
    for (plugin, setting, file, expected) in [
        (0, None, Some(STORED), Some(1)),
        (0, Some(2), Some(STORED), Some(2)),
        (0, Some(2), Some(FILE), Some(3)),
        (0, None, None, None),
        (1, None, None, Some(1)),
        (1, Some(2), None, Some(2)),
    ] {
        let mut host = Host::new();
        host.write(STORED, &text(1));
        host.write(FILE, &text(3));
        let launch =
            r#"{"plugin": "0", "variables": {"WEAVE_PASSWORD_FILE": "/var/lib/weave/password"}}"#;
        host.write("/var/lib/weave/launch.json", launch);
        (host.plugin, host.setting, host.file) = (plugin, setting.map(text), file);
        assert_eq!(host.password(), expected.map(key), "{setting:?} {file:?}");

        // A launch restores its settings, which name the outdated file.
        if file != Some(FILE) {
            (host.setting, host.file) = (None, Some(STORED));
            assert_eq!(host.password(), expected.map(key), "{setting:?} {file:?}");
        }
    }
}

#[test]
fn an_upgraded_host_keeps_an_unfit_password_that_its_mesh_has() {
    let keys = PasswordKeys::derive(&"short".into()).unwrap();
    let trust = serde_json::json!({"seen": [keys.normalised.fingerprint()]});
    let mut host = Host::new();
    host.write("/var/lib/weave/trust.json", &trust.to_string());
    host.setting = Some("short".to_owned());

    let import = host.start();
    assert!(import.refusal.is_none() && !import.is_first_start);
    assert_eq!(import.state.current(), Some(&keys));
}
