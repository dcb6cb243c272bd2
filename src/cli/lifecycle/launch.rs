//! `weave launch`, `weave setup` and `weave stop`: manage the plugin, which runs this executable.
//!
//! Launch validates its input, applies it, and verifies the result against the daemon's report.
//! It succeeds only if the daemon runs with the requested settings and all components are serving.
//! Otherwise it restores what it has changed. A host that cannot [join](super::joining) keeps
//! running and trying, unless the launch itself has disconnected it.
//!
//! It disturbs the daemon as little as the change allows, as [`Method`] describes. A dry run stops
//! once it has the [`Plan`], and so does a launch whose plan would do [harm](super::harms).

use std::collections::BTreeSet;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use clap::Args;
use clap::builder::BoolishValueParser;
use weave_common::docker_socket::DockerSocket;
use weave_common::paths::Paths;
use weave_common::peer_address::PeerAddress;
use weave_common::store::Store;
use weave_common::text::printable;
use weave_config::{
    LAUNCH_DEFAULTS, ProxyAddress, RawSettings, SettingArgs, Settings, Source, TlsSource,
};
use weave_docker::engine::{Engine, Plugin, daemon_tls};
use weave_ipam::storage::Storage;

use super::amendments::{self, Amendments};
use super::before::{Before, password_in_use};
use super::components::Components;
use super::docker_host::DockerHost;
use super::harms::{Harm, Kind, Upgrade, disk, hosts, next_start};
use super::install::{self, NAME};
use super::joining::{Expectation, NotJoined};
use super::password::{PasswordMatch, PasswordPlan, PasswordRequest, check_not_empty};
use super::peer_report::{self, PeerLine};
use super::rollback::Snapshot;
use super::saved_settings::{self, Differences, LOST, LOST_REMEDY, SavedSettings};
use super::{bundle, changes, preflight, stored_state};
use crate::VERSION;
use crate::cli::client::Client;
use crate::cli::commands::docker_env;
use crate::cli::error::CommandError;
use crate::cli::outcome::CommandOutcome;
use crate::cli::{advice, terminal};
use crate::control::{Command, Component, OVERRIDE_DOCUMENTS, Targets, toggles};
use crate::daemon::failed_start;
use crate::password::{self, Sources};
use crate::status::Report;

const RESTARTED: &str = "restarted the plugin";

#[derive(Debug, Args)]
#[command(version = VERSION)]
pub(in crate::cli) struct Launch {
    /// Serve the network `weave`, and the drivers `weave` and `weavemesh` [default: true at the first launch]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", value_parser = BoolishValueParser::new())]
    #[arg(hide_possible_values = true)]
    plugin: Option<bool>,
    /// Serve the Docker API proxy [default: true at the first launch]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", value_parser = BoolishValueParser::new())]
    #[arg(hide_possible_values = true)]
    proxy: Option<bool>,
    /// Keep the changes made by `weave connect`, even if hosts are specified
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", value_parser = BoolishValueParser::new())]
    #[arg(hide_possible_values = true)]
    resume: Option<bool>,
    /// Fail unless this host connects to another within this time, or else within a minute
    #[arg(long, value_name = "DURATION", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "1m", value_parser = humantime::parse_duration)]
    wait: Option<Duration>,
    /// Restore the defaults of these settings, like mtu,publish-ports
    #[arg(long, value_name = "SETTINGS", value_delimiter = ',')]
    #[arg(value_parser = RawSettings::parse_unset)]
    unset: Vec<&'static str>,
    /// Only show what would change, and fail if that would do harm
    #[arg(long)]
    dry_run: bool,
    /// Proceed even if that harms running containers, cuts this host off, or fills the disk
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    settings: SettingArgs,
}

impl Launch {
    /// Launches the plugin. `enable_by_default` applies to `--plugin` and `--proxy`; with `None`,
    /// they keep their previous state, which the first launch enables.
    pub(in crate::cli) async fn run(
        self,
        paths: &Paths,
        client: &Client,
        enable_by_default: Option<bool>,
    ) -> Result<CommandOutcome, CommandError> {
        terminal::notices(self.settings.validate(std::env::vars_os())?);
        if !nix::unistd::geteuid().is_root() {
            return Err(CommandError::Failed(format!(
                "launching the plugin requires root (rootless Docker and Podman are not \
                 supported)\n{}",
                advice::as_root("weave launch")
            )));
        }

        let requested = RawSettings::new(unicode_environment(), &self.settings.arguments());
        let (given, _) = requested.load();
        warn_ignored(&requested);
        if let Some(name) = self.unset.iter().find(|name| requested.contains(name)) {
            return Err(CommandError::Usage(format!(
                "cannot both set and unset {name}; check the flags and the environment"
            )));
        }
        check_not_empty(&requested)?;

        let docker = DockerHost::connect(given.docker_socket.clone(), paths, client).await?;
        let paths = &paths.clone().with_docker_socket(Some(&docker.socket));

        let store = if self.dry_run {
            Store::at(paths.state())
        } else {
            Store::open(paths.state())?
        };

        // Lock before reading the plugin and the saved settings, which another launch may change.
        let _lock = if store.dir().exists() {
            Some(install::lock_launch(&store)?)
        } else {
            None
        };
        stored_state::check(paths)?;
        let plugin = install::find(&docker.engine, paths).await?;
        let launcher = Launcher {
            is_first: is_first_launch(plugin.as_ref(), paths),
            engine: &docker.engine,
            client,
            paths,
            saved: SavedSettings::load(&store)?,
            store,
            before: Before::read(plugin.as_ref(), client).await,
            plugin,
            wait: self.wait,
            unsets_password: self.unset.contains(&"WEAVE_PASSWORD"),
        };

        let previous = launcher.previous_settings(&requested, &given, &self.unset, &docker.socket);
        let previous = previous.with_defaults(&self.defaults(&launcher));
        // Naming peers replaces those that `weave connect` added.
        let reset_targets = !given.peers.is_empty() && self.resume != Some(true);
        let mut plan = launcher.plan(&requested, &previous, reset_targets).await?;
        let (planned, _) = plan.wanted.load();
        let mut switches = self.switches(enable_by_default, &requested, &given, &planned);
        if launcher.is_first {
            let initial = |component| toggles::stored(&launcher.store, component).or(Some(true));
            switches.drivers = switches.drivers.or(initial(Component::Plugin));
            switches.proxy = switches.proxy.or(initial(Component::Proxy));
        }
        plan.harms = launcher.find_harms(&plan, switches).await?;

        if plan.password.relation == PasswordMatch::Replaced {
            eprintln!(
                "weave: warning: the mesh has replaced this password, so it has no effect; `weave \
                 password` prints the current one"
            );
        }

        let is_refused = !plan.harms.is_empty() && !self.force;
        if !is_refused {
            for harm in &plan.harms {
                eprintln!("weave: warning: {}", printable(harm.to_string()));
            }
        }
        let mut outcome = if self.dry_run {
            launcher.preview(&plan, switches)?
        } else if is_refused {
            let mut outcome = CommandOutcome::unchanged();
            outcome.restart = Some(false);
            outcome.password_differs = Some(plan.password.relation != PasswordMatch::Same);
            outcome
        } else {
            launcher.launch(&plan, switches).await?
        };
        outcome.findings = Some(plan.harms);
        outcome.is_refused = is_refused;
        Ok(outcome)
    }

    /// Returns those of [`LAUNCH_DEFAULTS`] that apply. A plugin that Docker has installed gets none
    /// unless it is asked for.
    fn defaults(&self, launcher: &Launcher<'_>) -> Vec<(&'static str, &'static str)> {
        let has_drivers = toggles::stored(&launcher.store, Component::Plugin).is_some();
        let mut defaults = Vec::from(LAUNCH_DEFAULTS);
        defaults.retain(|(name, _)| {
            launcher.is_first
                || (has_drivers && self.unset.contains(name))
                || (self.plugin == Some(true) && *name != "WEAVE_DNS")
        });
        defaults
    }

    /// Returns which components this launch enables or disables.
    fn switches(
        &self,
        enable_by_default: Option<bool>,
        requested: &RawSettings,
        given: &Settings,
        settings: &Settings,
    ) -> Switches {
        // Configuring a component implies a request for it, even after `weave stop-proxy`.
        let mut implied_drivers = None;
        if requested.contains("WEAVE_LEGACY_SOCKETS") || requested.contains("WEAVE_DEFAULT_NETWORK")
        {
            implied_drivers = Some(settings.default_network || !settings.legacy_sockets.is_empty());
        }
        let mut implied_proxy = None;
        if !given.proxy_listen.is_empty() {
            implied_proxy = Some(true);
        }

        Switches {
            drivers: self.plugin.or(enable_by_default).or(implied_drivers),
            proxy: self.proxy.or(enable_by_default).or(implied_proxy),
        }
    }
}

/// Creates the plugin if it does not exist, without starting it.
pub(in crate::cli) async fn setup(
    paths: &Paths,
    client: &Client,
) -> Result<CommandOutcome, CommandError> {
    let engine = DockerHost::from_env(paths, client).await?.engine;
    let (name, outcome) = install::retry(async || {
        if let Some(plugin) = install::find(&engine, paths).await? {
            return Ok((plugin.name, CommandOutcome::unchanged()));
        }

        let archive = bundle::archive(bundle::MANIFEST, &fs::read("/proc/self/exe")?)?;
        engine.create_plugin(NAME, archive.into()).await?;
        let outcome = CommandOutcome::changed("installed the plugin");
        Ok((NAME.to_owned(), outcome))
    })
    .await?;

    terminal::print(&format!(
        "the plugin {name} is ready; next: weave launch [HOST...]\n"
    ))?;
    Ok(outcome)
}

/// Stops the plugin. Kernel forwarding continues, but traffic through the tunnel is interrupted.
pub(in crate::cli) async fn stop(
    paths: &Paths,
    client: &Client,
) -> Result<CommandOutcome, CommandError> {
    let docker = DockerHost::from_env(paths, client).await?;
    if let Some(plugin) = install::find(&docker.engine, paths).await?
        && plugin.enabled
    {
        docker.engine.disable_plugin(&plugin.name).await?;
        docker.warn_proxy_stopped();
        return Ok(CommandOutcome::changed("stopped the plugin"));
    }

    if client.get("/healthz").await.is_ok() {
        return Err(CommandError::Failed(format!(
            "the running daemon is not the plugin\n{}",
            advice::stop_service("stop")
        )));
    }

    terminal::print("weave is not running\n")?;
    Ok(CommandOutcome::unchanged())
}

/// Whether to enable each optional component. `None` keeps its state.
#[derive(Debug, Clone, Copy)]
struct Switches {
    drivers: Option<bool>,
    proxy: Option<bool>,
}

/// The validated outcome that a launch aims for.
struct Plan {
    /// This executable.
    program: Vec<u8>,
    /// Whether the plugin has this executable.
    is_installed: bool,
    /// Whether the plugin is known to have another one.
    is_upgrade: bool,
    /// The settings to give to the plugin.
    wanted: RawSettings,
    /// Their values.
    settings: Settings,
    password: PasswordPlan,
    /// Whether to forget the changes made by `weave connect` and `weave forget`.
    reset_targets: bool,
    method: Method,
    /// The names of the changed settings that the running plugin cannot reload.
    restart_causes: Vec<String>,
    /// The names of the changed variables that it can reload, once launch has taken them over.
    unmanaged: BTreeSet<String>,
    /// Whether the running status server gets another address.
    moves_status: bool,
    harms: Vec<Harm>,
}

/// How a launch takes effect. If a method turns out not to work, the next one is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Method {
    /// The running daemon reloads its settings. Traffic continues.
    Reload,
    /// The daemon exits, and the plugin's supervisor starts it from the new executable.
    ///
    /// An upgrade prefers this to recreating the plugin. Docker cannot create a plugin while
    /// another has its name, so traffic would pause for the whole upload.
    RestartDaemon,
    /// Docker disables the plugin, recreates it if necessary, sets its variables and enables it.
    RestartPlugin,
}

/// The state of a daemon that serves with the planned settings.
struct Verified {
    /// The failure to join the mesh, which does not undo the launch.
    joined: Result<(), NotJoined>,
    next_steps: String,
}

/// The state of the host at the start of a launch, read while holding the launch lock.
struct Launcher<'a> {
    engine: &'a Engine,
    client: &'a Client,
    paths: &'a Paths,
    store: Store,
    saved: SavedSettings,
    plugin: Option<Plugin>,
    before: Before,
    /// Whether this launch installs Weave Net, rather than changing an installation.
    is_first: bool,
    /// How long the host may take to join the mesh, if it must.
    wait: Option<Duration>,
    unsets_password: bool,
}

impl<'a> Launcher<'a> {
    /// Returns the settings that apply wherever this launch does not specify any.
    fn previous_settings(
        &self,
        requested: &RawSettings,
        given: &Settings,
        unset: &[&str],
        docker: &DockerSocket,
    ) -> RawSettings {
        let mut previous = self.saved.merge(self.plugin.as_ref()).without(unset);

        let held = self.plugin.as_ref().map(saved_settings::variables);
        if held.is_some_and(|held| self.saved.is_lost_for(&held))
            && !requested.contains("WEAVE_PUBLISH_ADDRESSES")
        {
            eprintln!("weave: warning: {LOST}; {LOST_REMEDY}");
        }

        if !self.saved.is_applied_to(self.plugin.as_ref()) && !self.saved.is_empty() {
            eprintln!("weave: restoring the settings of the previous launch");
        }

        // The daemon must use the socket that this command found, unless it has one that works.
        let (settings, _) = previous.load();
        let needs_socket = match settings.docker_socket {
            Some(socket) => UnixStream::connect(self.paths.resolve(socket.path())).is_err(),
            None => *docker != DockerSocket::default(),
        };
        if needs_socket {
            let found = RawSettings::new([], &[format!("--docker-socket={docker}")]);
            previous = found.or(previous);
        }

        previous.or(RawSettings::new([], &implied_listeners(given, self.paths)))
    }

    /// Validates the settings and compares them with the plugin's. Changes nothing.
    async fn plan(
        &self,
        requested: &RawSettings,
        previous: &RawSettings,
        reset_targets: bool,
    ) -> Result<Plan, CommandError> {
        let paths = self.paths;
        let settings = preflight::check_settings(requested, previous)?;
        preflight::check_shared_files(paths)?;

        let program = fs::read("/proc/self/exe")?;
        let installed = match &self.plugin {
            Some(plugin) => bundle::program(plugin, self.engine, paths).await?,
            None => None,
        };
        let is_same_program = installed.as_ref() == Some(&program);

        let running = self.running();
        if running.is_none() {
            install::check_no_other_daemon(self.client).await?;
        } else if !is_same_program {
            install::check_not_downgrade(self.client).await?;
        }

        // The running daemon releases its ports when it restarts, so they do not count as taken.
        let current = running.map(|plugin| RawSettings::new(self.saved.effective(plugin), &[]));
        let current_settings = current.map(|current| current.load().0);
        let has_status_addr = requested.contains("WEAVE_STATUS_ADDR");
        preflight::check_ports(&settings, has_status_addr, current_settings.as_ref())?;

        // The password goes into the state, because anyone who can inspect the plugin sees its settings.
        let password = self.plan_password(requested, previous, &settings).await?;
        let merged = requested.clone().or(previous.clone());
        let mut wanted = merged.without(&["WEAVE_PASSWORD"]);
        if password.drops_file {
            wanted = wanted.without(&["WEAVE_PASSWORD_FILE"]);
        }

        let mut differences = Differences::default();
        if let Some(plugin) = running {
            differences = self.differences(plugin, &wanted, &password);
        }
        let method = if differences.needing_restart.is_empty() {
            self.choose_method(is_same_program, password.relation)
        } else {
            Method::RestartPlugin
        };

        Ok(Plan {
            moves_status: current_settings
                .is_some_and(|old| old.status_addr != settings.status_addr),
            is_installed: is_same_program,
            is_upgrade: installed.is_some() && !is_same_program,
            program,
            wanted,
            settings,
            password,
            reset_targets,
            method,
            restart_causes: Vec::from_iter(differences.needing_restart),
            unmanaged: differences.unmanaged,
            harms: Vec::new(),
        })
    }

    /// Returns what the plan would harm. Changes nothing.
    async fn find_harms(&self, plan: &Plan, switches: Switches) -> Result<Vec<Harm>, CommandError> {
        let upgrade = Upgrade {
            engine: self.engine,
            client: self.client,
            paths: self.paths,
            store: &self.store,
            plugin: self.plugin.as_ref(),
            trusts_a_subnet: !plan.settings.trusted_subnets.is_empty(),
            has_dns: plan.settings.resolves_names(),
        };

        // If the installed executable is unreadable, only its daemon can tell what it is.
        let is_other_version = self.before.version.as_deref() != Some(VERSION);
        let mut harms = Vec::new();
        if plan.is_upgrade || (!plan.is_installed && is_other_version) {
            harms = upgrade.harms().await;
        }

        if toggles::preview(&self.store, Component::Plugin, switches.drivers) == Some(false) {
            harms.extend(next_start::without_drivers(self.engine).await?);
        }

        if self.before.has_joined {
            let settings = &plan.settings;
            harms.extend(hosts::port(settings.port.control(), &self.before.ports));
            let shared = plan
                .password
                .check_shared(settings, &self.before, self.paths);
            harms.extend(shared.await);
        }

        let is_recorded = |plugin| self.saved == SavedSettings::applied(&plan.wanted, plugin);
        if self.describe(plan, switches).changed || !self.plugin.as_ref().is_some_and(is_recorded) {
            harms.extend(disk::find(&self.space_needed(plan).await?)?);
        }
        Ok(harms)
    }

    /// Returns how many bytes the plan needs in each directory.
    async fn space_needed(&self, plan: &Plan) -> Result<Vec<(PathBuf, u64)>, CommandError> {
        let mut needs = vec![(self.paths.state(), disk::FOR_SETTINGS)];
        if plan.is_upgrade {
            for dir in [self.paths.state(), Storage::new(self.paths).dir] {
                let size = disk::size_of_files(&dir);
                needs.push((dir, size));
            }
        }

        if plan.is_installed && plan.method != Method::RestartPlugin {
            return Ok(needs);
        }

        let size = plan.program.len() as u64;
        let for_plugin = if plan.is_installed {
            disk::FOR_SETTINGS
        } else if plan.is_upgrade && self.plugin.as_ref().is_some_and(bundle::has_manifest) {
            size + disk::FOR_SETTINGS
        } else {
            size * disk::COPIES_IN_NEW_PLUGIN
        };
        needs.push((
            bundle::directory(self.engine, self.paths).await?,
            for_plugin,
        ));
        Ok(needs)
    }

    async fn plan_password(
        &self,
        requested: &RawSettings,
        previous: &RawSettings,
        merged: &Settings,
    ) -> Result<PasswordPlan, CommandError> {
        let request = PasswordRequest {
            previous: Sources {
                settings: &previous.load().0,
                plugin: self.plugin.as_ref().map(|plugin| plugin.id.as_str()),
                store: &self.store,
                paths: self.paths,
            },
            given: &requested.load().0,
            merged,
            is_unset: self.unsets_password,
            before: &self.before,
            client: self.client,
            engine: self.engine,
        };
        request.plan().await
    }

    /// Returns the least disruptive method for a launch that keeps the plugin's variables.
    fn choose_method(&self, is_same_program: bool, password: PasswordMatch) -> Method {
        let Some(plugin) = self.running() else {
            return Method::RestartPlugin;
        };
        if !is_same_program && !bundle::has_manifest(plugin) {
            return Method::RestartPlugin;
        }

        // After an interrupted launch, the daemon may not be the executable that is installed.
        if self.saved.is_pending() || failed_start::cause(self.paths).is_some() {
            Method::RestartPlugin
        } else if is_same_program
            && password != PasswordMatch::Different
            && !self.before.lacks_allocator
        {
            Method::Reload
        } else {
            Method::RestartDaemon
        }
    }

    fn differences(
        &self,
        plugin: &Plugin,
        wanted: &RawSettings,
        password: &PasswordPlan,
    ) -> Differences {
        let mut differences = self.saved.differences(plugin, wanted);
        let names = &mut differences.needing_restart;

        // A password that Docker holds is cleared at the next restart, but is no reason for one.
        if !password.is_changed {
            names.remove("WEAVE_PASSWORD");
        }

        // The user knows the contents of `EXTRA_ARGS` as flags.
        let flags = wanted.differing_flags(&RawSettings::new(self.saved.effective(plugin), &[]));
        if !flags.is_empty() {
            names.remove("EXTRA_ARGS");
            names.extend(flags);
        }
        differences
    }

    /// Returns the plugin if it is enabled.
    fn running(&self) -> Option<&Plugin> {
        self.plugin.as_ref().filter(|plugin| plugin.enabled)
    }

    /// Returns what the plan changes. Both a dry run and a real launch report this.
    fn describe(&self, plan: &Plan, switches: Switches) -> CommandOutcome {
        let mut outcome = CommandOutcome::unchanged();
        outcome.restart = Some(self.running().is_some() && plan.method != Method::Reload);
        outcome.password_differs = Some(plan.password.relation != PasswordMatch::Same);

        let Some(plugin) = &self.plugin else {
            outcome.add("installed and started the plugin");
            return outcome;
        };
        if plan.is_upgrade {
            outcome.add(describe_upgrade(self.before.version.as_deref()));
        }
        if !plugin.enabled {
            outcome.add("started the plugin");
        } else if plan.method != Method::Reload {
            outcome.add(RESTARTED);
        }

        let (before, _) = RawSettings::new(self.saved.effective(plugin), &[]).load();
        let (after, _) = plan.wanted.load();
        changes::add_settings(&mut outcome, &before, &after);

        if plan.password.is_dropped() {
            outcome.add("removed this host's password");
        } else if plan.password.is_changed {
            outcome.add("set this host's password");
        }
        if plan.reset_targets && Targets::load(&self.store) != Targets::default() {
            outcome.add("discarded the hosts that were added or forgotten since the last launch");
        }

        for (component, on, name) in [
            (
                Component::Plugin,
                switches.drivers,
                "the drivers `weave` and `weavemesh`",
            ),
            (Component::Proxy, switches.proxy, "the API proxy"),
        ] {
            match toggles::preview(&self.store, component, on) {
                Some(true) => outcome.add(format!("enabled {name}")),
                Some(false) => outcome.add(format!("disabled {name}")),
                None => {}
            }
        }
        outcome
    }

    /// Returns what the plan would change, and says how that would disturb the host.
    fn preview(&self, plan: &Plan, switches: Switches) -> io::Result<CommandOutcome> {
        if plan.method == Method::Reload {
            terminal::print("the plugin would not restart\n")?;
        } else if self.running().is_some() {
            let mut text = "the plugin would restart".to_owned();
            if !plan.restart_causes.is_empty() {
                text += &format!(" to change {}", plan.restart_causes.join(", "));
            }
            terminal::print(&format!("{text}, which pauses encrypted traffic\n"))?;
        }

        let mut outcome = self.describe(plan, switches);
        outcome.is_dry_run = true;
        Ok(outcome)
    }

    /// Carries out the plan, and returns what it has changed.
    async fn launch(
        &self,
        plan: &Plan,
        switches: Switches,
    ) -> Result<CommandOutcome, CommandError> {
        let mut outcome = self.describe(plan, switches);
        let snapshot = self.snapshot().await?;
        if !plan.restart_causes.is_empty() {
            let names = plan.restart_causes.join(", ");
            eprintln!("weave: restarting the plugin to change {names}");
        }

        let reloaded = self.try_reload(plan, switches, &snapshot).await?;
        if reloaded.is_none() && plan.method == Method::Reload {
            outcome.restart = Some(true);
            outcome.add(RESTARTED);
        }
        let verified = match reloaded {
            Some(verified) => verified,
            None => self.restart_and_verify(plan, switches, &snapshot).await?,
        };
        if let Err(error) = verified.joined {
            return Err(CommandError::Failed(error.to_string()));
        }

        terminal::print(&verified.next_steps)?;
        Ok(outcome)
    }

    /// Applies the plan without a restart, and restores the previous state if that fails. Returns
    /// `None` if the plan needs a restart.
    async fn try_reload(
        &self,
        plan: &Plan,
        switches: Switches,
        snapshot: &Snapshot<'_>,
    ) -> Result<Option<Verified>, CommandError> {
        if let Some(plugin) = &self.plugin
            && plan.method == Method::Reload
        {
            if let Err(error) =
                self.store_settings(plan, &SavedSettings::applied(&plan.wanted, plugin))
            {
                let undone = snapshot.restore_settings(self.client).await;
                return Err(with_outcome(&error, undone));
            }
            match self.reload().await {
                Ok(()) => return self.verify_reload(plan, switches, snapshot).await.map(Some),
                Err(error) => eprintln!("weave: restarting the daemon: {error}"),
            }
        }
        Ok(None)
    }

    /// Applies the plan with a restart, and restores the previous state if that fails.
    async fn restart_and_verify(
        &self,
        plan: &Plan,
        switches: Switches,
        snapshot: &Snapshot<'_>,
    ) -> Result<Verified, CommandError> {
        stored_state::discard_originals(self.paths)?;
        snapshot.discard_program()?;
        let launch = async {
            if self.is_first {
                // The next launch is no longer the first, even if this one is interrupted.
                toggles::initialise(&self.store, switches.drivers, switches.proxy)?;
            }
            self.restart(plan, snapshot).await?;
            self.verify(plan, switches).await
        };
        match launch.await {
            Ok(verified) => {
                snapshot.discard_program()?;
                Ok(verified)
            }
            Err(error) => Err(snapshot.roll_back(error, self.client).await),
        }
    }

    /// Makes the daemon, which may still be starting, apply the stored settings.
    async fn reload(&self) -> Result<(), CommandError> {
        install::wait_for_daemon(self.client, install::log_from_now(self.paths)).await?;
        self.client.command(&Command::Reload).await?;
        Ok(())
    }

    /// Completes a launch whose settings the daemon has reloaded, or undoes it without a restart.
    async fn verify_reload(
        &self,
        plan: &Plan,
        switches: Switches,
        snapshot: &Snapshot<'_>,
    ) -> Result<Verified, CommandError> {
        let had_drivers = switch(self.client, Component::Plugin, None).await?;
        let had_proxy = switch(self.client, Component::Proxy, None).await?;
        let error = match self.verify(plan, switches).await {
            Ok(verified) => return Ok(verified),
            Err(error) => error,
        };

        let undo = async {
            snapshot.restore_settings(self.client).await?;
            switch(self.client, Component::Plugin, Some(had_drivers)).await?;
            switch(self.client, Component::Proxy, Some(had_proxy)).await?;
            Ok(())
        };
        Err(with_outcome(&error, undo.await))
    }

    /// Records everything that [`Self::restart`] and [`Self::verify`] change.
    async fn snapshot(&self) -> Result<Snapshot<'a>, CommandError> {
        let mut files = vec![
            self.store.path(password::DOCUMENT.name()),
            self.store.path(saved_settings::DOCUMENT.name()),
            self.store.path(amendments::DOCUMENT.name()),
        ];
        files.extend(OVERRIDE_DOCUMENTS.map(|name| self.store.path(name)));

        Snapshot::take(self.engine, self.paths, self.plugin.clone(), files).await
    }

    /// Writes the files from which the daemon loads its settings.
    fn store_settings(&self, plan: &Plan, record: &SavedSettings) -> Result<(), CommandError> {
        record.save(&self.store)?;
        if let Some(plugin) = &self.plugin {
            Amendments::take_over(&self.store, plugin, plan.unmanaged.iter())?;
        }
        plan.password.save(&self.store)?;
        if plan.reset_targets {
            Targets::forget_all(&self.store)?;
        }
        Ok(())
    }

    /// Starts or restarts the daemon as planned, and waits until it responds.
    async fn restart(&self, plan: &Plan, snapshot: &Snapshot<'_>) -> Result<(), CommandError> {
        // Save the settings as pending, so that the next launch can complete an interrupted one.
        let pending = SavedSettings::pending(&plan.wanted, self.plugin.as_ref());
        self.store_settings(plan, &pending)?;
        let configured = |plugin: &Plugin| {
            snapshot.handle_starting();
            SavedSettings::applied(&plan.wanted, plugin).save(&self.store)
        };

        if let Some(plugin) = &self.plugin
            && self.install_program(plan, plugin).await?
            && plan.method != Method::RestartPlugin
        {
            terminal::progress("restarting the daemon");
            let log = install::log_from_now(self.paths);
            snapshot.handle_starting();
            if self.client.restart().await? {
                configured(plugin)?;
                return install::wait_for_daemon(self.client, log).await;
            }
        }

        let log = install::install(
            self.engine,
            install::name(self.plugin.as_ref()),
            &plan.program,
            &plan.wanted,
            self.paths,
            &configured,
        )
        .await?;

        install::check_log_is_shared(self.paths)?;
        install::wait_for_daemon(self.client, log).await
    }

    /// Puts this executable into the existing plugin. That is the slowest step of an upgrade, and
    /// the old daemon keeps running meanwhile. Returns `false` if the plugin must be recreated.
    async fn install_program(&self, plan: &Plan, plugin: &Plugin) -> Result<bool, CommandError> {
        if bundle::has_program(plugin, &plan.program, self.engine, self.paths).await? {
            return Ok(true);
        }
        if !bundle::has_manifest(plugin) {
            return Ok(false);
        }

        terminal::progress("installing the new version");
        let rootfs = bundle::rootfs(plugin, self.engine, self.paths).await?;
        bundle::replace_program(&rootfs, &plan.program)
    }

    /// Applies the switches, checks that the daemon serves with the planned settings, and prints
    /// the state of its peers.
    async fn verify(&self, plan: &Plan, switches: Switches) -> Result<Verified, CommandError> {
        let client = self.client;
        let (settings, _) = plan.wanted.load();
        let drivers = switch(client, Component::Plugin, switches.drivers).await?;
        let proxy = switch(client, Component::Proxy, switches.proxy).await?;

        let mut components = Components {
            essential: true,
            drivers: true,
            proxy,
            status: settings.status_addr.filter(|_| plan.moves_status),
            network: None,
        };
        if drivers && settings.default_network {
            components.network = Some((self.engine, settings.default_subnet()));
        }
        components.wait(client).await?;

        let in_use = password_in_use(client).await;
        if plan.password.is_dropped() && in_use.is_some() {
            let text = "a paired mesh that has changed to a password of your choice keeps it";
            return Err(CommandError::Failed(text.to_owned()));
        }

        let has_new_password = plan.password.has_password()
            && self.before.version.is_some()
            && in_use != self.before.password;
        let may_be_cut_off = plan.harms.iter().any(|harm| harm.code == Kind::HostCutOff);
        let expectation = match self.wait {
            _ if has_new_password && self.before.has_joined && !may_be_cut_off => {
                Expectation::Rejoin
            }
            Some(timeout) => Expectation::Join(timeout),
            None => Expectation::MayBeAlone,
        };

        let targets = Targets::load(&self.store);
        let peers: Vec<PeerAddress> = targets
            .wanted(&settings.peers)
            .chain(targets.added())
            .cloned()
            .collect();
        let (report, lines) = peer_report::wait(client, self.engine, &peers, expectation).await?;
        for line in &lines {
            terminal::print(&format!("{}\n", line.text))?;
        }
        if lines.is_empty()
            && let Some(text) = peer_report::discovered(&report)
        {
            terminal::print(&format!("{text}\n"))?;
        }
        if let Some(text) = peer_report::ways_in(&report) {
            terminal::print(&text)?;
        }
        print_warnings(&report, &lines);

        verify_settings(&settings, &report)?;

        let progress = peer_report::progress(&report, &lines);
        let mut joined = expectation.check(progress, self.before.has_joined);

        // The nodes that still have the password reject this one, until they drop it too.
        if plan.password.is_dropped() && self.wait.is_none() {
            joined = Ok(());
        }
        if joined == Err(NotJoined::ShutOut) {
            return Err(plan.password.shut_out());
        }
        if joined == Err(NotJoined::Replaced) {
            return Err(CommandError::Failed(NotJoined::Replaced.to_string()));
        }
        Ok(Verified {
            joined,
            next_steps: next_steps(peers.is_empty() && !progress.has_joined, drivers),
        })
    }
}

/// Returns whether there is no plugin, or only one that has never run, as after `weave setup`.
fn is_first_launch(plugin: Option<&Plugin>, paths: &Paths) -> bool {
    let has_run = Store::at(paths.state()).path("identity").exists();
    plugin.is_none_or(|plugin| !plugin.enabled && !has_run)
}

/// Describes the replacement of the executable, whose `previous` version is known if it was running.
fn describe_upgrade(previous: Option<&str>) -> String {
    match previous {
        Some(VERSION) => format!("upgraded the plugin to another build of {VERSION}"),
        Some(previous) => format!("upgraded the plugin from {previous} to {VERSION}"),
        None => format!("replaced the plugin with version {VERSION}"),
    }
}

/// Adds to the `error` of a launch without a restart whether it could be `undone`.
fn with_outcome(error: &CommandError, undone: Result<(), CommandError>) -> CommandError {
    let outcome = match undone {
        Ok(()) => "the plugin is as it was before".to_owned(),
        Err(error) => format!("undoing the launch failed as well: {error}"),
    };
    CommandError::Failed(format!("{error}\n{outcome}"))
}

/// Returns the environment variables whose name and value are valid Unicode.
fn unicode_environment() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
}

/// Warns about valid input that has no effect.
fn warn_ignored(requested: &RawSettings) {
    let docker_host = std::env::var("DOCKER_HOST").unwrap_or_default();
    let is_local = docker_host.starts_with("unix://") || docker_host.starts_with("tcp://");
    if docker_host.contains("://") && !is_local {
        eprintln!("weave: ignoring DOCKER_HOST={docker_host}: launching on this host");
    }

    if requested.contains("WEAVE_PASSWORD") && requested.contains("WEAVE_PASSWORD_FILE") {
        eprintln!("weave: ignoring WEAVE_PASSWORD: the password file takes precedence");
    }
}

/// Enables or disables a component, or keeps its state if `on` is `None`. Returns the new state.
async fn switch(client: &Client, part: Component, on: Option<bool>) -> Result<bool, CommandError> {
    Ok(client
        .command(&Command::Toggle {
            component: part,
            on,
        })
        .await?
        == ["true"])
}

/// Prints the outages and this host's warnings, except those that only repeat a line about a peer.
fn print_warnings(report: &Report, lines: &[PeerLine]) {
    let mut warnings = report.warnings.clone();
    warnings.retain(|warning| {
        let mut own = report.own_warnings.iter();
        warning.is_outage || own.any(|own| own.key() == warning.key())
    });

    for warning in warnings {
        if !lines.iter().any(|line| line.covers(&warning)) {
            eprintln!("weave: warning: {warning}");
        }
    }
}

/// Checks that the daemon reports the expected value for every setting that is not a default.
fn verify_settings(expected: &Settings, report: &Report) -> Result<(), CommandError> {
    for setting in expected.effective() {
        let actual = report.setting(&setting.setting).unwrap_or("unknown");
        if setting.source != Source::Default && actual != setting.value {
            return Err(CommandError::Failed(format!(
                "the daemon did not apply {}: expected '{}', but it uses '{actual}'",
                setting.setting, setting.value
            )));
        }
    }
    Ok(())
}

fn next_steps(is_alone: bool, drivers: bool) -> String {
    let mut text = format!("weave {VERSION} is running.\n");

    if is_alone {
        text += "  weave connect HOST              connect to another host\n";
    }
    if drivers {
        text += "  docker run --net=weave ...      run a container on the network `weave`\n";
    }
    text += "  weave status                    show status and warnings\n";

    text
}

/// Returns flags that add a TCP listener to the proxy, if this shell reaches Docker over TCP and
/// client certificates are verified.
fn implied_listeners(settings: &Settings, paths: &Paths) -> Vec<String> {
    let Some(implied) = docker_env::implied_tcp_address() else {
        return Vec::new();
    };

    // Verification is required on loopback too, where every local user can connect.
    if verifies_clients(settings, paths) || settings.proxy_insecure {
        return vec![
            format!("-H={}", ProxyAddress::default()),
            format!("-H={implied}"),
        ];
    }

    if settings.proxy_listen.is_empty() {
        eprintln!(
            "weave: the proxy does not listen at {implied}: without TLS verification, any client \
             would have root access; pass --proxy-insecure to allow this"
        );
    }
    Vec::new()
}

/// Returns whether the proxy would verify the certificates of its TCP clients.
fn verifies_clients(settings: &Settings, paths: &Paths) -> bool {
    match settings.proxy_tls() {
        TlsSource::Given(files) => files.is_ok_and(|files| files.authority.is_some()),
        TlsSource::Docker => match daemon_tls::detect(paths) {
            Ok(files) => files.is_some_and(|files| files.authority.is_some()),
            Err(error) => {
                eprintln!("weave: {error}");
                false
            }
        },
        TlsSource::Off => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::report::examples;

    fn load(line: &str) -> Settings {
        let arguments: Vec<String> = line.split(' ').map(str::to_owned).collect();
        Settings::load([], &arguments).0
    }

    #[test]
    fn a_setting_that_the_daemon_does_not_use_is_an_error() {
        let report = examples::report();
        let verify = |line| verify_settings(&load(line), &report);
        verify("--password=hunter2 node2").unwrap();
        let error = verify("--password=hunter2 --port=7000").unwrap_err();
        assert!(error.to_string().contains("WEAVE_PORT"), "{error}");
    }
}
