//! Asks before a command destroys data.

use std::io::{self, IsTerminal as _, Write as _};

use crate::error::{Error, Exit};
use crate::output::escaped;

/// Succeeds if `--yes` was given, or if the user answers the question with yes on a terminal.
pub(crate) fn confirm(question: &str, has_yes_flag: bool) -> Result<(), Error> {
    if has_yes_flag {
        return Ok(());
    }
    let question = escaped(question);
    if !io::stdin().is_terminal() {
        return Err(Exit::Usage.because(format!(
            "{question} Pass --yes to confirm; nothing was changed"
        )));
    }
    let _ = write!(io::stderr(), "{question} [y/N] ");
    let mut answer = String::new();
    let _ = io::stdin().read_line(&mut answer);
    if matches!(answer.trim().to_lowercase().as_str(), "y" | "yes") {
        return Ok(());
    }
    Err(Exit::Usage.because("cancelled; nothing was changed"))
}
