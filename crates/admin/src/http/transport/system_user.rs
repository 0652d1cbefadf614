//! Finds the system user at the other end of the socket in the data directory, or of this process.

use std::fs;

use menzil_model::Name;
use menzil_node::metadata::catalog::audit::{Actor, RESTORE, SystemUser};
use rustix::process::{geteuid, getpid};
use tokio::net::UnixStream;

/// The login UID of a process that no login has started.
const NO_LOGIN: u32 = u32::MAX;

pub(crate) async fn from_socket(stream: &UnixStream) -> Option<SystemUser> {
    let peer = stream.peer_cred().ok()?;
    let lookup = tokio::task::spawn_blocking(move || look_up(peer.uid(), peer.pid()));
    lookup.await.ok()
}

/// This process, as the author of a restore in the audit trail.
pub fn restoring_actor() -> Actor {
    let pid = getpid().as_raw_nonzero().get();
    Actor {
        user: Name::from("menzil"),
        protocol: Some(RESTORE),
        address: None,
        system_user: Some(look_up(geteuid().as_raw(), Some(pid))),
    }
}

fn look_up(uid: u32, pid: Option<i32>) -> SystemUser {
    let accounts = fs::read_to_string("/etc/passwd").unwrap_or_default();
    let login = pid
        .and_then(login_uid)
        .filter(|login| *login != NO_LOGIN && *login != uid);
    SystemUser {
        name: name_of(&accounts, uid),
        login: login.map(|uid| name_of(&accounts, uid)),
    }
}

/// Returns the user who logged in. Linux keeps this UID across `sudo` and `su`.
fn login_uid(pid: i32) -> Option<u32> {
    let text = fs::read_to_string(format!("/proc/{pid}/loginuid")).ok()?;
    text.trim().parse().ok()
}

/// Returns the user's name in `passwd(5)`, or else the UID as text.
fn name_of(accounts: &str, uid: u32) -> String {
    let uid = uid.to_string();
    let account = accounts
        .lines()
        .find(|line| line.split(':').nth(2) == Some(uid.as_str()));
    let name = account.and_then(|line| line.split(':').next());
    name.map_or(uid, str::to_owned)
}
