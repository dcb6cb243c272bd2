//! The `weave` command line: argument parsing, subcommand dispatch and exit codes.
//!
//! Most subcommands are clients of the daemon's control socket. `weave daemon` and `weave plugin`
//! run the daemon itself.

mod advice;
mod client;
mod commands;
mod containers;
mod error;
mod lifecycle;
mod outcome;
mod process;
mod terminal;
mod trace;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{Arg, ArgAction, CommandFactory, FromArgMatches, Parser, Subcommand};
use weave_common::paths::{HOST_ROOT_VARIABLE, Paths};
use weave_config::SettingArgs;

use self::client::Client;
use self::commands::{
    dns_args, docker_env, flows, logs, manual, ps, remote, remove, retired, status,
};
use self::error::CommandError;
use self::lifecycle::{launch, reset, toggle, uninstall, upgrade};
use self::outcome::CommandOutcome;
use self::process::start;
use crate::control::{self, Component};
use crate::guides;

/// Exit code for success.
const OK: u8 = 0;
/// Exit code for a failure. The reason has been printed to standard error.
const FAILED: u8 = 1;
/// Exit code for invalid arguments, the same as clap's.
const USAGE: u8 = 2;
/// Exit code for a command that needs the daemon while it is not running.
const NOT_RUNNING: u8 = 3;
/// Exit code of `weave trace` for a connection that network policy denies.
const DENIED: u8 = 4;
/// Exit code of `weave trace` for a connection that fails for another reason.
const UNREACHABLE: u8 = 5;

const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  failure, with the reason on standard error
  2  invalid arguments or settings; nothing was changed
  3  the daemon is not running";

const LAUNCH_HELP: &str = "\
Settings that are not specified keep their current values, unless --unset restores their defaults. \
Flags override environment variables.

A running daemon applies these without a restart: the list of hosts, --trusted-subnets, \
--publish-ports, --publish-addresses, --status-addr, --dns-ttl and --log-level.

Launch waits a few seconds for those hosts and reports on each. It fails if a component (the mesh \
listener, weaveDNS, the API proxy or the network `weave`) is not serving. It also fails if the host \
joins nobody because of its password. Otherwise, a host that does not connect is a failure only \
with --wait, because hosts can be launched in any order.";

const UPGRADE_HELP: &str = "\
The plugin keeps running during the download, and keeps its name and its settings. The new version \
then installs itself as `weave launch` would, so it first checks what it would harm.";

const STOP_HELP: &str = "\
Containers keep running. Traffic within this host and traffic that uses VXLAN are not affected.

Traffic that uses the tunnel is interrupted until the next `weave launch`, because the daemon \
forwards it. This includes all traffic between hosts, except within --trusted-subnets. \
Clients are first moved to other replicas, which takes up to three seconds. To see which transport each host uses, run `weave status hosts`.

weaveDNS and the API proxy stop as well.";

const REMOVE_HELP: &str = "\
The removed hosts know the password, so the command replaces it, as `weave password --change` does. \
Only the hosts that it lists get the new one. Hosts that are offline get it when they \
reconnect. Nothing restarts.

A host that has the name of a removed one can be removed only by its ID, so that repeating the \
command never hits a replacement.

Without a password, nothing can keep a host out. The command then only reclaims the addresses of a \
dead one. In a swarm, use `docker node rm` instead.";

const PASSWORD_HELP: &str = "\
Hosts store a key that is derived from the password, so the command prints that key, as \
WEAVEKEY-1-... It works wherever the password does.";

const FLOWS_HELP: &str = "\
The flows of containers that have a policy are always counted. Those of other containers are \
counted only while this command runs, which takes a second without --watch.

The verdict is that of the current policy, even if the flow has been idle since it changed.";

const TRACE_HELP: &str = "\
Exit codes:
  0  the destination is reachable
  1  the trace cannot tell, or the probe contradicts the policy
  2  invalid arguments: an unknown or ambiguous name, or a source that is not on this host
  3  the daemon is not running
  4  network policy denies the connection
  5  the destination is unreachable for another reason, such as a closed port";

/// Commands that take [`SettingArgs`].
const WITH_SETTINGS: [&str; 5] = [
    "launch",
    "launch-router",
    "daemon",
    "launch-plugin",
    "launch-proxy",
];

/// Commands that parse settings only to explain what replaces them, and omit them from their help.
const WITH_HIDDEN_SETTINGS: [&str; 2] = ["launch-plugin", "launch-proxy"];

/// The arguments that `weave launch -h` lists, by their IDs. `--help` lists all.
const COMMON_LAUNCH_ARGUMENTS: [&str; 7] = [
    "PEER",
    "wait",
    "dry_run",
    "--password",
    "--password-file",
    "--trusted-subnets",
    "--publish-ports",
];

/// Groups of commands in `weave --help-all`. Hidden commands belong to no group.
const GROUPS: [(&str, &[&str]); 3] = [
    (
        "Common commands",
        &[
            "launch",
            "status",
            "trace",
            "ps",
            "logs",
            "flows",
            "policy",
            "expose",
            "dns-lookup",
            "connect",
            "remove",
            "password",
            "upgrade",
        ],
    ),
    (
        "Other commands",
        &[
            "stop",
            "reset",
            "hide",
            "dns-add",
            "dns-remove",
            "report",
            "version",
            "daemon",
            "manual",
            "help",
        ],
    ),
    (
        "Commands for compatibility with Weave Net 2",
        &[
            "setup",
            "launch-plugin",
            "stop-plugin",
            "launch-proxy",
            "stop-proxy",
            "env",
            "config",
            "attach",
            "detach",
            "dns-args",
            "ipam",
            "prime",
            "forget",
            "rmpeer",
        ],
    ),
];

/// Commands that accept `--json` to print their [outcome] or the addresses that they look up.
const WITH_JSON: &[&str] = &[
    "launch",
    "launch-router",
    "upgrade",
    "stop",
    "setup",
    "reset",
    "launch-plugin",
    "stop-plugin",
    "launch-proxy",
    "stop-proxy",
    "connect",
    "forget",
    "remove",
    "password",
    "attach",
    "detach",
    "expose",
    "hide",
    "ipam",
    "dns-add",
    "dns-remove",
    "dns-lookup",
];

/// Commands in which `-h` takes a hostname, as in Weave Net 2.x, instead of printing help.
const WITH_NAME: [&str; 4] = ["expose", "dns-add", "dns-remove", "dns-args"];

/// Multi-host container networking for Docker
#[derive(Debug, Parser)]
#[command(name = "weave", version = crate::VERSION, after_help = EXIT_CODES, disable_help_subcommand = false)]
#[command(max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// Whether `--json` was passed to one of the [`WITH_JSON`] commands.
    #[arg(skip)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Install or reconfigure the plugin and start it
    #[command(after_help = "For all options, run `weave launch --help`.")]
    #[command(after_long_help = format!("{LAUNCH_HELP}\n\n{EXIT_CODES}"))]
    Launch(launch::Launch),
    /// Upgrade the plugin from a registry, and undo that if it fails
    #[command(after_help = UPGRADE_HELP)]
    Upgrade(upgrade::Upgrade),
    /// Stop the plugin; this interrupts encrypted and other tunnelled traffic
    #[command(alias = "stop-router", after_help = STOP_HELP)]
    Stop,
    /// Install the plugin without starting it
    Setup,
    /// Show warnings and a summary, or the details of one section
    Status(status::Status),
    /// Show the full state of the daemon, for example for a bug report
    Report(status::Report),
    /// Show the plugin's log, also after it has stopped or crashed
    Logs(logs::Logs),
    /// Show which containers on this host talk to whom, and the verdicts of network policy
    #[command(after_help = FLOWS_HELP)]
    Flows(flows::Flows),
    /// Suggest network policy labels
    #[command(subcommand)]
    Policy(flows::Policy),
    /// Explain whether one container can reach another, and probe the connection
    #[command(after_help = TRACE_HELP)]
    Trace(trace::Trace),
    /// Shut hosts out of the mesh permanently, and reclaim their addresses
    #[command(after_help = REMOVE_HELP)]
    Remove(remove::Remove),
    /// Reclaim the IP ranges of a dead host; to shut it out too, use `weave remove`
    Rmpeer(remove::Rmpeer),
    /// Print the password with which new hosts can join, or change it on all hosts
    #[command(after_help = PASSWORD_HELP)]
    Password(remove::Password),
    /// Commands that the daemon executes.
    #[command(flatten)]
    Remote(control::Command),
    /// Leave the mesh permanently, and remove the plugin and all state
    Reset(reset::Reset),
    /// Remove the plugin from this host's Docker Engine, but keep /var/lib/weave
    #[command(hide = true)]
    Uninstall,
    /// Delete /var/lib/weave, unless an installation of Weave Net may be using it
    #[command(hide = true)]
    Purge,
    /// List the containers on this host and their IP addresses
    Ps(ps::Ps),
    /// Print the `docker run` flags for a container that must query the weaveDNS server
    DnsArgs(dns_args::DnsArgs),
    /// Show the CLI and daemon versions
    Version(status::Version),
    /// Run the daemon in the foreground instead of as a Docker plugin
    #[command(after_help = EXIT_CODES)]
    Daemon(start::Daemon),
    /// Run the daemon as Docker's managed plugin
    #[command(hide = true)]
    Plugin(start::Plugin),
    /// Respond to Docker for a plugin that was killed
    #[command(hide = true)]
    StandIn(start::StandIn),
    /// Start the plugin without the legacy drivers and the API proxy
    #[command(hide = true, after_help = EXIT_CODES)]
    LaunchRouter(launch::Launch),
    /// Enable the network `weave`, and the drivers `weave` and `weavemesh`
    LaunchPlugin(toggle::Enable),
    /// Disable those drivers; to stop Weave Net, use `weave stop`
    StopPlugin,
    /// Enable the Docker API proxy, which attaches containers to the network `weave`
    LaunchProxy(toggle::Enable),
    /// Disable the Docker API proxy
    StopProxy,
    /// Print the environment variables for using the proxy: eval $(weave env)
    Env(docker_env::Env),
    /// Print the `docker` flags for using the proxy: docker $(weave config) run ...
    Config,
    /// Generate man pages and shell completion scripts
    Manual(manual::Manual),
}

/// Runs the command in `args`, which starts with the program name, and returns its exit code.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    process::panic_hook::install();

    let args: Vec<_> = args.into_iter().collect();
    if has_misplaced_key(&args) {
        eprintln!(
            "weave: an argument is a key, which is no host or name; pass it as in \
             `WEAVE_PASSWORD=KEY weave launch HOST`"
        );
        return ExitCode::from(USAGE);
    }
    if let Some(message) = retired::explain(&args) {
        eprintln!("weave: {message}");
        return ExitCode::from(USAGE);
    }

    if let Some(text) = requested_guide(&args) {
        return ExitCode::from(execute(async { Ok(terminal::print(&text)?) }));
    }

    let cli = match parse(args) {
        Ok(cli) => cli,
        Err(error) => {
            // Help and version go to stdout with code 0, usage errors to stderr with code 2. A
            // failed write is ignored, since there is nowhere left to report it.
            let _ = error.print();
            return ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(FAILED));
        }
    };

    let paths = match std::env::var(HOST_ROOT_VARIABLE) {
        Ok(root) => Paths::below(root),
        Err(_) => Paths::of_host(),
    };
    ExitCode::from(run(cli, paths))
}

/// Returns whether a key is anywhere but after `--password`. Any error about it would repeat it.
fn has_misplaced_key(args: &[OsString]) -> bool {
    let args = Vec::from_iter(args.iter().map(|arg| arg.to_string_lossy()));
    let has_settings = args
        .get(1)
        .is_some_and(|name| WITH_SETTINGS.contains(&&**name));
    let is_flag = |text: &str| has_settings && ["--password", "-password"].contains(&text);

    args.windows(2).any(|pair| {
        let flag = pair[1].split_once('=').map_or(&*pair[0], |(name, _)| name);
        weave_common::text::has_key(&pair[1]) && !is_flag(flag)
    })
}

/// Returns the text for `weave help TOPIC`, unless a command has that name.
fn requested_guide(args: &[OsString]) -> Option<String> {
    let [_, verb, topic] = args else {
        return None;
    };
    if verb != "help" || command().find_subcommand(topic).is_some() {
        return None;
    }
    guides::text(topic.to_str()?)
}

fn parse(args: Vec<OsString>) -> Result<Cli, clap::Error> {
    let mut command = command();
    if args.get(1).is_none_or(|arg| arg == "--help" || arg == "-h") {
        command = with_summary_help(command);
    }
    // Not part of `command`, because the man page would lose the descriptions of the hidden
    // arguments.
    command = command.mut_subcommand("launch", hide_uncommon_arguments);

    let matches = command.try_get_matches_from(normalise(args))?;
    let mut cli = Cli::from_arg_matches(&matches)?;

    if let Some((name, flags)) = matches.subcommand() {
        cli.json = WITH_JSON.contains(&name) && flags.get_flag("json");
    }
    Ok(cli)
}

/// Rewrites the forms of arguments that clap would misread.
fn normalise(mut args: Vec<OsString>) -> Vec<OsString> {
    let Some(command) = args.get(1).and_then(|name| name.to_str()) else {
        return args;
    };

    if WITH_SETTINGS.contains(&command) {
        return args.into_iter().map(SettingArgs::normalise).collect();
    }

    if matches!(command, "attach" | "detach") {
        // Move flags to the front. Otherwise clap would parse an address that precedes a flag as
        // the container. The sort is stable, so the container stays last.
        args[2..].sort_by_key(|arg| !arg.as_encoded_bytes().starts_with(b"-"));
    }
    args
}

/// Builds the clap command, with subcommands grouped in its help.
fn command() -> clap::Command {
    let help_all = Arg::new("help-all")
        .long("help-all")
        .help("Print help for all commands")
        .action(ArgAction::Help);
    let command = Cli::command().mut_subcommands(adjust_flags).arg(help_all);

    // clap has headings for flags but not for subcommands, so the template lists them itself.
    let groups = command_groups(&command, &GROUPS);
    command.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n\
         {groups}Options:\n{{options}}{{after-help}}"
    ))
}

/// Shortens the top-level help to one screen.
fn with_summary_help(command: clap::Command) -> clap::Command {
    let [common, (heading, others), _] = GROUPS;
    let common = command_groups(&command, &[common]);
    let others = others.join(", ");

    command.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{common}{heading}:\n  {others}\n\n\
         For all commands, including those of Weave Net 2, run `weave --help-all`."
    ))
}

/// Shortens `weave launch -h` to one screen.
fn hide_uncommon_arguments(launch: clap::Command) -> clap::Command {
    launch.mut_args(|arg| {
        let is_common = COMMON_LAUNCH_ARGUMENTS.contains(&arg.get_id().as_str());
        arg.hide_short_help(!is_common)
    })
}

/// Adds or hides the flags that a subcommand's own type does not control.
fn adjust_flags(mut command: clap::Command) -> clap::Command {
    if WITH_HIDDEN_SETTINGS.contains(&command.get_name()) {
        command = command.mut_args(|arg| arg.hide(true));
    }

    if WITH_JSON.contains(&command.get_name()) {
        let json = Arg::new("json")
            .long("json")
            .help("Format output as JSON")
            .global(true)
            .action(ArgAction::SetTrue);
        command = command.arg(json);
    }

    if WITH_NAME.contains(&command.get_name()) {
        let long_help_only = Arg::new("help")
            .long("help")
            .help("Print help")
            .action(ArgAction::Help);
        command = command.disable_help_flag(true).arg(long_help_only);
    }
    command
}

/// Lists the subcommands with their descriptions, under the headings of `groups`.
fn command_groups(command: &clap::Command, groups: &[(&str, &[&str])]) -> String {
    let width = command
        .get_subcommands()
        .map(|subcommand| subcommand.get_name().len())
        .max()
        .unwrap_or_default();

    let mut text = String::new();
    for &(heading, names) in groups {
        text += &format!("{heading}:\n");
        for &name in names {
            let subcommand = command.find_subcommand(name);
            let about = match subcommand.and_then(clap::Command::get_about) {
                Some(about) => about.to_string(),
                // clap adds `help` only when it builds the command.
                None => "Print help for a command, or a guide such as `troubleshooting`".to_owned(),
            };
            text += &format!("  {name:width$}  {about}\n");
        }
        text.push('\n');
    }
    text
}

/// Runs a subcommand and returns its exit code.
fn run(cli: Cli, paths: Paths) -> u8 {
    let client = Client::new(&paths);
    let json = cli.json;

    match cli.command {
        // The daemon, which sets up a runtime of its own.
        Command::Daemon(command) => command.run(paths),
        Command::Plugin(command) => command.run(paths),
        Command::StandIn(command) => command.run(&paths),

        // Managing the plugin through Docker.
        Command::Launch(command) => change(json, command.run(&paths, &client, None)),
        Command::LaunchRouter(command) => change(json, command.run(&paths, &client, Some(false))),
        Command::Upgrade(command) => execute_with_code(command.run(json, &paths, &client)),
        Command::Stop => change(json, launch::stop(&paths, &client)),
        Command::Setup => change(json, launch::setup(&paths, &client)),
        Command::Reset(command) => change(json, command.run(&paths, &client)),
        Command::Uninstall => execute(uninstall::uninstall(&paths, &client)),
        Command::Purge => execute(uninstall::purge(&paths, &client)),

        // Changing the running daemon.
        Command::Remote(command) => execute(remote::run(command, json, &paths, &client)),
        Command::Remove(command) => change(json, command.run(&client)),
        Command::Rmpeer(command) => execute(command.run(&client)),
        Command::Password(command) => execute(command.run(json, &client)),
        Command::LaunchPlugin(command) => {
            change(json, command.run(Component::Plugin, &paths, &client))
        }
        Command::StopPlugin => change(json, toggle::disable(Component::Plugin, &paths, &client)),
        Command::LaunchProxy(command) => {
            change(json, command.run(Component::Proxy, &paths, &client))
        }
        Command::StopProxy => change(json, toggle::disable(Component::Proxy, &paths, &client)),

        // Inspecting it.
        Command::Status(command) => execute(command.run(&paths, &client)),
        Command::Report(command) => execute(command.run(&client)),
        Command::Logs(command) => execute(command.run(&paths)),
        Command::Ps(command) => execute(command.run(&paths, &client)),
        Command::Version(command) => execute(command.run(&client)),
        Command::Flows(command) => execute(command.run(&client)),
        Command::Policy(command) => execute(command.run(&client)),
        Command::Trace(command) => execute(command.run(&paths, &client)),

        // Generating input for other programs.
        Command::Env(command) => execute(command.run(&client, &paths)),
        Command::Config => execute(docker_env::print_flags(&client, &paths)),
        Command::DnsArgs(command) => execute(command.run(&client)),
        Command::Manual(command) => command.run(),
    }
}

/// Like [`execute`], for a command that says whether it has changed anything.
fn change(json: bool, command: impl Future<Output = Result<CommandOutcome, CommandError>>) -> u8 {
    execute(outcome::report(json, command))
}

/// Runs an async command to completion, prints its error if any, and returns the exit code.
fn execute(command: impl Future<Output = Result<(), CommandError>>) -> u8 {
    execute_with_code(async { command.await.map(|()| OK) })
}

/// Like [`execute`], for a command that chooses its exit code.
fn execute_with_code(command: impl Future<Output = Result<u8, CommandError>>) -> u8 {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let result = match runtime {
        Ok(runtime) => runtime.block_on(command),
        Err(error) => Err(error.into()),
    };

    match result {
        Ok(code) => code,
        Err(error) => error.report(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(line: &str) -> Result<Cli, clap::Error> {
        super::parse(line.split_whitespace().map(OsString::from).collect())
    }

    #[test]
    fn command_definitions_are_valid() {
        command().debug_assert();
    }

    #[test]
    fn help_lists_each_command_once() {
        let listed: Vec<_> = GROUPS.iter().flat_map(|(_, names)| *names).collect();
        let command = Cli::command();
        let shown = command.get_subcommands().filter(|c| !c.is_hide_set());
        let mut shown: Vec<_> = shown.map(clap::Command::get_name).collect();
        shown.push("help");
        assert_eq!(shown.len(), listed.len());
        assert!(shown.iter().all(|name| listed.contains(&name)), "{shown:?}");
        let help = parse("weave --help-all").unwrap_err().to_string();
        assert!(
            help.contains("\nCommon commands:\n  launch         Install"),
            "{help}"
        );
        assert!(help.contains("\n  rmpeer "), "{help}");
    }

    #[test]
    fn short_help_fits_on_one_screen() {
        for (line, expected) in [
            ("weave", "--help-all"),
            ("weave --help", "--help-all"),
            ("weave launch -h", "--password-file"),
        ] {
            let help = parse(line).unwrap_err().to_string();
            assert!(help.contains(expected), "{help}");
            assert!(help.lines().count() <= 24, "{help}");
        }
    }

    #[test]
    fn commands_with_settings_reject_mistakes_and_print_help() {
        for command in WITH_SETTINGS {
            let lists_settings = !WITH_HIDDEN_SETTINGS.contains(&command);
            let parse = |arguments: &str| parse(&format!("weave {command} {arguments}"));
            parse("--mtu 1400 -host 192.0.2.1 --proxy=false --no-restart h1").unwrap();
            for arguments in ["--port 70000", "--verbose h1", "h1 --mtu", "--proxy false"] {
                let code = parse(arguments).unwrap_err().exit_code();
                assert_eq!(code, 2, "{command} {arguments}");
            }
            assert_eq!(parse("h1 --version").unwrap_err().exit_code(), 0);
            let help = parse("h1 --help").unwrap_err();
            assert_eq!(help.exit_code(), 0);
            let help = help.to_string();
            assert_eq!(
                help.contains("--ipalloc-init <MODE>"),
                lists_settings,
                "{help}"
            );
            assert!(help.lines().all(|line| line.len() <= 100), "{help}");
        }
    }

    #[test]
    fn help_lists_the_exit_codes() {
        for line in ["weave help", "weave --help-all", "weave launch --help"] {
            let help = parse(line).unwrap_err();
            assert_eq!(help.exit_code(), 0);
            assert!(
                help.to_string().contains("3  the daemon is not running"),
                "{help}"
            );
        }
    }

    #[test]
    fn invalid_arguments_are_usage_errors() {
        for line in [
            "weave",
            "weave dance",
            "weave connect",
            "weave connect h:x",
            "weave status it",
            "weave launch --wait=soon",
            "weave launch --unset pasword",
            "weave attach x c1",
            "weave attach c1 net:default",
        ] {
            assert_eq!(parse(line).unwrap_err().exit_code(), 2, "{line}");
        }
        assert!(parse("weave connect --replace").is_ok());
    }

    #[test]
    fn the_container_comes_last_and_flags_anywhere() {
        let command = |line: &str| {
            let cli = parse(line).unwrap();
            let Command::Remote(control::Command::Attachments(command)) = cli.command else {
                panic!("{line}");
            };
            (serde_json::to_value(command).unwrap(), cli.json)
        };
        let (attach, json) =
            command("weave attach net:default --json 10.2.1.5/24 --without-dns c1");
        let expected = json!({"attach": {"multicast_route": true, "without_dns": true,
            "addresses": ["net:default", "ip:10.2.1.5/24"], "container": "c1"}});
        assert_eq!((attach, json), (expected, true));
        let (attach, json) = command("weave attach --no-multicast-route c1");
        let expected = json!({"attach": {"multicast_route": false, "without_dns": false,
            "addresses": [], "container": "c1"}});
        assert_eq!((attach, json), (expected, false));
        let (expose, _) = command("weave expose 10.2.1.5/24 -h gate --without-masquerade");
        let expected = json!({"expose": {"name": "gate", "masquerade": false,
            "addresses": ["ip:10.2.1.5/24"]}});
        assert_eq!(expose, expected);
        assert!(parse("weave ipam lookup c1 --json").unwrap().json);
    }

    #[test]
    fn a_stopped_daemon_has_a_distinct_exit_code() {
        let dir = tempfile::tempdir().unwrap();
        let paths = || Paths::below(dir.path());
        assert_eq!(run(parse("weave status").unwrap(), paths()), NOT_RUNNING);
        assert_eq!(run(parse("weave forget h1").unwrap(), paths()), NOT_RUNNING);
        assert_eq!(run(parse("weave ps").unwrap(), paths()), NOT_RUNNING);
        assert_eq!(run(parse("weave version").unwrap(), paths()), OK);
    }
}
