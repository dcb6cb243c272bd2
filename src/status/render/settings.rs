//! `weave status settings`: effective and rejected settings.

use super::text::{State, Text, cell, state_cell};
use crate::status::Report;

pub(super) fn settings(report: &Report, text: &mut Text) {
    text.start_table("SETTING  VALUE  SOURCE");
    for setting in &report.settings {
        text.add_row([
            cell(&setting.setting),
            cell(&setting.value),
            cell(setting.source),
        ]);
    }

    text.start_table("REJECTED  VALUE  REASON");
    for rejected in &report.rejected {
        text.add_row([
            state_cell(&rejected.setting, State::Bad),
            cell(rejected.value.as_deref().unwrap_or("-")),
            cell(&rejected.reason),
        ]);
    }
}
