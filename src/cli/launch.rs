//! `weave launch` and `weave stop`: the managed plugin, made of this very program.

use std::fs;
use std::io;
use std::path::Path;

use clap::Args;

use super::client::Client;
use super::error::CommandError;
use super::{bundle, docker_env, install, terminal};
use crate::config::{
    ON_AFTER_LAUNCH, PasswordState, Paths, ProxyAddress, Rejected, Settings, TlsSource, Told,
};
use crate::control::report::no_password;
use crate::control::{Command, Part, Targets};
use crate::docker::engine::{Engine, daemon_tls};
use crate::store::{self, Store};
use crate::types::Secret;

/// The plugin's name, which is also that of its drivers. One from a registry has the registry's name in front.
pub(super) const NAME: &str = "weaveworks/net-plugin:latest";

/// Where the daemon finds the password that the command was given, in the directory of its state.
const PASSWORD_FILE: &str = "password";

pub(super) const VERSION: &str = env!("CARGO_PKG_VERSION");

#[derive(Debug, Args)]
pub(super) struct Launch {
    /// Settings as flags, and peers: see below. Also --plugin=false and --proxy=false: do not serve the drivers `weave`
    /// and `weavemesh`, or the Docker API proxy; --resume: keep the peers of earlier `weave connect` and `weave forget`,
    /// although others are named
    #[arg(
        trailing_var_arg = true,
        allow_hyphen_values = true,
        value_name = "SETTINGS"
    )]
    words: Vec<String>,
}

/// The words of the command line, sorted out.
#[derive(Debug, PartialEq, Eq)]
struct Words {
    /// Settings and peers for the daemon.
    of_daemon: Vec<String>,
    resume: bool,
    /// Whether the legacy drivers and the proxy are to be served; `None` where the command line does not say.
    plugin: Option<bool>,
    proxy: Option<bool>,
}

impl Words {
    fn new(words: Vec<String>) -> Self {
        let (mut resume, mut plugin, mut proxy) = (None, None, None);
        let mut ours = |word: &String| {
            let Some((flag, on)) = flag_switch(word) else {
                return false;
            };
            let meant = match flag {
                "resume" => &mut resume,
                "plugin" => &mut plugin,
                "proxy" => &mut proxy,
                _ => return false,
            };
            *meant = Some(on);
            true
        };
        Self {
            of_daemon: words.into_iter().filter(|word| !ours(word)).collect(),
            resume: resume == Some(true),
            plugin,
            proxy,
        }
    }
}

/// A flag that is a switch, and whether it is on.
fn flag_switch(word: &str) -> Option<(&str, bool)> {
    let flag = word.strip_prefix("--").or_else(|| word.strip_prefix('-'))?;
    match flag.split_once('=') {
        None => Some((flag, true)),
        Some((flag, "true" | "1")) => Some((flag, true)),
        Some((flag, "false" | "0")) => Some((flag, false)),
        Some(_) => None,
    }
}

impl Launch {
    /// Launches the plugin. `parts` says whether the legacy drivers and the proxy are to be served, where the words do not;
    /// `None` means yes, unless an operator switched them off before.
    pub(super) async fn run(
        self,
        paths: &Paths,
        client: &Client,
        parts: Option<bool>,
    ) -> Result<(), CommandError> {
        if !nix::unistd::geteuid().is_root() {
            let text = "only root may launch the plugin\ntry: sudo weave launch";
            return Err(CommandError::Refused(text.to_owned()));
        }
        let words = Words::new(self.words);
        let (settings, of_words) = Settings::load(std::env::vars_os(), &words.of_daemon, paths);
        let docker_host = std::env::var("DOCKER_HOST").unwrap_or_default();
        let local = ["unix://", "tcp://"];
        if docker_host.contains("://") && !local.iter().any(|s| docker_host.starts_with(s)) {
            eprintln!(
                "weave: launching on this host: DOCKER_HOST={docker_host} is for Docker's client"
            );
        }
        let of_client = docker_env::docker_socket(&settings, client).await;
        let docker_socket = settings.docker_socket.as_ref().or(of_client.as_ref());
        let paths = &paths.clone().with_docker_socket(docker_socket);
        let engine = Engine::new(paths.docker_socket());
        let store = Store::open(paths.state())?;
        let _turn = install::take_turn(&store)?;
        let there = install::find(&engine, paths).await?;
        if there.is_some() && settings.password_old.is_some() && settings.password.is_none() {
            let text = "expected the new password beside the old one: set WEAVE_PASSWORD as well";
            return Err(CommandError::Refused(text.to_owned()));
        }
        // What is not said now stays as it was, also where a launch was interrupted while there was no plugin.
        let replaced = install::interrupted(paths)?;
        let variables = there.iter().flat_map(|plugin| &plugin.settings.env);
        let variables = variables.filter_map(|variable| variable.split_once('='));
        let former = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let mut found = listeners_as_docker(&settings, paths);
        found.extend(of_client.map(|socket| format!("--docker-socket={socket}")));
        let environment = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let told = Told::new(environment, &words.of_daemon)
            .or(Told::new(replaced.unwrap_or_default(), &[]))
            .or(Told::new(former, &[]))
            .or(Told::new([], &found))
            .with_on(&ON_AFTER_LAUNCH);
        let (in_force, rejected) = load(&told, paths);
        for rejected in with_unheard(rejected, of_words) {
            eprintln!("weave: setting {rejected}");
        }
        must_know_password(&settings)?;
        must_know_password(&in_force)?;
        let program = fs::read("/proc/self/exe")?;
        let is_enabled = there.as_ref().is_some_and(|plugin| plugin.enabled);
        let is_same = match &there {
            Some(plugin) => bundle::is_in(plugin, &program, &engine, paths).await?,
            None => false,
        };
        match is_enabled {
            true if is_same => {}
            true => install::must_not_be_later(client).await?,
            false => install::must_be_free(client, &in_force).await?,
        }
        let (told, is_new_password) = hide_password(told, &in_force, paths)?;
        // Whoever names peers does without those that earlier commands named.
        let is_new_choice =
            !settings.peers.is_empty() && !words.resume && !Targets::load(&store)?.is_empty();
        let has = |setting| {
            there
                .iter()
                .any(|plugin| plugin.settings.env.contains(&setting))
        };
        let is_set = install::environment(&told).into_iter().all(has);
        if is_new_choice {
            Targets::forget_all(&store)?;
        }
        if !is_enabled || !is_same || !is_set || is_new_password || is_new_choice {
            install::install(&engine, &program, &told, paths).await?;
        }
        install::wait_for_daemon(client, paths).await?;
        if in_force.password.is_none() && engine.info().await?.swarm.is_member() != Some(true) {
            let warning = no_password(in_force.port.control());
            eprintln!("weave: {}; {}", warning.what, warning.remedy);
        }
        let switch = async |part, on: Option<bool>| {
            let on = on.or(parts);
            let answer = client.command(&Command::Switch { part, on }).await?;
            Ok::<_, CommandError>(answer == ["true"])
        };
        let plugin = switch(Part::Plugin, words.plugin).await?;
        let proxy = switch(Part::Proxy, words.proxy).await?;
        let wants_network = in_force.default_network && plugin;
        install::wait_for_containers(&engine, client, wants_network, proxy).await;
        Ok(terminal::print(&next_steps(&in_force, plugin, proxy))?)
    }
}

/// The Engine of this host, for commands that have no settings of their own.
pub(super) async fn engine(paths: &Paths, client: &Client) -> Engine {
    let (settings, _) = Settings::load(std::env::vars_os(), &[], paths);
    let of_client = docker_env::docker_socket(&settings, client).await;
    let socket = settings.docker_socket.as_ref().or(of_client.as_ref());
    let paths = paths.clone().with_docker_socket(socket);
    Engine::new(paths.docker_socket())
}

/// Makes the plugin unless it is there, and launches nothing.
pub(super) async fn setup(paths: &Paths, client: &Client) -> Result<(), CommandError> {
    let engine = engine(paths, client).await;
    install::retry(async || {
        if install::find(&engine, paths).await?.is_none() {
            let archive = bundle::archive(&fs::read("/proc/self/exe")?);
            engine.create_plugin(NAME, archive.into()).await?;
        }
        Ok(())
    })
    .await?;
    Ok(terminal::print(&format!(
        "the plugin {NAME} is ready; next: weave launch [peers...]\n"
    ))?)
}

/// Stops the plugin; running containers keep talking.
pub(super) async fn stop(paths: &Paths, client: &Client) -> Result<(), CommandError> {
    let engine = engine(paths, client).await;
    if let Some(plugin) = install::find(&engine, paths)
        .await?
        .filter(|plugin| plugin.enabled)
    {
        return Ok(engine.disable_plugin(&plugin.name).await?);
    }
    match client.get("/healthz").await {
        Ok(_) => Err(CommandError::Refused(
            "the daemon that runs is not the plugin\n\
             a service is stopped with: systemctl stop weave"
                .to_owned(),
        )),
        Err(_) => Ok(terminal::print("weave is not running\n")?),
    }
}

fn next_steps(settings: &Settings, plugin: bool, proxy: bool) -> String {
    let mut text = format!("weave {VERSION} is running.\n");
    if settings.peers.is_empty() {
        text += "  weave connect HOST              connect to another host that runs weave\n";
    }
    text += match plugin {
        true => "  docker run --net=weave ...      run containers on the network `weave`\n",
        false => "  weave launch-plugin             serve the network `weave` as well\n",
    };
    if proxy {
        text += "  eval $(weave env)               and those that name no network\n";
    }
    text + "  weave status                    see what goes on\n"
}

/// Flags that let the proxy listen over TCP as well, where this client reaches Docker so and certificates are verified.
fn listeners_as_docker(settings: &Settings, paths: &Paths) -> Vec<String> {
    let Some(implied) = docker_env::tcp_as_docker() else {
        return Vec::new();
    };
    let verifies = match settings.proxy_tls() {
        TlsSource::Given(files) => files.is_ok_and(|files| files.authority.is_some()),
        TlsSource::Docker => match daemon_tls::detect(paths) {
            Ok(files) => files.is_some_and(|files| files.authority.is_some()),
            Err(error) => {
                eprintln!("weave: {error}");
                false
            }
        },
        TlsSource::Off => false,
    };
    // On loopback, too: every user of the host can connect there.
    if verifies || settings.proxy_insecure {
        return [ProxyAddress::default(), implied]
            .map(|address| format!("-H={address}"))
            .into();
    }
    if settings.proxy_listen.is_empty() {
        eprintln!(
            "weave: the proxy does not listen at {implied}, as DOCKER_HOST has it for Docker: \
             without verified TLS whoever reaches it would be root; --proxy-insecure does all the \
             same"
        );
    }
    Vec::new()
}

/// The settings that the daemon will make of what it is told, and what it will not obey.
fn load(told: &Told, paths: &Paths) -> (Settings, Vec<Rejected>) {
    let variables = told.variables().into_iter();
    let variables = variables.map(|(name, value)| (name.into(), value.into()));
    Settings::load(variables, &[], paths)
}

/// Adds what is wrong with this command's words and does not reach the daemon: names that are none of a setting, and flags
/// without a value. Whether a value can be obeyed depends on the settings of before as well.
fn with_unheard(mut rejected: Vec<Rejected>, of_words: Vec<Rejected>) -> Vec<Rejected> {
    for word in of_words {
        if word.value.is_none() && rejected.iter().all(|known| known.setting != word.setting) {
            rejected.push(word);
        }
    }
    rejected
}

/// Refuses settings that want a password which the daemon would not find: it would let no peer in.
fn must_know_password(settings: &Settings) -> Result<(), CommandError> {
    if settings.password_state != PasswordState::Lost {
        return Ok(());
    }
    let file = settings.password_file.as_ref();
    let place = file.map(|file| format!(" from the file {}", file.display()));
    let place = place.unwrap_or_default();
    Err(CommandError::Refused(format!(
        "nothing was changed: the password is not known{place}, and without it no peer would connect\n\
         name a file that has it: weave launch --password-file FILE"
    )))
}

/// Puts a password into a file that only root can read, and names the file instead: `docker plugin inspect` shows all
/// settings. `settings` are those that the daemon makes of what it is told. Also returns whether the file has another
/// password now, which the daemon reads when it starts.
fn hide_password(told: Told, settings: &Settings, paths: &Paths) -> io::Result<(Told, bool)> {
    let mut is_new = false;
    let on_host = match (settings.password_state, &settings.password) {
        (PasswordState::Set, Some(password)) => {
            let file = paths.state().join(PASSWORD_FILE);
            let old = settings.password_old.as_ref().map_or("", Secret::reveal);
            let lines = format!("{}\n{old}\n", password.reveal());
            is_new = fs::read(&file).ok().as_deref() != Some(lines.as_bytes());
            store::replace(&file, lines.as_bytes())?;
            Path::new("/var/lib/weave").join(PASSWORD_FILE)
        }
        // The file has it already.
        (PasswordState::FromFile, _) => settings.password_file.clone().unwrap_or_default(),
        (PasswordState::NotSet | PasswordState::Set | PasswordState::Lost, _) => {
            return Ok((told, false));
        }
    };
    Ok((told.with_password_in(&on_host.to_string_lossy()), is_new))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn the_commands_own_flags_are_kept_from_the_daemon() {
        let words = |line: &str| Words::new(line.split(' ').map(str::to_owned).collect());
        let expected = Words {
            of_daemon: vec!["--mtu".to_owned(), "1400".to_owned(), "h1".to_owned()],
            resume: true,
            plugin: None,
            proxy: Some(false),
        };
        assert_eq!(words("--mtu 1400 --resume h1 --proxy=false"), expected);
        assert_eq!(words("--plugin --mtu=1").plugin, Some(true));
    }

    #[test]
    fn the_password_is_handed_on_in_a_file_for_root_alone() {
        let dir = tempfile::tempdir().unwrap();
        let paths = Paths::below(dir.path());
        fs::create_dir_all(paths.state()).unwrap();
        let told = |line: &str| {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            Told::new([("WEAVE_PASSWORD".to_owned(), "older".to_owned())], &words)
        };
        let hide = |told: Told| {
            let (settings, _) = load(&told, &paths);
            hide_password(told, &settings, &paths).unwrap()
        };
        let (hidden, is_new) = hide(told("--password=hunter2 h1"));
        assert!(is_new);
        assert_eq!(
            hidden,
            told("h1").with_password_in("/var/lib/weave/password")
        );
        let file = paths.state().join("password");
        assert_eq!(
            fs::metadata(&file).unwrap().permissions().mode() & 0o777,
            0o600
        );
        assert_eq!(
            load(&hidden, &paths).0.password.unwrap().reveal(),
            "hunter2"
        );
        assert_eq!(hide(hidden.clone()), (hidden.clone(), false));
        // The variables are the same as before, and the daemon must start anew all the same.
        let next = |line| hide(told(line));
        assert_eq!(
            next("--password=hunter3 --password-old=hunter2 h1"),
            (hidden.clone(), true)
        );
        assert_eq!(next("--password=hunter3 h1"), (hidden.clone(), true));
        assert_eq!(next("--password=hunter3 h1"), (hidden, false));
        let none = Told::new([], &["h1".to_owned()]);
        assert_eq!(hide(none.clone()), (none, false));
    }

    #[test]
    fn a_password_that_cannot_be_read_any_more_is_not_launched_with() {
        let dir = tempfile::tempdir().unwrap();
        let paths = Paths::below(dir.path());
        let password = dir.path().join("pw");
        fs::write(&password, "hunter2\n").unwrap();
        let former = || Told::new([], &["--password-file=/pw".to_owned()]);
        let next = |word: &str| {
            let told = Told::new([], &[word.to_owned()]).or(former());
            must_know_password(&load(&told, &paths).0)
        };
        next("--mtu=1400").unwrap();
        fs::remove_file(&password).unwrap();
        let refused = next("--mtu=1400").unwrap_err().to_string();
        assert!(refused.contains("/pw"), "{refused}");
        next("--password=hunter2").unwrap();
    }

    #[test]
    fn settings_are_judged_together_with_those_of_before() {
        let paths = Paths::of_host();
        let told_of = |former: &str, line: &str| {
            let [former, words] = [former, line].map(|line| {
                let words = line.split_whitespace().map(str::to_owned);
                words.collect::<Vec<_>>()
            });
            let (_, of_words) = Settings::load([], &words, &paths);
            let told = Told::new([], &words).or(Told::new([], &former));
            let rejected = with_unheard(load(&told, &paths).1, of_words);
            let names = rejected.into_iter().map(|rejected| rejected.setting);
            names.collect::<Vec<_>>().join(" ")
        };
        let (range, subnet) = (
            "--ipalloc-range=10.50.0.0/16",
            "--ipalloc-default-subnet=10.50.1.0/24",
        );
        assert_eq!(told_of(range, subnet), "");
        let former = "--ipalloc-default-subnet=10.32.1.0/24";
        assert_eq!(told_of(former, range), "--ipalloc-default-subnet");
        assert_eq!(told_of("", "--xyzzy=1 --mtu"), "--xyzzy --mtu");
    }
}
