//! Rewords remedies for a host on which the plugin is managed with `docker plugin` alone.
//!
//! The code that finds a problem words its remedy for `weave launch`. That would also enable the API
//! proxy and create the network `weave`, which the operator of such a host has not asked for.

use std::sync::{Arc, OnceLock};

use tokio::task::JoinSet;
use weave_common::warnings::Warning;
use weave_config::RawSettings;

use super::own_warnings::LAUNCH_RECORD;
use super::report::Report;
use crate::reconcile::plugin_name::PluginName;
use crate::subsystems::Subsystems;

/// The length to which Docker shortens IDs.
const SHORT_ID_LEN: usize = 12;

const PASSWORD: &str = "WEAVE_PASSWORD";

/// A plugin that `weave launch` has never configured.
#[derive(Debug)]
pub(crate) struct UnlaunchedPlugin {
    id: String,
    name: Arc<OnceLock<String>>,
}

impl UnlaunchedPlugin {
    /// Returns `None` if the daemon is no plugin, or has been launched. The first launch restarts it.
    pub(crate) fn detect(daemon: &Subsystems, tasks: &mut JoinSet<()>) -> Option<Self> {
        let id = daemon.plugin.as_ref()?;
        let loaded = daemon.loaded.borrow();
        let is_record_lost = loaded.rejected.iter().any(|r| r.setting == LAUNCH_RECORD);
        if is_record_lost || daemon.store.dir().join(LAUNCH_RECORD).exists() {
            return None;
        }

        let name = Arc::new(OnceLock::new());
        let (lookup, found) = (PluginName::of(daemon), Arc::clone(&name));
        tasks.spawn(async move {
            if let Some(name) = lookup.get().await {
                found.get_or_init(|| name);
            }
        });

        let id = id.chars().take(SHORT_ID_LEN).collect();
        Some(Self { id, name })
    }

    /// Returns the plugin's name or, until Docker has listed it, its ID.
    pub(super) fn reference(&self) -> String {
        self.name.get().unwrap_or(&self.id).clone()
    }
}

/// Rewords all remedies in a report, if it is that of such a plugin. Repeating this changes nothing.
pub(super) fn reword(report: &mut Report) {
    let Some(plugin) = &report.unlaunched_plugin else {
        return;
    };

    for warning in report.own_warnings.iter_mut().chain(&mut report.warnings) {
        reword_warning(warning, plugin);
    }
    if let Some(mesh) = &mut report.mesh {
        for connection in &mut mesh.connections {
            connection.reason = reword_text(&connection.reason, plugin);
        }
    }
}

/// Returns the commands that change a setting, given as `NAME=VALUE`.
pub(super) fn set(plugin: &str, setting: &str) -> String {
    while_disabled(plugin, &format!("docker plugin set {plugin} {setting}; "))
}

fn while_disabled(plugin: &str, commands: &str) -> String {
    format!("docker plugin disable -f {plugin}; {commands}docker plugin enable {plugin}")
}

fn reword_warning(warning: &mut Warning, plugin: &str) {
    warning.message = reword_text(&warning.message, plugin);
    warning.remedy = reword_text(&warning.remedy, plugin);

    let text = format!("{} {}", warning.message, warning.remedy);
    let asks_for_password = text.contains(PASSWORD) || text.contains("`weave password` prints");
    if asks_for_password && !text.contains("docker plugin set") && !text.contains("weave reset") {
        if !warning.remedy.is_empty() {
            warning.remedy += "; ";
        }

        // Without the variable, the shell stops before the plugin is disabled.
        let commands = set(plugin, &format!(r#"{PASSWORD}="$SECRET""#));
        warning.remedy += &format!(
            r#"to set the password, put it into SECRET and run `: "${{SECRET:?}}"; {commands}`"#
        );
    }
}

fn reword_text(text: &str, plugin: &str) -> String {
    // Docker changes a setting only while the plugin is disabled anyway.
    let text = text.replace("`weave stop` and `weave launch", "`weave launch");

    // Prose and quoted commands alternate.
    let parts = Vec::from_iter(text.split('`'));
    let mut reworded = Vec::new();
    for (position, part) in parts.iter().enumerate() {
        if position % 2 == 0 {
            reworded.push(reword_prose(part, &text));
            continue;
        }

        let following = parts.get(position + 1).copied().unwrap_or_default();
        let command = reword_command(part, following, &text, plugin);
        reworded.push(command.unwrap_or_else(|| (*part).to_owned()));
    }
    reworded.join("`")
}

/// Replaces the verb in advice such as "launch it with the password". `text` contains `prose`.
fn reword_prose(prose: &str, text: &str) -> String {
    if !text.to_lowercase().contains("password") {
        return prose.to_owned();
    }

    // A reset removes the plugin.
    if text.contains("`weave reset") {
        return prose
            .replace("launch it ", "launch ")
            .replace("launch ", "install the plugin again ");
    }
    prose.replace("launch ", "configure ")
}

/// Returns the equivalent of a `command` in `text`, unless it suits any host.
fn reword_command(command: &str, following: &str, text: &str, plugin: &str) -> Option<String> {
    if command == "weave stop" {
        return Some(format!("docker plugin disable -f {plugin}"));
    }

    let arguments = command.strip_prefix("weave launch")?;
    if !arguments.is_empty() {
        // Other commands, such as `weave launch-proxy`, only talk to the running daemon.
        let arguments = arguments.strip_prefix(' ')?;
        return Some(set(plugin, &as_variables(arguments)));
    }

    if following.starts_with(" with the later version") {
        let upgrade = format!("docker plugin upgrade --grant-all-permissions {plugin}; ");
        return Some(while_disabled(plugin, &upgrade));
    }
    if following.starts_with(" there") || text.contains("`weave stop`") {
        return Some(format!("docker plugin enable {plugin}"));
    }
    Some(while_disabled(plugin, ""))
}

/// Converts arguments of `weave launch` to those of `docker plugin set`.
fn as_variables(arguments: &str) -> String {
    let arguments = Vec::from_iter(arguments.split(' ').map(str::to_owned));

    let mut variables = Vec::new();
    for (name, value) in RawSettings::new([], &arguments).variables() {
        if !value.is_empty() {
            variables.push(format!("{name}={value}"));
        }
    }
    variables.join(" ")
}

#[cfg(test)]
mod tests {
    use weave_common::warnings::Code;
    use weave_mesh::Refusal;

    use super::*;

    /// Rewords a remedy twice, and abbreviates the result.
    fn reworded(remedy: &str) -> String {
        let mut warning = Warning::new(Code::HOST_REFUSED, "it has failed", remedy);
        reword_warning(&mut warning, "net:1");
        let once = warning.clone();
        reword_warning(&mut warning, "net:1");
        assert_eq!(warning, once);

        let remedy = warning.remedy.replace("docker plugin ", "");
        remedy.replace(" net:1", "")
    }

    #[test]
    fn commands_are_replaced_with_those_of_docker() {
        for (remedy, expected) in [
            ("run `weave launch` again", "run `disable -f; enable` again"),
            ("run `weave launch` there", "run `enable` there"),
            (
                "run `weave stop`, restore it and run `weave launch`",
                "run `disable -f`, restore it and run `enable`",
            ),
            (
                "with `weave stop` and `weave launch --port PORT`",
                "with `disable -f; set WEAVE_PORT=PORT; enable`",
            ),
            (
                "`weave launch --dns`",
                "`disable -f; set WEAVE_DNS=true; enable`",
            ),
            (
                "`weave launch HOST...`",
                "`disable -f; set WEAVE_PEERS=HOST...; enable`",
            ),
            (
                "run `weave launch` with the later version",
                "run `disable -f; upgrade --grant-all-permissions; enable` with the later version",
            ),
        ] {
            assert_eq!(reworded(remedy), expected);
        }
    }

    #[test]
    fn other_commands_are_kept() {
        for remedy in ["run `weave launch-proxy`", "`weave remove HOST`", "a ` b"] {
            assert_eq!(reworded(remedy), remedy);
        }
    }

    #[test]
    fn advice_about_the_password_says_how_to_set_it() {
        for refusal in [
            Refusal::PasswordMismatch,
            Refusal::PasswordMissingHere,
            Refusal::PasswordReplacedHere,
            Refusal::PasswordReplacedThere,
            Refusal::WaitingHere,
        ] {
            let remedy = reworded(&refusal.to_string());
            assert!(!remedy.contains("launch"), "{remedy}");
            assert!(
                remedy.ends_with(
                    r#"`: "${SECRET:?}"; disable -f; set WEAVE_PASSWORD="$SECRET"; enable`"#
                ),
                "{remedy}"
            );
        }

        let remedy = reworded(&Refusal::RemovedFromMeshHere.to_string());
        assert!(remedy.contains("install the plugin again with"), "{remedy}");
    }
}
