//! The Menzil broker.

mod aliases;
mod backup;
mod bench;
mod cli;
mod cluster;
mod ctl;
mod demo;
mod explain;
mod hash_password;
mod journal;
mod lines;
mod manual;
mod migrate;
mod recover;
mod server;
mod tls;

use std::io::Write as _;
use std::process::ExitCode;

/// The exit code for invalid arguments or settings.
const EXIT_USAGE: u8 = 2;
/// A signal ended the command. Shells use this code for SIGINT.
const EXIT_INTERRUPTED: u8 = 130;
/// The exit code for all other failures.
const EXIT_FAILURE: u8 = 1;

/// The error message and exit code of a failed command.
pub(crate) struct Failure {
    text: String,
    code: u8,
}

impl Failure {
    fn usage(text: impl std::fmt::Display) -> Self {
        Self {
            text: text.to_string(),
            code: EXIT_USAGE,
        }
    }

    fn interrupted(text: impl std::fmt::Display) -> Self {
        Self {
            text: text.to_string(),
            code: EXIT_INTERRUPTED,
        }
    }

    fn new(text: impl std::fmt::Display) -> Self {
        Self {
            text: text.to_string(),
            code: EXIT_FAILURE,
        }
    }
}

fn main() -> ExitCode {
    menzil_ctl::set_settings_reader(server::configured_data_dir);
    menzil_ctl::set_env_file_reader(aliases::rabbitmq_server::data_dir);
    if let Some(result) = aliases::run() {
        return exit_code(result);
    }
    let result = match ctl::parse().command {
        cli::Command::Server(arguments) => server::run(&arguments, &aliases::Launcher::menzil()),
        cli::Command::Demo(arguments) => demo::run(&arguments),
        cli::Command::Ctl(arguments) => ctl::run(*arguments),
        cli::Command::Top(arguments) => top(arguments),
        cli::Command::Publish(arguments) => lines::publish::run(&arguments),
        cli::Command::Consume(arguments) => lines::consume::run(&arguments),
        cli::Command::Messages(arguments) => arguments.run().map_err(Failure::new),
        cli::Command::Backup(arguments) => backup::backup(&arguments),
        cli::Command::Restore(arguments) => backup::restore(&arguments),
        cli::Command::Completions { shell } => manual::completions(shell),
        cli::Command::Man => manual::man(),
        cli::Command::Bench(arguments) => bench::run(arguments.words),
        cli::Command::Trace(command) => command.run().map_err(Failure::new),
        cli::Command::Remote(command) => command.run().map_err(Failure::new),
        cli::Command::Audit(arguments) => arguments.run().map_err(Failure::new),
        cli::Command::Explain(command) => explain::run(&command),
        cli::Command::Migrate(arguments) => migrate::run(&arguments),
        cli::Command::Journal(command) => journal::run(&command),
        cli::Command::Cluster(command) => cluster::run(&command),
        cli::Command::Tls(command) => tls::run(&command),
        cli::Command::HashPassword(arguments) => hash_password::run(&arguments),
    };
    exit_code(result)
}

fn exit_code(result: Result<(), Failure>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            // The error cannot be reported if standard error is closed.
            let _ = writeln!(std::io::stderr(), "menzil: {}", failure.text);
            ExitCode::from(failure.code)
        }
    }
}

fn top(arguments: menzil_ctl::Top) -> Result<(), Failure> {
    arguments.run().map_err(|error| {
        if error.exit == menzil_ctl::Exit::Usage {
            Failure::usage(error)
        } else {
            Failure::new(error)
        }
    })
}

/// Prints to standard output, and ignores errors such as a closed pipe.
pub(crate) fn print(text: &str) {
    let mut out = std::io::stdout().lock();
    let _ = out.write_all(text.as_bytes());
    let _ = out.flush();
}
