//! Describes how the settings of a launch differ from the previous ones.

use weave_config::Settings;

use crate::cli::outcome::CommandOutcome;

/// Adds each setting that differs to `outcome`, except for the password, whose value is secret.
pub(super) fn add_settings(outcome: &mut CommandOutcome, before: &Settings, after: &Settings) {
    for (old, new) in before.effective().into_iter().zip(after.effective()) {
        if old.value != new.value && new.setting != "WEAVE_PASSWORD" {
            outcome.add(format!(
                "set {} to '{}' (was '{}')",
                new.setting, new.value, old.value
            ));
        }
    }

    // A new list replaces the previous one, which is easily mistaken for adding to it.
    let mut closed = Vec::new();
    for range in &before.publish_ports {
        for part in range.without(&after.publish_ports) {
            closed.push(part.to_string());
        }
    }
    if !closed.is_empty() {
        outcome.add(format!(
            "closed these ports for containers on other hosts: {}",
            closed.join(",")
        ));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn changes(before: &str, after: &str) -> Value {
        let [before, after] = [before, after].map(|line| {
            let arguments: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
            Settings::load([], &arguments).0
        });
        let mut outcome = CommandOutcome::unchanged();
        add_settings(&mut outcome, &before, &after);
        json!(outcome)["changes"].clone()
    }

    #[test]
    fn only_effective_values_count() {
        assert_eq!(changes("h1", "--port=6783 h1"), json!([]));
        assert_eq!(
            changes("--mtu=1400", ""),
            json!(["set WEAVE_MTU to 'auto-detected' (was '1400')"])
        );
    }

    #[test]
    fn closed_ports_are_named() {
        let changes = changes(
            "--publish-ports=80,53/udp,8000-8099",
            "--publish-ports=53,80,8010-8019",
        );
        assert_eq!(
            changes[1],
            "closed these ports for containers on other hosts: 53/udp,8000-8009,8020-8099"
        );
    }
}
