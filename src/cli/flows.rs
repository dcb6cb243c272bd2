//! `weave flows` and `weave policy suggest`.

use std::io;
use std::time::Duration;

use clap::{Args, Subcommand};
use tokio::time::sleep;

use super::client::Client;
use super::error::CommandError;
use super::terminal;
use crate::control::PolicyCommand;
use crate::policy::{Survey, Verdict};
use crate::status::render::{self, Section};

/// How long a single listing watches the containers whose flows are not counted all the time.
const SAMPLE_TIME: Duration = Duration::from_secs(3);

/// Refresh interval of `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(super) struct Flows {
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
pub(super) enum Policy {
    /// Print the labels that allow exactly the flows observed on all hosts
    Suggest {
        /// Compose project or stack; the output is then a valid override file
        project: Option<String>,
    },
}

impl Flows {
    pub(super) async fn run(self, client: &Client) -> Result<(), CommandError> {
        let is_new: bool = client.policy(PolicyCommand::Monitor).await?;
        if !self.watch {
            if is_new {
                terminal::progress("watching the containers without a policy");
                sleep(SAMPLE_TIME).await;
            }
            return Ok(terminal::print(&self.list(client).await?)?);
        }
        while terminal::has_reader() {
            // Keep watching after an error, since the daemon may be restarting.
            let renewed = client.policy::<bool>(PolicyCommand::Monitor).await;
            match renewed.and(self.list(client).await) {
                Ok(text) if self.json => terminal::print(&text)?,
                Ok(text) => terminal::redraw(&text)?,
                Err(error) => eprintln!("weave: {error}"),
            }
            sleep(WATCH_INTERVAL).await;
        }
        Ok(())
    }

    async fn list(&self, client: &Client) -> Result<String, CommandError> {
        let mut report = client.report(Section::Flows).await?;
        report
            .flows
            .retain(|flow| !self.denied || flow.key.verdict != Verdict::Allowed);
        let json = match (self.json, self.watch) {
            (false, _) => return Ok(render::section(&report, Section::Flows, terminal::style())),
            (true, true) => serde_json::to_string(&report.flows),
            (true, false) => serde_json::to_string_pretty(&report.flows),
        };
        Ok(json.map_err(io::Error::from)? + "\n")
    }
}

impl Policy {
    pub(super) async fn run(self, client: &Client) -> Result<(), CommandError> {
        let Self::Suggest { project } = self;
        let survey: Survey = client.policy(PolicyCommand::Survey).await?;
        let labels = survey.suggest(project.as_deref());
        terminal::print(&labels)?;
        if !survey.incomplete.is_empty() {
            return Err(CommandError::Failed(format!(
                "the labels may be incomplete, because not all flows could be fetched from {}; run \
                 the command there too",
                survey.incomplete.join(", ")
            )));
        }
        if labels.is_empty() {
            let scope = project
                .map(|project| format!(" to project {project}"))
                .unwrap_or_default();
            return Err(CommandError::Failed(format!(
                "no flows{scope} have been observed; set the label works.weave.audit=true on the \
                 containers, or run `weave flows --watch` while they are in use"
            )));
        }
        Ok(())
    }
}
