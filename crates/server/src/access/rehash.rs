//! The setting `password_rehash`: a login is the one moment at which a password is known.

use std::collections::BTreeMap;
use std::sync::Arc;

use menzil_model::Name;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::Identity;
use crate::catalog::{self, ChangeError, User};
use crate::driver::Node;
use crate::users::{Account, Stamp, StoredPassword};
use crate::{Secret, log};

/// Passwords that wait to be hashed anew, one at a time. No login waits for that.
#[derive(Default)]
pub(crate) struct Rehashes {
    waiting: Mutex<BTreeMap<Name, (Secret, Option<Stamp>)>>,
    came: Notify,
}

/// That password has let that user in. One that finds no place has its turn at another login.
pub(super) fn offer(node: &Node, identity: &Identity, password: Secret) {
    let is_of_other_kind = node.users.look(|all| {
        matches!(all.account(identity.name.as_bytes()), Some(Account::Catalog(user)) if user.password.hashing() != node.settings.password_hashing)
    });
    let mut waiting = node.rehashes.waiting.lock();
    if is_of_other_kind && waiting.len() < WAITING_MAX {
        waiting.insert(identity.name.clone(), (password, identity.stamp));
        node.rehashes.came.notify_one();
    }
}

/// Runs until the server stops.
pub(crate) async fn rehash_loop(node: Arc<Node>) {
    let mut stopping = node.stopping.subscribe();
    while !*stopping.borrow() {
        let Some((name, (password, stamp))) = node.rehashes.waiting.lock().pop_first() else {
            tokio::select! {
                () = node.rehashes.came.notified() => {}
                _ = stopping.changed() => {}
            }
            continue;
        };
        let node = Arc::clone(&node);
        let done = tokio::task::spawn_blocking(move || rehash(&node, &name, &password, stamp));
        if let Ok(Err(why)) = done.await {
            log::warn(
                "a password keeps its hash for now",
                &[("why", &why.to_string())],
            );
        }
    }
}

fn rehash(
    node: &Node,
    name: &Name,
    password: &Secret,
    stamp: Option<Stamp>,
) -> Result<(), ChangeError> {
    let password = StoredPassword::of(password, node.settings.password_hashing)?;
    catalog::change(node, name, |draft| {
        // It may have been given another password meanwhile.
        if let Some(user) = draft.catalog.users.get([name]).cloned()
            && node.users.stamp(name.as_bytes()) == stamp
        {
            draft
                .catalog
                .users
                .set([name.clone()], User { password, ..user });
        }
        Ok(())
    })
}

const WAITING_MAX: usize = 128;
