//! Permission checks for objects that handle messages without a client connection (ADR 0019):
//! shovels, federation links, ingest rules, captures of unroutable messages, message traces and
//! queries. Such an object has the permissions of one user, its *owner*.
//!
//! Invariant: the same checks decide whether a definition is accepted and whether it keeps running,
//! and they use the same source of permissions as a connection of that user.
//!
//! A *definition* is the configuration of such an object. Its *creator* is the user name that is
//! stored with it, from which its [`Owner`] is rebuilt after the login has ended.

mod topics;

use std::fmt;
use std::sync::{Arc, OnceLock};

use menzil_core::{Inclusion, Pattern, TopicRights, shared_queue_hint};
use menzil_model::{Escaped, Name};
use tokio::runtime::Handle;

use super::backlog::BacklogAuthority;
use super::{Authority as _, Identity, PermissionCheck, Right, Subject, offline_identity};
use crate::auth::users::{Tag, Users};

/// A user with the current tags and permissions.
pub struct Owner {
    identity: Identity,
    users: Arc<Users>,
    authority: BacklogAuthority,
    topic_rights: OnceLock<Option<TopicRights>>,
    /// What a [`Denial`] calls the user.
    user_label: &'static str,
}

/// Why an [`Owner`] may not do something.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Denial {
    /// A permission is missing; the text names it.
    Refused(String),
    /// The user's authorization backend does not answer.
    Unreachable,
}

impl Owner {
    /// Returns the owner of a stored definition. A definition without a creator belongs to the
    /// administrators, and has all permissions.
    pub fn from_creator(users: &Arc<Users>, creator: Option<&str>) -> Self {
        let user = creator.map(|user| Name::truncated_from(user.as_bytes()));
        let identity = user.map_or_else(Identity::data_dir_owner, |user| {
            offline_identity(users, &user)
        });
        Self {
            user_label: "its creator",
            ..Self::from_identity(users, &identity)
        }
    }

    /// Returns the owner for a user who is logged in. Its checks may block the thread while a
    /// backend is asked, so async tasks must not make them.
    pub fn from_identity(users: &Arc<Users>, identity: &Identity) -> Self {
        Self {
            identity: Identity {
                tags: identity.current_tags(),
                ..identity.clone()
            },
            users: Arc::clone(users),
            authority: BacklogAuthority::new(users, identity),
            topic_rights: OnceLock::new(),
            user_label: "user",
        }
    }

    /// The creator to store with a definition of this user. Only the permissions of users that
    /// Menzil stores can be checked after a login has ended. For a user of another backend, it
    /// returns `None` if that is an administrator, and an error otherwise.
    pub fn creator(&self) -> Result<Option<String>, Denial> {
        let identity = &self.identity;
        // Only an internal login has a fingerprint, and only the catalog reports current tags.
        let has_internal_password = identity.password_fingerprint.is_some();
        if has_internal_password && identity.authority.tags().is_some() {
            return Ok(Some(menzil_model::text_of(identity.name.as_bytes())));
        }
        if self.is_administrator() {
            return Ok(None);
        }
        Err(self.denial(
            "comes from an authentication backend, and this definition outlives the login: \
             use an administrator, or a user that is stored in Menzil",
        ))
    }

    pub fn is_administrator(&self) -> bool {
        self.identity.tags.has(Tag::Administrator)
    }

    /// Whether every permission check in a virtual host passes.
    pub(crate) fn has_full_access(&self, vhost: &[u8]) -> bool {
        self.identity.authority.allows_everything(vhost)
    }

    /// Whether the user may read every queue of a virtual host, including future ones.
    pub(crate) fn can_read_all_queues(&self, vhost: &[u8]) -> bool {
        self.has_full_access(vhost)
            || self.users.with_directory(|directory| {
                let permission = directory.permission(self.identity.name.as_bytes(), vhost);
                permission.is_some_and(|permission| permission.read.matches_everything())
            })
    }

    /// Checks that the user may read every name that a pattern matches, including those of future
    /// objects.
    pub fn check_read_pattern(&self, vhost: &[u8], pattern: &[u8]) -> Result<(), Denial> {
        if self.has_full_access(vhost) {
            return Ok(());
        }
        // The comparison needs the stored permission, so refuse users whose permissions cannot be
        // checked after the login.
        self.creator()?;
        let read = self
            .users
            .with_directory(|directory| {
                let permission = directory.permission(self.identity.name.as_bytes(), vhost);
                permission.map(|permission| permission.read.clone())
            })
            .ok_or_else(|| self.missing_permission(vhost, Subject::VirtualHost))?;
        if read.matches_everything() {
            return Ok(());
        }

        let permitted = if read.matches_nothing() {
            "^$"
        } else {
            read.text()
        };
        let reason = match Inclusion::check(pattern, permitted.as_bytes()) {
            Inclusion::Complete => return Ok(()),
            Inclusion::Counterexample(name) => format!(
                "also matches names such as '{}': narrow it (with ^ and \\.), or extend the \
                 permission with `menzil ctl set_permissions`",
                Escaped(&name)
            ),
            Inclusion::Unknown => "is too complex to compare with it: use the permission's own \
                                   pattern, remove the look-around, or ask an administrator"
                .to_owned(),
        };
        Err(self.denial(format_args!(
            "has the read permission '{permitted}' in vhost '{}', and the pattern {reason}",
            Escaped(vhost)
        )))
    }

    /// Checks that the user may bind with `#` to every exchange whose name a pattern matches.
    pub fn check_reads_all_topics(&self, vhost: &[u8], pattern: &[u8]) -> Result<(), Denial> {
        // Only the exchanges for which the user has topic permissions restrict binding keys.
        let restricted_exchanges: Vec<Name> = self.users.with_directory(|directory| {
            directory
                .catalog
                .topic_permissions
                .iter_prefix(self.identity.name.as_bytes())
                .filter(|([_, topic_vhost, _], _)| topic_vhost.as_bytes() == vhost)
                .map(|([.., exchange], _)| exchange.clone())
                .collect()
        });
        let pattern = Pattern::stored(pattern);
        restricted_exchanges
            .iter()
            .map(Name::as_bytes)
            .filter(|exchange| pattern.is_match(exchange))
            .try_for_each(|exchange| self.check_can_bind(vhost, exchange, b"#"))
    }

    /// Checks that the user may create definitions in a virtual host.
    pub fn check_can_create_definitions(&self, vhost: &[u8]) -> Result<(), Denial> {
        self.check_vhost_access(vhost)?;
        self.check_tag(Tag::Policymaker)
    }

    /// Checks access to a virtual host. An administrator always passes, as in the HTTP API.
    pub fn check_vhost_access(&self, vhost: &[u8]) -> Result<(), Denial> {
        if self.is_administrator() {
            return Ok(());
        }
        self.check(vhost, Subject::VirtualHost)
    }

    pub fn check_tag(&self, tag: Tag) -> Result<(), Denial> {
        if self.identity.tags.has(tag) {
            return Ok(());
        }
        let tag = format!("{tag:?}").to_lowercase();
        Err(self.denial(format_args!(
            "lacks the tag {tag}: add it with `menzil ctl set_user_tags`"
        )))
    }

    /// Checks that the user may bind to an exchange with this binding key.
    pub fn check_can_bind(&self, vhost: &[u8], exchange: &[u8], key: &[u8]) -> Result<(), Denial> {
        self.check(vhost, Subject::exchange(exchange, Right::Read))?;
        let topic = Subject::Topic {
            exchange,
            key,
            right: Right::Read,
        };
        self.check(vhost, topic)
    }

    /// Checks one permission. Blocks the thread if a backend must be asked.
    pub fn check(&self, vhost: &[u8], subject: Subject<'_>) -> Result<(), Denial> {
        let check = PermissionCheck {
            subject,
            ..PermissionCheck::virtual_host(vhost)
        };
        let mut answer = self.authority.try_check(check);
        if answer.is_none()
            && let Ok(runtime) = Handle::try_current()
        {
            answer = runtime.block_on(self.authority.look_up(check));
        }
        match answer {
            Some(true) => Ok(()),
            Some(false) => Err(self.missing_permission(vhost, subject)),
            None => Err(Denial::Unreachable),
        }
    }

    /// Builds a denial that names the user, followed by `reason`.
    pub fn denial(&self, reason: impl fmt::Display) -> Denial {
        Denial::Refused(format!(
            "{} '{}' {reason}",
            self.user_label, self.identity.name
        ))
    }

    /// Builds a denial that names the missing permission and the command that grants it.
    fn missing_permission(&self, vhost: &[u8], subject: Subject<'_>) -> Denial {
        let permission =
            |right: Right, name| format!("{} permission on '{}'", right.name(), Escaped(name));
        let (missing, command) = match subject {
            Subject::VirtualHost => ("access to".to_owned(), "set_permissions"),
            Subject::Queue(name, right) | Subject::Exchange(name, right) => {
                (format!("{} in", permission(right, name)), "set_permissions")
            }
            Subject::Topic {
                exchange,
                key,
                right,
            } => (
                format!(
                    "topic {} of exchange '{}' in",
                    permission(right, key),
                    Escaped(exchange)
                ),
                "set_topic_permissions",
            ),
        };

        let hint = match subject {
            Subject::Queue(name, _) => shared_queue_hint(name),
            Subject::VirtualHost | Subject::Exchange(..) | Subject::Topic { .. } => "",
        };

        let vhost = Escaped(vhost);
        let has_account = self
            .users
            .with_directory(|directory| directory.account(self.identity.name.as_bytes()).is_some());
        if has_account {
            self.denial(format_args!(
                "has no {missing} vhost '{vhost}': grant it with `menzil ctl {command}`{hint}"
            ))
        } else {
            self.denial(format_args!(
                "has no {missing} vhost '{vhost}', and was deleted or is not stored in Menzil"
            ))
        }
    }
}

impl fmt::Display for Denial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Refused(reason) => reason,
            Self::Unreachable => "the authorization backend is unreachable",
        })
    }
}
