//! Tracks the last user deletion for which a cluster's virtual host has ended the user's MQTT
//! sessions.
//!
//! Invariant: the deletion's number is written to the log after the records that end the user's
//! sessions, and before any session of a later user with the same name. A new leader therefore
//! applies each deletion exactly once.

use menzil_model::{Fact, Name};

use crate::api::Context;
use crate::shard::Shard;
use crate::{Effects, Log};

/// The name under which the number of the last deletion is stored in the log.
const SECTION: &str = "users-deleted-through";

impl Shard {
    /// The cluster-wide number of the last user deletion for which this shard has ended the user's
    /// MQTT sessions; 0 on a single node.
    pub fn users_deleted_through(&self) -> u64 {
        self.users_deleted_through
    }

    /// Records the number of the last user deletion whose MQTT sessions this shard has ended.
    pub fn set_users_deleted_through(
        &mut self,
        now: u64,
        number: u64,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        self.journal_and_apply(
            &mut Context { now, log, effects },
            user_deletion_fact(number),
            true,
        );
    }
}

pub(crate) fn user_deletion_fact(number: u64) -> Fact {
    Fact::Catalogued {
        section: Name::from(SECTION),
        key: Vec::new(),
        value: Some(number.to_string().into()),
    }
}

/// Decodes the number that [`user_deletion_fact`] stored under this key; `None` for any other
/// key.
pub(crate) fn parse_user_deletion_marker(section: &Name, value: Option<&[u8]>) -> Option<u64> {
    if section.as_bytes() != SECTION.as_bytes() {
        return None;
    }
    str::from_utf8(value?).ok()?.parse().ok()
}
