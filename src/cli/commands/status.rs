//! Commands that show the state of the daemon: `status`, `report` and `version`.

use std::io;
use std::time::Duration;

use clap::{Args, ValueEnum};
use serde_json::{Value, json};
use weave_common::paths::Paths;
use weave_common::warnings::Warning;
use weave_docker::engine::Engine;

use super::template;
use crate::cli::client::Client;
use crate::cli::error::CommandError;
use crate::cli::{containers, terminal};
use crate::status::render::{Section, Style};

/// Refresh interval of `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(in crate::cli) struct Status {
    /// Section to show in detail
    section: Option<Section>,
    /// Format output as JSON
    #[arg(long)]
    json: bool,
    /// Refresh the status every second until interrupted
    #[arg(long, conflicts_with = "json")]
    watch: bool,
    /// Exit with 1 during an outage, such as a dead host or a service that keeps crashing
    #[arg(long, conflicts_with = "watch")]
    check: bool,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct Report {
    /// Format output as JSON
    #[arg(long)]
    json: bool,
    /// Format output using a Go template, such as `{{.dns.domain}}` or `{{json .mesh.peers}}`
    #[arg(short, long, value_name = "TEMPLATE", conflicts_with = "json")]
    format: Option<String>,
}

impl Status {
    pub(in crate::cli) async fn run(
        self,
        paths: &Paths,
        client: &Client,
    ) -> Result<(), CommandError> {
        if self.section == Some(Section::Flows) {
            return Err(CommandError::Usage(
                "flows is not a section of the status; run `weave flows`".to_owned(),
            ));
        }

        let mut result = self.show(client).await;
        if self.check && result.is_ok() {
            result = check(client).await;
        }

        if let Err(CommandError::NotRunning { .. }) = result {
            containers::warn_of_affected(&Engine::new(paths.docker_socket()), paths, None).await;
        }
        result
    }

    async fn show(&self, client: &Client) -> Result<(), CommandError> {
        if self.json {
            let url = match self.section {
                Some(section) => format!("/report?only={section}"),
                None => "/report".to_owned(),
            };
            let report = client.get(&url).await?;
            return Ok(terminal::print(&extract(&report, self.section)?)?);
        }

        let url = url(self.section, terminal::style());
        if !self.watch {
            return Ok(terminal::print(&client.get(&url).await?)?);
        }

        while terminal::has_reader() {
            // Keep watching after an error, since the daemon may be restarting.
            let text = client
                .get(&url)
                .await
                .unwrap_or_else(|error| format!("weave: {error}\n"));
            terminal::redraw(&text)?;
            tokio::time::sleep(WATCH_INTERVAL).await;
        }
        Ok(())
    }
}

impl Report {
    pub(in crate::cli) async fn run(self, client: &Client) -> Result<(), CommandError> {
        if self.json {
            return Ok(terminal::print(&client.get("/report").await?)?);
        }

        if let Some(format) = &self.format {
            let report = client.get("/report").await?;
            let report = serde_json::from_str(&report).map_err(io::Error::from)?;
            let text = template::render(format, &report)
                .map_err(|error| CommandError::Usage(format!("invalid template: {error}")))?;
            return Ok(terminal::print(&(text + "\n"))?);
        }

        let style = terminal::style();
        let mut text = client.get(&url(None, style)).await?;
        for &section in Section::value_variants() {
            if section.is_part_of_hosts() {
                continue;
            }
            let table = client.get(&url(Some(section), style)).await?;
            text += &format!("\n--- {section}\n{table}");
        }
        Ok(terminal::print(&text)?)
    }
}

#[derive(Debug, Args)]
pub(in crate::cli) struct Version {
    /// Format output as JSON
    #[arg(long)]
    json: bool,
}

impl Version {
    /// Prints the versions. Succeeds even if the daemon is not running.
    pub(in crate::cli) async fn run(self, client: &Client) -> Result<(), CommandError> {
        let daemon = match client.version().await {
            Ok(version) => version,
            Err(CommandError::NotRunning { .. }) => "not running".to_owned(),
            Err(CommandError::NotRoot { .. }) => "unknown (requires root)".to_owned(),
            Err(error) => return Err(error),
        };

        let command = crate::VERSION;
        let text = if self.json {
            json!({"command": command, "daemon": daemon}).to_string() + "\n"
        } else {
            format!("command {command}\ndaemon  {daemon}\n")
        };
        Ok(terminal::print(&text)?)
    }
}

/// Fails if there is an outage anywhere in the mesh.
async fn check(client: &Client) -> Result<(), CommandError> {
    let report = client.raw_sections(&Section::short()).await?;
    judge(serde_json::from_str(&report).map_err(io::Error::from)?)
}

fn judge(mut report: Value) -> Result<(), CommandError> {
    // A daemon without this field marks none of its warnings as an outage.
    if report.get("own_warnings").is_none() {
        return Err(CommandError::Failed(
            "cannot check for outages, because the daemon is older than this command; run `weave \
             launch` to upgrade it"
                .to_owned(),
        ));
    }

    let warnings: Vec<Warning> =
        serde_json::from_value(report["warnings"].take()).map_err(io::Error::from)?;
    let outages = Vec::from_iter(warnings.iter().filter(|warning| warning.is_outage));
    if outages.is_empty() {
        return Ok(());
    }

    let lines: Vec<_> = outages.iter().map(|one| format!("outage: {one}")).collect();
    Err(CommandError::Failed(lines.join("\n")))
}

fn url(section: Option<Section>, style: Style) -> String {
    let section = section.map_or_else(String::new, |section| format!("/{section}"));
    match style {
        Style::Coloured => format!("/status{section}?colour=true"),
        Style::Plain => format!("/status{section}"),
    }
}

/// Extracts `section` from a JSON report and pretty-prints it. `None` selects the whole report.
fn extract(report: &str, section: Option<Section>) -> Result<String, io::Error> {
    let mut report: Value = serde_json::from_str(report)?;
    let json = match section {
        None => report,
        Some(section) if section.is_part_of_hosts() => report["mesh"][section.to_string()].take(),
        Some(Section::Hosts) => json!({
            "mesh": report["mesh"],
            "transports": report["transports"],
            "tunnel": report["tunnel"],
            "faulty_paths": report["health"]["faulty_paths"],
        }),
        Some(Section::Networks) => report["segments"].take(),
        Some(Section::Plugin) => json!({
            "scope": report["scope"],
            "plugin_sockets": report["plugin_sockets"],
            "missing_features": report["missing_features"],
        }),
        Some(Section::Settings) => json!({
            "settings": report["settings"],
            "rejected": report["rejected"],
        }),
        Some(section) => report[section.to_string()].take(),
    };
    Ok(serde_json::to_string_pretty(&json)? + "\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::report::examples;

    #[test]
    fn every_section_can_be_extracted() {
        let report = serde_json::to_string(&examples::report()).unwrap();
        for &section in Section::value_variants() {
            let json: Value =
                serde_json::from_str(&extract(&report, Some(section)).unwrap()).unwrap();
            match json {
                Value::Array(entries) => assert!(!entries.is_empty(), "{section}"),
                Value::Object(parts) => assert!(parts.len() >= 2, "{section}"),
                other => panic!("{section}: {other}"),
            }
        }
    }

    #[test]
    fn the_check_does_not_vouch_for_an_older_daemon() {
        let mut report = serde_json::to_value(examples::report()).unwrap();
        report["warnings"] = json!([]);
        assert!(judge(report.clone()).is_ok());

        report.as_object_mut().unwrap().remove("own_warnings");
        assert!(judge(report).is_err());
    }
}
