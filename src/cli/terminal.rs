//! Output helpers that adapt to whether the stream is a terminal.

use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::error::CommandError;
use crate::status::render::Style;

/// Returns the style for standard output, honouring `NO_COLOR` (no-color.org).
pub(super) fn style() -> Style {
    let is_set = |name: &str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    let is_dumb = std::env::var_os("TERM").is_some_and(|term| term == "dumb");

    if io::stdout().is_terminal() && !is_set("NO_COLOR") && !is_dumb {
        Style::Coloured
    } else {
        Style::Plain
    }
}

/// Writes `text` to standard output. A closed pipe, as with `| head`, is not an error.
pub(super) fn print(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error),
        _ => Ok(()),
    }
}

/// Returns `false` once standard output is a pipe whose reader has exited.
pub(super) fn has_reader() -> bool {
    let out = io::stdout();
    // Errors are reported without being requested (poll(2)).
    let mut fds = [PollFd::new(out.as_fd(), PollFlags::empty())];
    poll(&mut fds, PollTimeout::ZERO) != Ok(1)
}

/// Prints notices to standard error.
pub(super) fn notices(notices: Vec<String>) {
    for notice in notices {
        eprintln!("weave: {notice}");
    }
}

/// Prints a progress message to standard error if it is a terminal.
pub(super) fn progress(text: &str) {
    if io::stderr().is_terminal() {
        eprintln!("weave: {text} ...");
    }
}

/// Asks for consent to something that cannot be undone, unless `--yes` has given it.
pub(super) fn confirm_destructive(question: &str, yes: bool) -> Result<(), CommandError> {
    if yes {
        return Ok(());
    }
    if !io::stdin().is_terminal() {
        let text = "nothing was changed: this cannot be undone, and there is no terminal to \
                    confirm it on; pass --yes";
        return Err(CommandError::Usage(text.to_owned()));
    }

    if !confirm(question)? {
        let text = "cancelled; nothing was changed";
        return Err(CommandError::Failed(text.to_owned()));
    }
    Ok(())
}

/// Asks a question on the terminal, as `docker system prune` does. Returns whether the answer is yes.
fn confirm(question: &str) -> io::Result<bool> {
    eprint!("{question} [y/N] ");

    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}

/// Replaces the screen contents with `text`, or appends it if standard output is not a terminal.
pub(super) fn redraw(text: &str) -> io::Result<()> {
    if io::stdout().is_terminal() {
        // Move the cursor home, then erase the rest of each line and of the screen (ECMA-48: CUP,
        // EL, ED).
        print(&format!("\x1b[H{}\x1b[J", text.replace('\n', "\x1b[K\n")))
    } else {
        print(&format!("{text}\n"))
    }
}
