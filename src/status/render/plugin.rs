//! `weave status plugin`: the network scope and the daemon's sockets.

use super::text::{State, Text, cell, state_cell};
use crate::status::Report;

pub(super) fn plugin(report: &Report, text: &mut Text) {
    text.add_line(match &report.scope {
        Some(scope) => format!(
            "network scope is {}: {} (WEAVE_SCOPE is {})",
            scope.effective, scope.reason, scope.configured
        ),
        None => "network scope is not determined yet".to_owned(),
    });

    match report.mesh.as_ref().map(|mesh| &mesh.listening) {
        Some(Ok(address)) => text.add_line(format!("listening for other hosts on {address}")),
        Some(Err(reason)) => text.add_line(format!("not listening for other hosts: {reason}")),
        None => {}
    }

    for lacking in &report.missing_features {
        text.add_line(format!(
            "this host lacks {}: {}",
            lacking.name, lacking.detail
        ));
    }

    if report.plugin_sockets.is_empty() {
        text.add_line("no plugin sockets: run `weave launch-plugin` to create them");
    }
    text.start_table("SOCKET  STATE");
    for socket in &report.plugin_sockets {
        let state = match &socket.error {
            None => state_cell("listening", State::Good),
            Some(error) => state_cell(format!("not listening: {error}"), State::Bad),
        };
        text.add_row([cell(&socket.path), state]);
    }
}
