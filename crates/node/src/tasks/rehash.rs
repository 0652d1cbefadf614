//! Rehashes passwords for `password_rehash`, one at a time.
//!
//! Invariant: a password that was changed in the meantime is not overwritten.

use std::sync::Arc;

use menzil_base::password::StoredPassword;
use menzil_base::{Secret, log};
use menzil_model::Name;

use crate::auth::users::PasswordFingerprint;
use crate::driver::Node;
use crate::metadata::catalog::User;
use crate::metadata::changes::{self, ChangeError};

/// Rehashes the queued passwords until the server stops.
pub(crate) async fn rehash_loop(node: Arc<Node>) {
    let mut stopping = node.stopping.subscribe();
    while !*stopping.borrow() {
        let Some((name, (password, fingerprint))) =
            node.backends.rehash_queue().waiting.lock().pop_first()
        else {
            tokio::select! {
                () = node.backends.rehash_queue().password_added.notified() => {}
                _ = stopping.changed() => {}
            }
            continue;
        };
        let node = Arc::clone(&node);
        let task =
            tokio::task::spawn_blocking(move || rehash(&node, &name, &password, fingerprint));
        if let Ok(Err(error)) = task.await {
            log::warn(
                "cannot rehash a password; keeping the previous hash",
                &[("why", &error.to_string())],
            );
        }
    }
}

fn rehash(
    node: &Node,
    name: &Name,
    password: &Secret,
    fingerprint: Option<PasswordFingerprint>,
) -> Result<(), ChangeError> {
    let password = StoredPassword::from_password(password, node.settings.password_hashing)?;
    changes::change_catalog(node, name, |draft| {
        // The user's password may have been changed meanwhile.
        if let Some(user) = draft.catalog.users.get([name]).cloned()
            && node.users.password_fingerprint(name.as_bytes()) == fingerprint
        {
            draft
                .catalog
                .users
                .set([name.clone()], User { password, ..user });
        }
        Ok(())
    })
}
