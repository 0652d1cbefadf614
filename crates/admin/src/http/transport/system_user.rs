//! Finds the system user at the other end of the socket in the data directory.

use std::fs;

use menzil_node::metadata::catalog::audit::SystemUser;
use tokio::net::UnixStream;

/// The login UID of a process that no login has started.
const NO_LOGIN: u32 = u32::MAX;

pub(crate) async fn from_socket(stream: &UnixStream) -> Option<SystemUser> {
    let peer = stream.peer_cred().ok()?;
    let lookup = tokio::task::spawn_blocking(move || {
        let accounts = fs::read_to_string("/etc/passwd").unwrap_or_default();
        let login = peer
            .pid()
            .and_then(login_uid)
            .filter(|uid| *uid != NO_LOGIN && *uid != peer.uid());
        SystemUser {
            name: name_of(&accounts, peer.uid()),
            login: login.map(|uid| name_of(&accounts, uid)),
        }
    });
    lookup.await.ok()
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
