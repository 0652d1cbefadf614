//! `menzil ctl`, and the parsing of the command line.

use std::ffi::OsString;

use clap::Parser as _;
use menzil_ctl::{Arguments, Exit};

use crate::cli::Cli;
use crate::lines::without_password;
use crate::{Failure, hash_password};

/// Parses the command line. An error ends the process. For `menzil ctl`, the exit code is then the
/// one that rabbitmqctl uses.
pub(crate) fn parse() -> Cli {
    let mut words: Vec<OsString> = std::env::args_os().collect();
    let is_ctl = words.get(1).is_some_and(|word| word == "ctl");
    if is_ctl {
        let first_argument_index = 2;
        translate_help(&mut words, first_argument_index);
    }
    // `menzil server` has its own small parser, because building the parser of all commands would
    // delay the start and use memory. Errors and help fall through to the full parser.
    if words.get(1).is_some_and(|word| word == "server")
        && let Ok(ServerCommandLine { arguments }) =
            ServerCommandLine::try_parse_from(words.iter().skip(1))
    {
        let command = crate::cli::Command::Server(arguments);
        return Cli { command };
    }
    Cli::try_parse_from(&words).unwrap_or_else(|error| {
        if error.use_stderr() && is_ctl {
            // The error cannot be reported if standard error is closed.
            let _ = error.print();
            std::process::exit(Exit::Usage as i32);
        }
        if words
            .iter()
            .any(|word| word == "publish" || word == "consume" || word == "migrate")
        {
            // The error may quote a misplaced URL, so parse again with the passwords removed.
            let redacted_words = words
                .iter()
                .map(|word| without_password(&word.to_string_lossy()));
            Cli::try_parse_from(redacted_words)
                .err()
                .unwrap_or(error)
                .exit()
        }
        error.exit()
    })
}

/// Turns `help --list-commands` into a command, because the parser's own `help` takes no flags.
/// The command and its flags begin at the index `start`.
pub(crate) fn translate_help(words: &mut Vec<OsString>, start: usize) {
    const FLAG: &str = "--list-commands";
    let has_flag = words.iter().any(|word| word == FLAG);
    let command = words
        .iter_mut()
        .skip(start)
        .find(|word| !word.as_encoded_bytes().starts_with(b"-"));
    if let Some(command) = command.filter(|word| has_flag && **word == "help") {
        *command = "list_commands".into();
        words.retain(|word| word != FLAG);
    }
}

#[derive(clap::Parser)]
struct ServerCommandLine {
    #[command(flatten)]
    arguments: crate::cli::ServerArguments,
}

pub(crate) fn run(arguments: Arguments) -> Result<(), Failure> {
    menzil_ctl::run(arguments, ask_password).map_err(|error| Failure {
        text: error.to_string(),
        code: error.exit as u8,
    })
}

fn ask_password() -> Result<String, String> {
    let password = hash_password::read_password().map_err(|failure| failure.text)?;
    Ok(String::from_utf8_lossy(password.reveal()).into_owned())
}
