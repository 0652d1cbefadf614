//! Asks before a command destroys data.

use std::io::{self, IsTerminal as _, Write as _};

use crate::error::{Error, Exit};
use crate::output::escape_controls;

/// Succeeds if `--yes` was given, or if the user answers the question with yes on a terminal.
pub(crate) fn confirm(question: &str, has_yes_flag: bool) -> Result<(), Error> {
    if has_yes_flag {
        return Ok(());
    }
    let question = escape_controls(question);
    if !io::stdin().is_terminal() {
        return Err(Exit::Usage.with_message(format!(
            "{question} Pass --yes to confirm; nothing was changed"
        )));
    }
    let _ = write!(io::stderr(), "{question} [y/N] ");
    let mut answer = String::new();
    let _ = io::stdin().read_line(&mut answer);
    if matches!(answer.trim().to_lowercase().as_str(), "y" | "yes") {
        return Ok(());
    }
    Err(Exit::Usage.with_message("cancelled; nothing was changed"))
}
