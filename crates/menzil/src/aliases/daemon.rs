//! Starts the server in the background, for `rabbitmq-server -detached` and `mosquitto -d`.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use crate::{EXIT_FAILURE, Failure};

/// The environment variable that marks the background process. That process gets the same
/// arguments, and must not detach again.
const DETACHED_VARIABLE: &str = "_MENZIL_DETACHED";

pub(super) fn is_child() -> bool {
    std::env::var_os(DETACHED_VARIABLE).is_some()
}

/// Runs this command again in the background, and returns when the server is ready or has failed.
/// The log goes to `menzil.log` in `log_directory`. If that file cannot be opened, the log is shown
/// until the server is ready, and discarded afterwards.
pub(super) fn start(log_directory: &Path) -> Result<(), Failure> {
    let path = log_directory.join("menzil.log");
    let log = File::options().append(true).create(true).open(&path);
    let hint = match &log {
        Ok(_) => format!("; see {}", path.display()),
        Err(error) => {
            let path = path.display();
            print_to_stderr(&format!(
                "menzil: warning: cannot open {path}: {error}; the log is discarded after startup"
            ));
            String::new()
        }
    };
    let failed = |error| Failure::new(format!("cannot start the server: {error}"));
    let (reader, writer) = io::pipe().map_err(failed)?;
    let mut child = spawn(writer, log.ok()).map_err(failed)?;
    for line in BufReader::new(reader).lines().map_while(Result::ok) {
        if line.starts_with("menzil ready ") {
            return Ok(());
        }
        print_to_stderr(&line);
    }

    // The pipe closed without the ready line, so the server has failed.
    let code = child
        .wait()
        .map_err(failed)?
        .code()
        .and_then(|code| u8::try_from(code).ok());
    Err(Failure {
        text: format!("the server did not start{hint}"),
        code: code.filter(|code| *code != 0).unwrap_or(EXIT_FAILURE),
    })
}

/// Starts the background process in its own process group. It inherits no standard stream, because
/// a script that reads this command's output would otherwise wait until the server exits.
fn spawn(pipe: io::PipeWriter, log: Option<File>) -> io::Result<Child> {
    let mut words = std::env::args_os();
    let stderr = match log {
        Some(file) => Stdio::from(file),
        None => pipe.try_clone()?.into(),
    };
    Command::new(std::env::current_exe()?)
        .arg0(words.next().unwrap_or_default())
        .args(words)
        .env(DETACHED_VARIABLE, "1")
        .stdin(Stdio::null())
        .stdout(pipe)
        .stderr(stderr)
        .process_group(0)
        .spawn()
}

fn print_to_stderr(line: &str) {
    let _ = writeln!(io::stderr(), "{line}");
}
