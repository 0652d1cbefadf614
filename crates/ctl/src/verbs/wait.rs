//! Waits for a server that is starting.

use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};

use super::poll_until;
use crate::client::Target;
use crate::error::{Error, Exit};

/// How often the process is checked.
const PROCESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Waits until the server responds. Fails early if the process `pid` exits.
pub(crate) fn wait_for_server(
    target: &Target,
    pid: Option<i32>,
    timeout: Duration,
) -> Result<(), Error> {
    let mut last_error = String::new();
    let is_up = poll_until(timeout, || {
        if let Some(pid) = pid.filter(|pid| has_exited(*pid)) {
            return Err(Exit::Unavailable.with_message(format!("process {pid} is not running")));
        }
        match target.await_server(PROCESS_CHECK_INTERVAL) {
            Err(error) if is_worth_retrying(&error) => {
                last_error = error.to_string();
                Ok(false)
            }
            other => other.map(|_| true),
        }
    })?;
    if !is_up {
        return Err(
            Exit::Timeout.with_message(format!("timed out waiting for the server: {last_error}"))
        );
    }
    Ok(())
}

/// Whether waiting may resolve the error. A denial without an HTTP status comes from the search for
/// a local server, which may have reached another server than the one that is starting.
fn is_worth_retrying(error: &Error) -> bool {
    let is_denied_locally = error.exit == Exit::Denied && error.status.is_none();
    is_denied_locally || matches!(error.exit, Exit::Unavailable | Exit::Timeout)
}

fn has_exited(pid: i32) -> bool {
    Pid::from_raw(pid).is_none_or(|pid| test_kill_process(pid) == Err(Errno::SRCH))
}
