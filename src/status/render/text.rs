//! Formatting of lines and tables, with optional colour. Control characters are replaced in all
//! text, so that it cannot inject terminal escape sequences.

use std::fmt::Display;

use weave_common::text::printable;

use super::Style;

/// The number of spaces between columns.
const COLUMN_GAP: usize = 2;

/// The role of a cell, which determines its colour.
#[derive(Debug, Clone, Copy)]
pub(super) enum State {
    Plain,
    Faint,
    Heading,
    Good,
    Bad,
}

impl State {
    /// Returns the ANSI escape sequence for this role (ECMA-48, "SGR").
    const fn sequence(self) -> &'static str {
        match self {
            Self::Plain => "",
            Self::Faint => "\u{1b}[2m",
            Self::Heading => "\u{1b}[1m",
            Self::Good => "\u{1b}[32m",
            Self::Bad => "\u{1b}[31m",
        }
    }
}

/// A table cell.
#[derive(Debug, Clone)]
pub(super) struct Cell {
    text: String,
    state: State,
}

/// A builder for lines and auto-sized tables. A table may have 100,000 rows.
#[derive(Debug)]
pub(super) struct Text {
    style: Style,
    /// Output so far, excluding the current table.
    text: String,
    headers: Vec<Cell>,
    rows: Vec<Vec<Cell>>,
}

impl Text {
    pub(super) const fn new(style: Style) -> Self {
        Self {
            style,
            text: String::new(),
            headers: Vec::new(),
            rows: Vec::new(),
        }
    }

    pub(super) fn add_line(&mut self, line: impl ToString) {
        self.end_table();
        self.text += &printable(line);
        self.text.push('\n');
    }

    /// Starts a table. Headers are separated by two spaces. A table without rows is omitted.
    pub(super) fn start_table(&mut self, headers: &str) {
        self.end_table();
        self.headers = headers
            .split("  ")
            .map(|header| state_cell(header, State::Heading))
            .collect();
    }

    pub(super) fn add_row(&mut self, cells: impl IntoIterator<Item = Cell>) {
        self.rows.push(cells.into_iter().collect());
    }

    /// Adds a row of the overview: a right-aligned label and its value.
    pub(super) fn add_field(&mut self, label: &str, value: impl ToString, state: State) {
        self.add_row([
            state_cell(format!("{label:>8}:"), State::Heading),
            state_cell(value, state),
        ]);
    }

    /// Ends the current table. The next row starts a new one.
    pub(super) fn end_table(&mut self) {
        let mut lines = std::mem::take(&mut self.rows);
        let headers = std::mem::take(&mut self.headers);
        if lines.is_empty() {
            return;
        }
        if !headers.is_empty() {
            lines.insert(0, headers);
        }

        // A blank line separates the table from what precedes it.
        if !self.text.is_empty() {
            self.text.push('\n');
        }

        let widths = column_widths(&lines);
        for line in &lines {
            self.write_row(line, &widths);
        }
    }

    fn write_row(&mut self, cells: &[Cell], widths: &[usize]) {
        // Padding is written only in front of text, so that no line ends in spaces.
        let mut padding = 0;
        for (cell, width) in cells.iter().zip(widths) {
            if !cell.text.is_empty() {
                self.text.extend(std::iter::repeat_n(' ', padding));
                padding = 0;
                cell.write(&mut self.text, self.style);
            }
            padding += width + COLUMN_GAP - cell.width();
        }
        self.text.push('\n');
    }

    /// Returns the complete output.
    pub(super) fn finish(mut self) -> String {
        self.end_table();
        self.text
    }
}

impl Cell {
    fn width(&self) -> usize {
        self.text.chars().count()
    }

    fn write(&self, text: &mut String, style: Style) {
        let sequence = match style {
            Style::Plain => "",
            Style::Coloured => self.state.sequence(),
        };

        *text += sequence;
        *text += &self.text;
        if !sequence.is_empty() {
            *text += "\u{1b}[0m";
        }
    }
}

/// Returns the width of the widest cell in each column.
fn column_widths(rows: &[Vec<Cell>]) -> Vec<usize> {
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let mut widths = vec![0; columns];
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell.width().max(*width);
        }
    }
    widths
}

/// Returns a cell that shows a dash if there is no value.
pub(super) fn optional<T: ToString>(value: Option<T>) -> Cell {
    match value {
        Some(value) => cell(value),
        None => cell("-"),
    }
}

pub(super) fn cell(text: impl ToString) -> Cell {
    state_cell(text, State::Plain)
}

pub(super) fn state_cell(text: impl ToString, state: State) -> Cell {
    let text = printable(text);
    Cell { text, state }
}

/// Returns a green `yes` or a red `no`.
pub(super) fn yes_or_no(value: bool) -> Cell {
    if value {
        state_cell("yes", State::Good)
    } else {
        state_cell("no", State::Bad)
    }
}

/// Joins the items with spaces.
pub(super) fn list<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    let texts: Vec<_> = items.into_iter().map(|item| item.to_string()).collect();
    texts.join(" ")
}

/// Formats labelled counts, such as `3 found, 1 unknown`.
pub(super) fn counts<T: Display, N: Display>(all: impl IntoIterator<Item = (T, N)>) -> String {
    let texts: Vec<_> = all
        .into_iter()
        .map(|(label, count)| format!("{count} {label}"))
        .collect();
    if texts.is_empty() {
        "none".to_owned()
    } else {
        texts.join(", ")
    }
}
