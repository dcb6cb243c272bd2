//! `weave flows` and `weave policy suggest`.

use std::io;
use std::time::Duration;

use clap::{Args, Subcommand};
use tokio::time::sleep;
use weave_common::warnings::Warning;
use weave_policy::{Suggestion, Survey, Verdict};

use crate::cli::client::Client;
use crate::cli::error::CommandError;
use crate::cli::terminal;
use crate::control::PolicyCommand;
use crate::status::render::{self, Section};

/// How long a single listing watches the containers whose flows are not counted all the time. They
/// keep counting for a while, so a second listing shows more.
const SAMPLE_TIME: Duration = Duration::from_secs(1);

/// Refresh interval of `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

const SUGGEST_HELP: &str = "\
Ports that seem to change between connections become a range, with a comment.

Exit codes:
  0  no flows are known to be missing
  1  the labels are incomplete, or could not be derived; the reasons are on standard error
  2  invalid arguments
  3  the daemon is not running";

#[derive(Debug, Args)]
pub(in crate::cli) struct Flows {
    /// Refresh the list every second until interrupted
    #[arg(long)]
    watch: bool,
    /// Show only flows that are denied, or would be without audit mode
    #[arg(long)]
    denied: bool,
    /// Format output as JSON; with --watch, one array per line
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum Policy {
    /// Print the labels that allow the flows observed on all hosts
    #[command(after_help = SUGGEST_HELP)]
    Suggest {
        /// Compose project or stack; the output is then a valid override file
        project: Option<String>,
    },
}

impl Flows {
    pub(in crate::cli) async fn run(self, client: &Client) -> Result<(), CommandError> {
        let is_new: bool = client.policy(PolicyCommand::Monitor).await?;
        if self.watch {
            return self.keep_listing(client).await;
        }

        if is_new {
            terminal::progress("watching the containers without a policy");
            sleep(SAMPLE_TIME).await;
        }
        terminal::print(&self.list(client).await?)?;

        // Spoofed packets belong to no flow, but may explain why an expected flow is missing.
        let warnings: Vec<Warning> = client.policy(PolicyCommand::Violations).await?;
        for warning in warnings {
            eprintln!("weave: {warning}");
        }
        Ok(())
    }

    async fn keep_listing(&self, client: &Client) -> Result<(), CommandError> {
        while terminal::has_reader() {
            let renewed = client.policy::<bool>(PolicyCommand::Monitor).await;
            match renewed.and(self.list(client).await) {
                Ok(text) if self.json => terminal::print(&text)?,
                Ok(text) => terminal::redraw(&text)?,
                // Keep watching, since the daemon may be restarting.
                Err(error) => eprintln!("weave: {error}"),
            }

            sleep(WATCH_INTERVAL).await;
        }
        Ok(())
    }

    async fn list(&self, client: &Client) -> Result<String, CommandError> {
        let mut report = client.report(Section::Flows).await?;
        if self.denied {
            report
                .flows
                .retain(|flow| flow.key.verdict != Verdict::Allowed);
        }

        if !self.json {
            return Ok(render::section(&report, Section::Flows, terminal::style()));
        }

        let json = if self.watch {
            serde_json::to_string(&report.flows)
        } else {
            serde_json::to_string_pretty(&report.flows)
        };
        Ok(json.map_err(io::Error::from)? + "\n")
    }
}

impl Policy {
    pub(in crate::cli) async fn run(self, client: &Client) -> Result<(), CommandError> {
        let Self::Suggest { project } = self;
        let survey: Survey = client.policy(PolicyCommand::Survey).await?;
        let suggestion = Suggestion::new(&survey, project.as_deref());
        terminal::print(&suggestion.text)?;

        if !suggestion.problems.is_empty() {
            let mut message = "the labels are incomplete:".to_owned();
            for problem in &suggestion.problems {
                // Names come from other hosts, and must not inject escape sequences.
                message += &format!("\n  {}", problem.replace(char::is_control, " "));
            }
            return Err(CommandError::Failed(message));
        }

        if suggestion.text.is_empty() {
            let scope = match project {
                Some(project) => format!(" to project {project}"),
                None => String::new(),
            };
            return Err(CommandError::Failed(format!(
                "no flows{scope} have been observed; set the label works.weave.audit=true on the \
                 containers, and use the application"
            )));
        }
        Ok(())
    }
}
