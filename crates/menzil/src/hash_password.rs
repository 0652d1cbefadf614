//! `menzil hash-password`: prints a user entry, with a hashed password, for the configuration file.

use std::collections::BTreeMap;
use std::io::{BufRead as _, IsTerminal as _, Write as _};

use menzil_server::config::{User, users_to_toml};
use menzil_server::{PasswordHash, ScramKeys, Secret};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::cli::HashPasswordArguments;
use crate::{Failure, print};

pub(crate) fn run(arguments: &HashPasswordArguments) -> Result<(), Failure> {
    let password = read_password()?;
    let keys = arguments.scram.then(|| ScramKeys::of(&password));
    let user = User {
        password_hash: PasswordHash::of(&password).map_err(Failure::new)?,
        scram_sha_256: keys.transpose().map_err(Failure::new)?,
        mqtt_only: arguments.mqtt_only,
        tags: arguments.tags.clone(),
    };
    print(&users_to_toml(&BTreeMap::from([(
        arguments.user.clone(),
        user,
    )])));
    Ok(())
}

/// Reads the first line of standard input. On a terminal, prompts twice without echo.
pub(crate) fn read_password() -> Result<Secret, Failure> {
    if !std::io::stdin().is_terminal() {
        return read_line();
    }
    let first = prompt_without_echo("Password: ")?;
    if prompt_without_echo("Repeat password: ")? != first {
        return Err(Failure::new("the passwords do not match"));
    }
    Ok(first)
}

/// Reads a line without echo. Restores the terminal's settings even after an error or a signal.
fn prompt_without_echo(prompt: &str) -> Result<Secret, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(Failure::new)?;
    let terminal = std::io::stdin();
    let original_settings = tcgetattr(&terminal).map_err(Failure::new)?;
    let mut without_echo = original_settings.clone();
    without_echo.local_modes.remove(LocalModes::ECHO);
    let line = runtime.block_on(async {
        // Signals are caught first, so that none can end the process while echo is off.
        let mut interruption = Interruption::new().map_err(Failure::new)?;
        // The prompt goes to standard error, so that the output can be redirected to a file.
        let _ = write!(std::io::stderr(), "{prompt}");
        tcsetattr(&terminal, OptionalActions::Flush, &without_echo).map_err(Failure::new)?;
        let (sender, line) = tokio::sync::oneshot::channel();
        std::thread::spawn(move || sender.send(read_line()));
        tokio::select! {
            line = line => line.map_err(Failure::new)?,
            () = interruption.next() => Err(Failure::interrupted("interrupted")),
        }
    });
    let restored = tcsetattr(&terminal, OptionalActions::Flush, &original_settings);
    let _ = writeln!(std::io::stderr());
    restored.map_err(Failure::new)?;
    line
}

/// The signals that end a program at its prompt.
struct Interruption([Signal; 3]);

impl Interruption {
    fn new() -> std::io::Result<Self> {
        Ok(Self([
            signal(SignalKind::interrupt())?,
            signal(SignalKind::terminate())?,
            signal(SignalKind::quit())?,
        ]))
    }

    async fn next(&mut self) {
        let [interrupt, terminate, quit] = &mut self.0;
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = quit.recv() => {}
        }
    }
}

fn read_line() -> Result<Secret, Failure> {
    let mut line = String::new();
    std::io::stdin()
        .lock()
        .read_line(&mut line)
        .map_err(|error| Failure::new(format!("cannot read the password: {error}")))?;
    let password = line.trim_end_matches(['\r', '\n']);
    if password.is_empty() {
        return Err(Failure::usage(
            "the password is empty; type it, or pass it as one line on standard input",
        ));
    }
    Ok(Secret::new(password))
}
