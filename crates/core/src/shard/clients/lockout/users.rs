//! Remembers who has used each durable queue, so that a lost permission can put the queue on hold.
//! A *reader* is a user who has consumed from the queue or sent `basic.get`.
//!
//! ```text
//! key := queue user...     of a `Catalogued` fact in the section "queue-users"
//! value := byte...         for each user, the flags `READER` and `CONFIGURED`
//! ```
//!
//! A queue that is *on hold* is neither expired nor auto-deleted. A *link* is a shovel or a
//! federation link, and a login is *outdated* if the user's password was cleared after it.

mod refusals;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use menzil_model::{Fact, Name, QueueId};

use super::{key_of_queue, may_be_deleted_when_unused, queue_of_key};
use crate::api::{ChannelKey, Log};
use crate::shard::Shard;

const SECTION: &str = "queue-users";
const READER: u8 = 1;
const CONFIGURED: u8 = 2;

/// The maximum number of users remembered for one queue. A further user replaces the earliest one,
/// preferably one who has not read the queue.
const USERS_MAX: usize = 8;

/// A user who has declared or read a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueUser {
    /// The user's name.
    pub name: Name,
    /// Whether the user has consumed from the queue or sent `basic.get`.
    pub is_reader: bool,
    /// Whether the settings defined the user. This distinguishes a user who was removed from the
    /// settings from a user of an authentication backend.
    pub is_configured: bool,
}

impl QueueUser {
    fn flags(&self) -> u8 {
        let mut flags = 0;
        if self.is_reader {
            flags |= READER;
        }
        if self.is_configured {
            flags |= CONFIGURED;
        }
        flags
    }
}

/// The users of each durable queue, earliest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct QueueUsers {
    /// The lists of users as the journal records them.
    journaled: BTreeMap<QueueId, Arc<[QueueUser]>>,
    /// The lists that have changed since they were journaled. They take precedence over
    /// `journaled`.
    unjournaled: BTreeMap<QueueId, Arc<[QueueUser]>>,
    /// The list that was created last. Consecutive queues with the same users share it.
    latest_list: Arc<[QueueUser]>,
    refusals: refusals::UserRefusals,
    /// The names of the users that the server's settings define.
    configured: Arc<BTreeSet<Name>>,
}

impl Shard {
    /// Records that the channel's user declares or reads a queue.
    #[doc(hidden)]
    pub fn record_queue_user(
        &mut self,
        key: ChannelKey,
        id: QueueId,
        is_reader: bool,
        log: &mut dyn Log,
    ) {
        let Some(queue) = self.queues.by_id.get(&id) else {
            return;
        };
        if !queue.is_durable() || queue.definition.exclusive {
            return;
        }

        let has_expiry = queue.settings.expires.is_some();
        if let Some(connection) = self.clients.connections.get(&key.connection) {
            // The queue is in use again, so its expiry no longer depends on refused requests.
            self.lockout.users.refusals.remove_queue(id);
            // Refusing a user postpones the expiry of the queues that the user has read. A user who
            // now reads a new queue is assumed not to need those queues, so they may expire.
            if is_reader && has_expiry {
                self.lockout
                    .users
                    .mark_overdue_queues_replaced(id, &connection.user);
            }
            self.lockout.users.add(id, &connection.user, is_reader);

            // This client could not log in again after a crash, and the list of outdated logins
            // would be lost, so the queue is put on hold now.
            let is_outdated_reader =
                is_reader && self.lockout.outdated_logins.contains(&key.connection);
            if is_outdated_reader
                && !self.is_user_replaced(&queue.definition.name, &connection.user)
            {
                self.hold_queue(id, log);
            }
            self.journal_queue_users(id, log);
        }
        self.record_link_creator(id, log);
    }

    /// Sets, for each source queue, its *link creator*: a user who defined a link that reads the
    /// queue, and who has permission to read the queue. That user counts as a reader, so a lost
    /// permission is noticed after a restart or a change of leader even if the link has never
    /// consumed.
    #[doc(hidden)]
    pub fn set_link_creators(&mut self, creators: &Arc<BTreeMap<Name, Name>>, log: &mut dyn Log) {
        self.lockout.link_creators = Arc::clone(creators);
        for name in creators.keys() {
            if let Some(id) = self.queue_id(name.as_bytes()) {
                self.record_link_creator(id, log);
            }
        }
    }

    /// Records the creator of a link from this queue, if there is one, as a reader of the queue.
    pub(super) fn record_link_creator(&mut self, id: QueueId, log: &mut dyn Log) {
        if let Some(queue) = self.queues.by_id.get(&id)
            && let Some(creator) = self.lockout.link_creators.get(&queue.definition.name)
            && queue.is_durable()
            && !queue.definition.exclusive
            && !self.lockout.is_on_hold(id)
        {
            self.lockout.users.add(id, creator, true);
            self.journal_queue_users(id, log);
        }
    }

    /// Journals the changed users of a queue that can expire or be auto-deleted.
    pub(crate) fn journal_queue_users(&mut self, id: QueueId, log: &mut dyn Log) {
        let must_journal = self.lockout.journals_holds
            && self
                .queues
                .by_id
                .get(&id)
                .is_some_and(may_be_deleted_when_unused);
        if must_journal
            && let Some(users) = self.lockout.users.unjournaled.get(&id)
            && log.may_grow(0)
        {
            let fact = users_fact(id, users);
            self.journal_without_fsync(log, fact, true);
        }
    }

    /// Returns the users of all durable queues for whom `is_selected` is true, each paired with the
    /// queue's name.
    #[doc(hidden)]
    pub fn queue_users(&self, is_selected: impl Fn(&Name) -> bool) -> Vec<(Name, QueueUser)> {
        let mut found = Vec::new();
        for (id, users) in self.lockout.users.all() {
            for user in users.iter().filter(|user| is_selected(&user.name)) {
                if let Some(queue) = self.queues.by_id.get(id) {
                    found.push((queue.definition.name.clone(), user.clone()));
                }
            }
        }
        found
    }

    /// Puts a queue on hold if this user, who has lost access, has used the queue. The queue
    /// forgets the user, so that one revocation causes one hold.
    #[doc(hidden)]
    pub fn hold_queue_for_user(&mut self, queue: &Name, user: &Name, log: &mut dyn Log) {
        if let Some(id) = self.queue_id(queue.as_bytes())
            && self.lockout.users.remove(id, user)
        {
            self.hold_queue(id, log);
            self.journal_queue_users(id, log);
        }
    }

    /// Removes a user from the users of a queue, without a hold.
    #[doc(hidden)]
    pub fn remove_queue_user(&mut self, queue: &Name, user: &Name, log: &mut dyn Log) {
        if let Some(id) = self.queue_id(queue.as_bytes())
            && self.lockout.users.remove(id, user)
        {
            self.journal_queue_users(id, log);
        }
    }

    /// Whether the user has no consumer on the queue, while a user who is later in the queue's list
    /// has a consumer.
    #[doc(hidden)]
    pub fn is_user_replaced(&self, queue: &Name, user: &Name) -> bool {
        let id = self.queue_id(queue.as_bytes());
        let Some(queue) = id.and_then(|id| self.queues.by_id.get(&id)) else {
            return false;
        };
        let has_consumer = |name: &Name| {
            queue
                .consumers
                .iter_all()
                .filter_map(|recipient| self.clients.consumers.get(&recipient.consumer))
                .filter_map(|consumer| self.clients.connections.get(&consumer.channel.connection))
                .any(|connection| connection.user == *name)
        };
        let users = self.lockout.users.of_queue(queue.definition.id).iter();
        let mut later_users = users.skip_while(|other| other.name != *user);
        !has_consumer(user) && later_users.any(|other| has_consumer(&other.name))
    }

    /// Sets the users that the settings define, for [`QueueUser::is_configured`].
    #[doc(hidden)]
    pub fn set_configured_users(&mut self, names: Arc<BTreeSet<Name>>) {
        self.lockout.users.configured = names;
    }
}

impl QueueUsers {
    fn of_queue(&self, id: QueueId) -> &[QueueUser] {
        match self
            .unjournaled
            .get(&id)
            .or_else(|| self.journaled.get(&id))
        {
            Some(users) => users,
            None => &[],
        }
    }

    fn all(&self) -> impl Iterator<Item = (&QueueId, &Arc<[QueueUser]>)> {
        self.journaled
            .iter()
            .filter(|(id, _)| !self.unjournaled.contains_key(id))
            .chain(&self.unjournaled)
    }

    /// Adds a user to the end of a queue's list. A known user keeps the flags that are already set,
    /// and moves to the end only if a flag is added.
    fn add(&mut self, id: QueueId, name: &Name, is_reader: bool) {
        let current_users = self.of_queue(id);
        let previous = current_users.iter().find(|user| user.name == *name);
        let user = QueueUser {
            name: name.clone(),
            is_reader: is_reader || previous.is_some_and(|user| user.is_reader),
            is_configured: previous.is_some_and(|user| user.is_configured)
                || self.configured.contains(name),
        };
        if previous == Some(&user) {
            return;
        }

        let mut users = current_users.to_vec();
        users.retain(|user| user.name != *name);
        if users.len() >= USERS_MAX {
            let first_non_reader = users.iter().position(|user| !user.is_reader);
            users.remove(first_non_reader.unwrap_or(0));
        }
        users.push(user);
        let users = self.intern_list(users);
        self.unjournaled.insert(id, users);
    }

    /// Removes a user from a queue's list. Returns whether the user was in it.
    fn remove(&mut self, id: QueueId, name: &Name) -> bool {
        let mut users = self.of_queue(id).to_vec();
        let Some(index) = users.iter().position(|user| user.name == *name) else {
            return false;
        };
        users.remove(index);
        let users = self.intern_list(users);
        self.unjournaled.insert(id, users);
        true
    }

    /// Returns the users as a shared list, reusing the latest list if it is equal.
    fn intern_list(&mut self, users: Vec<QueueUser>) -> Arc<[QueueUser]> {
        if *self.latest_list != *users {
            self.latest_list = users.into();
        }
        Arc::clone(&self.latest_list)
    }

    /// Applies a metadata fact, if it lists the users of a queue.
    pub(super) fn apply(&mut self, section: &Name, key: &[Name], value: Option<&[u8]>) {
        if section.as_bytes() == SECTION.as_bytes()
            && let Some(id) = queue_of_key(key)
        {
            let users = key
                .iter()
                .skip(1)
                .zip(value.unwrap_or_default())
                .map(|(name, flags)| QueueUser {
                    name: name.clone(),
                    is_reader: flags & READER != 0,
                    is_configured: flags & CONFIGURED != 0,
                });
            let shared = self.intern_list(users.collect());
            self.journaled.insert(id, shared);
            self.unjournaled.remove(&id);
        }
    }

    pub(super) fn remove_queue(&mut self, id: QueueId) {
        self.refusals.remove_queue(id);
        self.journaled.remove(&id);
        self.unjournaled.remove(&id);
    }

    /// Copies the journaled lists for a checkpoint.
    pub(crate) fn snapshot(&self) -> Self {
        Self {
            journaled: self.journaled.clone(),
            ..Self::default()
        }
    }

    pub(crate) fn write_to_checkpoint(&self, sink: &mut dyn FnMut(&Fact)) {
        for (id, users) in &self.journaled {
            sink(&users_fact(*id, users));
        }
    }
}

fn users_fact(id: QueueId, users: &[QueueUser]) -> Fact {
    let mut key = key_of_queue(id);
    key.extend(users.iter().map(|user| user.name.clone()));
    Fact::Catalogued {
        section: Name::from(SECTION),
        key,
        value: Some(users.iter().map(QueueUser::flags).collect()),
    }
}
