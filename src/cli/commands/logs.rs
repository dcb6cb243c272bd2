//! `weave logs`: shows the plugin's log, for which Docker has no command.

use std::os::fd::AsFd;
use std::path::Path;
use std::{fs, io};

use clap::Args;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};
use weave_common::paths::Paths;

use crate::cli::error::CommandError;
use crate::cli::lifecycle::docker_host::listener_pid;
use crate::cli::{advice, terminal};
use crate::daemon::failed_start;
use crate::daemon::log_file::{LogReader, tail};

/// Interval between checks for new lines, in milliseconds.
const POLL_INTERVAL_MS: u16 = 200;

#[derive(Debug, Args)]
pub(in crate::cli) struct Logs {
    /// Keep printing new lines, also across restarts of the plugin
    #[arg(short, long)]
    follow: bool,
    /// Number of lines to show from the end of the log [default: all]
    #[arg(short = 'n', long, value_name = "LINES")]
    tail: Option<usize>,
}

impl Logs {
    pub(in crate::cli) async fn run(self, paths: &Paths) -> Result<(), CommandError> {
        // A log file would be left over from an earlier run of the plugin.
        if is_standalone_daemon(&paths.control_socket()).await {
            return Err(CommandError::Failed(format!(
                "the daemon is not running as a plugin, and logs to its standard error\n{}",
                advice::service_log()
            )));
        }

        // The log is missing or outdated, because the supervisor did not get as far as writing it.
        if let Some(cause) = failed_start::cause(paths) {
            terminal::print(&format!("the plugin failed to start: {cause}\n"))?;
            if !self.follow {
                return Ok(());
            }
        }

        let path = paths.plugin_log();
        let failed = |error: io::Error| {
            CommandError::Failed(format!("cannot read {}: {error}", path.display()))
        };

        let mut reader = LogReader::new(path.clone());
        let history = reader.read().map_err(failed)?;
        if !reader.exists() {
            let missing = "there is no log: the plugin has not run since the last boot or reset";
            if !self.follow {
                return Err(CommandError::Failed(format!(
                    "{missing}\nfor earlier output, {}",
                    advice::docker_log()
                )));
            }
            eprintln!("weave: {missing}; waiting for it to start");
        }

        terminal::print(tail(&history, self.tail.unwrap_or(usize::MAX)))?;
        while self.follow && !wait_for_closed_output()? {
            terminal::print(&reader.read().map_err(failed)?)?;
        }
        Ok(())
    }
}

/// Returns whether `weave daemon` is listening on the control socket. Sends no request, because the
/// log is needed most when the daemon does not respond.
async fn is_standalone_daemon(socket: &Path) -> bool {
    let Some(pid) = listener_pid(socket).await else {
        return false;
    };
    let Ok(command_line) = fs::read(format!("/proc/{pid}/cmdline")) else {
        return false;
    };

    let subcommand = command_line.split(|byte| *byte == 0).nth(1);
    subcommand == Some(b"daemon".as_slice())
}

/// Waits for one polling interval. Returns `true` as soon as standard output is closed, so that
/// `weave logs -f | head` ends even if nothing more is logged.
fn wait_for_closed_output() -> io::Result<bool> {
    let stdout = io::stdout();
    // Errors and hangups are reported without being requested (poll(2)).
    let mut fds = [PollFd::new(stdout.as_fd(), PollFlags::empty())];
    match poll(&mut fds, POLL_INTERVAL_MS) {
        Err(Errno::EINTR) => Ok(false),
        ready => Ok(ready? > 0),
    }
}
