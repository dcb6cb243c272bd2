//! The `weave` command: what a person types, and the two ways to start the daemon.

mod answer;
mod bundle;
mod client;
mod components;
mod containers;
mod docker_env;
mod docker_host;
mod error;
mod install;
mod launch;
mod logging;
mod manual;
mod peer_report;
mod plugin;
mod preflight;
mod ps;
mod reset;
mod retired;
mod run_arguments;
mod saved_settings;
mod start;
mod status;
mod template;
mod terminal;
mod toggle;

use std::ffi::OsString;
use std::pin::{Pin, pin};
use std::process::ExitCode;

use clap::{Arg, ArgAction, CommandFactory, FromArgMatches, Parser, Subcommand};

use self::client::Client;
use self::error::CommandError;
use crate::config::{HOST_ROOT_VARIABLE, Paths, SettingArgs};
use crate::control::{self, Part};

/// The command did what was asked.
const OK: u8 = 0;
/// The command failed and has printed the reason.
const FAILED: u8 = 1;
/// The command line is not understood; clap's own number for that.
const USAGE: u8 = 2;
/// There is no daemon to ask.
const NOT_RUNNING: u8 = 3;

const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  failure, with the reason on standard error
  2  invalid arguments or settings; nothing was changed
  3  the daemon is not running";

const LAUNCH_HELP: &str = "\
Settings that are not specified keep their current values. Flags override environment variables.

Launch waits a few seconds for the peers and reports on each. It fails if a component (the mesh \
listener, weaveDNS, the API proxy or the network `weave`) is not serving. A peer that does not \
connect is not a failure, because hosts can be launched in any order.";

/// The commands that take [`SettingArgs`], and whether their help lists them.
const WITH_SETTINGS: [(&str, bool); 5] = [
    ("launch", true),
    ("launch-router", true),
    ("daemon", true),
    ("launch-plugin", false),
    ("launch-proxy", false),
];

/// The commands as help lists them. Those that are hidden are in no group.
const GROUPS: [(&str, &[&str]); 7] = [
    (
        "Daemon",
        &[
            "launch",
            "stop",
            "setup",
            "reset",
            "daemon",
            "launch-plugin",
            "stop-plugin",
        ],
    ),
    ("Status", &["status", "report", "ps", "version"]),
    ("Peers", &["connect", "forget"]),
    ("Containers", &["attach", "detach", "expose", "hide"]),
    (
        "Names",
        &["dns-add", "dns-remove", "dns-lookup", "dns-args"],
    ),
    (
        "Docker API proxy",
        &["launch-proxy", "stop-proxy", "env", "config"],
    ),
    (
        "Address management",
        &["ipam", "prime", "rmpeer", "manual", "help"],
    ),
];

/// The commands that print addresses, in JSON where that is asked for.
const WITH_JSON: [&str; 6] = ["attach", "detach", "expose", "hide", "ipam", "dns-lookup"];

/// The commands for which `-h` has always been a name.
const WITH_NAME: [&str; 4] = ["expose", "dns-add", "dns-remove", "dns-args"];

/// Multi-host container networking for Docker
#[derive(Debug, Parser)]
#[command(name = "weave", version, after_help = EXIT_CODES, disable_help_subcommand = false)]
#[command(max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// Whether one of [`WITH_JSON`] is to print JSON.
    #[arg(skip)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Install or reconfigure the plugin and start it
    #[command(after_help = format!("{LAUNCH_HELP}\n\n{EXIT_CODES}"))]
    Launch(launch::Launch),
    /// Stop the plugin; running containers stay connected
    #[command(alias = "stop-router")]
    Stop,
    /// Install the plugin without starting it
    Setup,
    /// Show warnings and an overview, or one section in full
    Status(status::Status),
    /// Show the daemon's whole state, for example for a bug report
    Report(status::Report),
    /// What the daemon carries out.
    #[command(flatten)]
    Ask(control::Command),
    /// Leave the mesh permanently, and remove the plugin and all state
    Reset(reset::Reset),
    /// Show the addresses of this host's containers
    Ps(ps::Ps),
    /// Print what `docker run` needs for a container to use weaveDNS
    DnsArgs(run_arguments::RunArguments),
    /// Show the versions of this command and of the daemon
    Version(status::Version),
    /// Run the daemon in the foreground instead of as a Docker plugin
    #[command(after_help = EXIT_CODES)]
    Daemon(start::Daemon),
    /// Run the daemon as Docker's managed plugin
    #[command(hide = true)]
    Plugin(plugin::Plugin),
    /// Start the plugin without the legacy drivers and the API proxy
    #[command(hide = true, after_help = EXIT_CODES)]
    LaunchRouter(launch::Launch),
    /// Enable the legacy drivers `weave` and `weavemesh`
    LaunchPlugin(toggle::Enable),
    /// Disable the legacy drivers
    StopPlugin,
    /// Enable the Docker API proxy, which attaches containers to the network `weave`
    LaunchProxy(toggle::Enable),
    /// Disable the Docker API proxy
    StopProxy,
    /// Print shell commands that make Docker's clients use the proxy: eval $(weave env)
    Env(docker_env::Env),
    /// Print the flags that make `docker` use the proxy: docker $(weave config) run ...
    Config,
    /// Write this command's man pages and shell completions below a directory
    Manual(manual::Manual),
}

/// Does what the words of the command line say.
pub fn main(words: impl IntoIterator<Item = OsString>) -> ExitCode {
    let words: Vec<_> = words.into_iter().collect();
    if let Some(instead) = retired::instead(&words) {
        eprintln!("weave: {instead}");
        return ExitCode::from(USAGE);
    }
    let cli = match parse(words) {
        Ok(cli) => cli,
        Err(error) => {
            // Help and version go to standard output with code 0, usage errors to standard error
            // with code 2; nothing is left to do when that cannot be written.
            let _ = error.print();
            return ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(FAILED));
        }
    };
    let host_root = std::env::var(HOST_ROOT_VARIABLE);
    let paths = host_root.map_or_else(|_| Paths::of_host(), Paths::below);
    ExitCode::from(run(cli, paths))
}

fn parse(mut words: Vec<OsString>) -> Result<Cli, clap::Error> {
    let name = words.get(1).and_then(|name| name.to_str());
    if let Some("attach" | "detach") = name {
        // In front of a flag, clap would take the last address for the container.
        words[2..].sort_by_key(|word| !word.as_encoded_bytes().starts_with(b"-"));
    }
    if WITH_SETTINGS
        .iter()
        .any(|(command, _)| words.get(1).is_some_and(|name| name == command))
    {
        words = words.into_iter().map(SettingArgs::normalize).collect();
    }
    let matches = command().try_get_matches_from(words)?;
    let mut cli = Cli::from_arg_matches(&matches)?;
    cli.json = matches
        .subcommand()
        .is_some_and(|(name, flags)| WITH_JSON.contains(&name) && flags.get_flag("json"));
    Ok(cli)
}

/// The command line, with help that lists the commands in groups.
fn command() -> clap::Command {
    let flag = |name| Arg::new(name).long(name);
    let json = flag("json").help("Print JSON for programs");
    let json = json.global(true).action(ArgAction::SetTrue);
    let help = flag("help").help("Print help").action(ArgAction::Help);
    let command = Cli::command().mut_subcommands(|command| match command.get_name() {
        name if WITH_JSON.contains(&name) => command.arg(&json),
        _ => command,
    });
    let command = command.mut_subcommands(|command| match command.get_name() {
        name if WITH_NAME.contains(&name) => command.disable_help_flag(true).arg(&help),
        _ => command,
    });
    let command = command.mut_subcommands(|command| {
        if WITH_SETTINGS.contains(&(command.get_name(), false)) {
            command.mut_args(|arg| arg.hide(true))
        } else {
            command
        }
    });
    let width = command.get_subcommands().map(|c| c.get_name().len()).max();
    let width = width.unwrap_or_default();
    let about = |name: &str| {
        let about = command.find_subcommand(name).and_then(|c| c.get_about());
        about.map_or_else(
            || "Print help for a command".to_owned(),
            ToString::to_string,
        )
    };
    let groups = GROUPS.map(|(heading, names)| {
        let lines = names.iter();
        let lines = lines.map(|name| format!("  {name:width$}  {}\n", about(name)));
        format!("{heading}:\n{}\n", lines.collect::<String>())
    });
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{}Options:\n{{options}}{{after-help}}",
        groups.concat()
    );
    command.help_template(template)
}

fn run(cli: Cli, paths: Paths) -> u8 {
    let client = Client::new(paths.control_socket());
    match cli.command {
        Command::Ask(command) => ask(answer::print(&command, cli.json, &client)),
        Command::Status(command) => ask(command.run(&paths, &client)),
        Command::Report(command) => ask(command.run(&client)),
        Command::Launch(command) => ask(command.run(&paths, &client, None)),
        Command::LaunchRouter(command) => ask(command.run(&paths, &client, Some(false))),
        Command::Stop => ask(launch::stop(&paths, &client)),
        Command::Setup => ask(launch::setup(&paths, &client)),
        Command::Reset(command) => ask(command.run(&paths, &client)),
        Command::Ps(command) => ask(command.run(&client)),
        Command::LaunchPlugin(command) => ask(command.run(Part::Plugin, &paths, &client)),
        Command::StopPlugin => ask(toggle::disable(Part::Plugin, &paths, &client)),
        Command::LaunchProxy(command) => ask(command.run(Part::Proxy, &paths, &client)),
        Command::StopProxy => ask(toggle::disable(Part::Proxy, &paths, &client)),
        Command::Env(command) => ask(command.run(&client, &paths)),
        Command::Config => ask(docker_env::flag(&client, &paths)),
        Command::Manual(command) => command.run(),
        Command::DnsArgs(command) => ask(command.run(&client)),
        Command::Version(command) => ask(command.run(&client)),
        Command::Daemon(command) => command.run(paths),
        Command::Plugin(command) => command.run(paths),
    }
}

/// Runs a command that asks the daemon, and says why when it fails.
fn ask(command: impl Future<Output = Result<(), CommandError>>) -> u8 {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    // The runtime's code, and the command's within it, would be compiled for each command anew.
    let command: Pin<&mut dyn Future<Output = _>> = pin!(command);
    let result = match runtime {
        Ok(runtime) => runtime.block_on(command),
        Err(error) => Err(error.into()),
    };
    match result {
        Ok(()) => OK,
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
    fn the_commands_are_consistent() {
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
        let help = parse("weave --help").unwrap_err().to_string();
        assert!(
            help.contains("\nPeers:\n  connect        Connect"),
            "{help}"
        );
        assert!(help.contains("Options:\n  -h, --help"), "{help}");
    }

    #[test]
    fn commands_with_settings_reject_mistakes_and_print_help() {
        for (command, lists_settings) in WITH_SETTINGS {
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
    fn help_tells_the_exit_codes() {
        for line in ["weave help", "weave --help"] {
            let help = parse(line).unwrap_err();
            assert_eq!(help.exit_code(), 0);
            assert!(
                help.to_string().contains("3  the daemon is not running"),
                "{help}"
            );
        }
    }

    #[test]
    fn words_that_make_no_sense_are_usage_errors() {
        for line in [
            "weave",
            "weave dance",
            "weave connect",
            "weave connect h:x",
            "weave status it",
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
            let Command::Ask(control::Command::Attachments(command)) = cli.command else {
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
    fn a_daemon_that_is_not_running_has_an_exit_code_of_its_own() {
        let dir = tempfile::tempdir().unwrap();
        let paths = || Paths::below(dir.path());
        assert_eq!(run(parse("weave status").unwrap(), paths()), NOT_RUNNING);
        assert_eq!(run(parse("weave forget h1").unwrap(), paths()), NOT_RUNNING);
        assert_eq!(run(parse("weave ps").unwrap(), paths()), NOT_RUNNING);
        assert_eq!(run(parse("weave version").unwrap(), paths()), OK);
    }
}
