//! Commands that the daemon carries out, and what is printed of its answers.

use std::io;

use super::client::Client;
use super::error::CommandError;
use super::terminal;
use crate::control::Command;

/// Has the daemon carry out a command, and prints what it answers: in JSON for programs.
pub(super) async fn print(
    command: &Command,
    json: bool,
    client: &Client,
) -> Result<(), CommandError> {
    match command {
        Command::Rmpeer { .. } => terminal::progress("taking its addresses over"),
        Command::Prime => terminal::progress("waiting until addresses can be handed out"),
        _ => {}
    }
    let answer = client.command(command).await?;
    let text = match json {
        true => serde_json::to_string(&answer).map_err(io::Error::from)? + "\n",
        false => text(command, &answer),
    };
    Ok(terminal::print(&text)?)
}

fn text(command: &Command, answer: &[String]) -> String {
    match command {
        Command::Connect { .. } => "see how it goes with: weave status connections\n".to_owned(),
        Command::Forget { .. } => {
            for peer in answer {
                eprintln!(
                    "weave: {peer} was named by no setting and by no command: `weave status targets` \
                     shows what is, and by whom"
                );
            }
            String::new()
        }
        Command::Attachments(_) if !answer.is_empty() => {
            // Without the prefix lengths, on one line.
            let addresses = answer.iter().filter_map(|net| net.split('/').next());
            addresses.collect::<Vec<_>>().join(" ") + "\n"
        }
        _ => answer.iter().map(|text| format!("{text}\n")).collect(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::config::PeerAddress;
    use crate::control::socket::tests::Fake;
    use crate::control::{AttachCommand, Warnings, socket};

    #[tokio::test]
    async fn commands_reach_the_daemon() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("weave/control.sock");
        let fake = Arc::new(Fake::default());
        tokio::spawn(socket::serve(
            path.clone(),
            fake.clone(),
            Warnings::default(),
        ));
        let client = Client::new(path);
        let peers: Vec<PeerAddress> = vec!["h1".parse().unwrap(), "[fd00::1]:7".parse().unwrap()];
        while let Err(error) = client.get("/healthz").await {
            assert!(matches!(error, CommandError::NotRunning { .. }), "{error}");
            tokio::task::yield_now().await;
        }
        let connect = Command::Connect {
            replace: true,
            peers: peers.clone(),
        };
        print(&connect, false, &client).await.unwrap();
        let forget = Command::Forget { peers };
        print(&forget, true, &client).await.unwrap();
        let asked = [
            r#"{"connect":{"replace":true,"peers":["h1","[fd00::1]:7"]}}"#,
            r#"{"forget":{"peers":["h1","[fd00::1]:7"]}}"#,
        ];
        assert_eq!(*fake.asked.lock().unwrap(), asked);
        let error = client.get("/nonsense").await.unwrap_err().to_string();
        assert!(error.contains("404 Not Found: this daemon"), "{error}");
    }

    #[test]
    fn addresses_are_printed_as_scripts_expect_them() {
        let answer = ["10.32.0.5/12", "10.2.0.1/16"].map(str::to_owned);
        let addresses = Vec::new();
        let hide = Command::Attachments(AttachCommand::Hide { addresses });
        assert_eq!(text(&hide, &answer), "10.32.0.5 10.2.0.1\n");
        assert_eq!(text(&hide, &[]), "");
        assert_eq!(
            text(&Command::Prime, &answer),
            "10.32.0.5/12\n10.2.0.1/16\n"
        );
    }
}
