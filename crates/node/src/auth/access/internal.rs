//! Permissions of the node's own users. Invariant: every answer comes from the current catalog.

use std::net::IpAddr;
use std::sync::Arc;

use menzil_base::config::Protocol;
use menzil_base::login::LoginRefused;
use menzil_model::Name;
use parking_lot::Mutex;

use super::Identity;
use super::{Authority, AuthorityKind, PermissionCheck, Right, Subject};
use crate::auth::users::Tags;
use crate::auth::users::{UserDirectory, Users};
use crate::metadata::catalog::{Expression, Permission};

/// An authority that allows everything.
pub(super) struct FullAccess;

impl Authority for FullAccess {
    fn try_check(&self, _: PermissionCheck<'_>) -> Option<bool> {
        Some(true)
    }

    fn allows_everything(&self, _: &[u8]) -> bool {
        true
    }
}

/// An authority that answers from the current catalog.
pub(super) struct CatalogAuthority {
    users: Arc<Users>,
    user: Name,
    kind: ClientKind,
    /// The last expression with its variables substituted, cached to avoid compiling it again.
    expanded: Mutex<Option<Expression>>,
}

#[derive(Clone, Copy)]
enum ClientKind {
    User,
    /// The client has the permissions of an anonymous client, which needs no account.
    Anonymous,
}

impl CatalogAuthority {
    fn for_user(users: &Arc<Users>, user: &Name, kind: ClientKind) -> Arc<dyn Authority> {
        Arc::new(Self {
            users: Arc::clone(users),
            user: user.clone(),
            kind,
            expanded: Mutex::default(),
        })
    }

    fn is_anonymous(&self) -> bool {
        matches!(self.kind, ClientKind::Anonymous)
    }

    fn permission<'a>(&self, directory: UserDirectory<'a>, vhost: &[u8]) -> Option<&'a Permission> {
        if self.is_anonymous() {
            directory.anonymous_permission(self.user.as_bytes(), vhost)
        } else {
            directory.permission(self.user.as_bytes(), vhost)
        }
    }

    fn allows(&self, directory: UserDirectory<'_>, check: PermissionCheck<'_>) -> bool {
        let Some(permission) = self.permission(directory, check.vhost) else {
            return false;
        };
        match check.subject {
            Subject::VirtualHost => true,
            Subject::Queue(name, right) | Subject::Exchange(name, right) => {
                permission.allows(right, name)
            }
            Subject::Topic {
                exchange,
                key,
                right,
            } => {
                let entry_key = [self.user.as_bytes(), check.vhost, exchange];
                let Some(topics) = directory.catalog.topic_permissions.get(entry_key) else {
                    // Without topic permissions for the exchange, every key is allowed.
                    return true;
                };
                let expression = if right == Right::Read {
                    &topics.read
                } else {
                    &topics.write
                };
                self.allows_key(expression, check, key)
            }
        }
    }

    /// Whether a topic permission matches a key, after the user name, the virtual host and the
    /// client identifier are substituted for its variables.
    fn allows_key(&self, expression: &Expression, check: PermissionCheck<'_>, key: &[u8]) -> bool {
        if !expression.has_variables() {
            return expression.is_match(key);
        }
        let client_id = check.client_id.filter(|id| id.len() <= Name::BYTES_MAX);
        let expanded =
            expression.expand_variables([Some(self.user.as_bytes()), Some(check.vhost), client_id]);
        let mut cached = self.expanded.lock();
        // An equal expression is kept, because it is already compiled.
        cached.take_if(|cached| *cached != expanded);
        cached.get_or_insert(expanded).is_match(key)
    }
}

impl Authority for CatalogAuthority {
    fn try_check(&self, check: PermissionCheck<'_>) -> Option<bool> {
        Some(
            self.users
                .with_directory(|directory| self.allows(directory, check)),
        )
    }

    fn tags(&self) -> Option<Tags> {
        (!self.is_anonymous()).then(|| self.users.tags(self.user.as_bytes()))
    }

    fn account(&self) -> Option<(&Name, bool)> {
        Some((&self.user, self.is_anonymous()))
    }

    fn encode(&self, out: &mut Vec<u8>) -> Option<AuthorityKind> {
        out.push(self.is_anonymous().into());
        out.extend_from_slice(self.user.as_bytes());
        Some(AuthorityKind::Account)
    }

    fn is_local(&self) -> bool {
        true
    }

    fn allows_everything(&self, vhost: &[u8]) -> bool {
        self.users.with_directory(|directory| {
            // The key of a topic permission is the user, the virtual host and the exchange.
            let mut topics = directory
                .catalog
                .topic_permissions
                .iter_prefix(self.user.as_bytes());
            self.permission(directory, vhost)
                .is_some_and(Permission::is_full_access)
                && topics.all(|([_, topic_vhost, _], _)| topic_vhost.as_bytes() != vhost)
        })
    }

    fn allows_some_name(&self, vhost: &[u8], right: Right) -> bool {
        self.users.with_directory(|directory| {
            self.permission(directory, vhost)
                .is_some_and(|permission| !permission.pattern_for(right).matches_nothing())
        })
    }

    fn allows_every_topic(&self, vhost: &[u8], exchange: &[u8]) -> bool {
        let key = [self.user.as_bytes(), vhost, exchange];
        self.users
            .with_directory(|directory| directory.catalog.topic_permissions.get(key).is_none())
    }
}

/// The inverse of [`Authority::encode`] for [`AuthorityKind::Account`].
pub(crate) fn restore_account(users: &Arc<Users>, encoded: &[u8]) -> Option<Arc<dyn Authority>> {
    let (is_anonymous, user) = encoded.split_first()?;
    let kind = if *is_anonymous == 0 {
        ClientKind::User
    } else {
        ClientKind::Anonymous
    };
    Some(CatalogAuthority::for_user(users, &Name::new(user)?, kind))
}

/// The identity of an internal user who is already authenticated.
pub fn authenticated_identity(
    users: &Arc<Users>,
    user: &[u8],
    from: IpAddr,
    protocol: Protocol,
) -> Result<Identity, LoginRefused> {
    let fingerprint = users
        .password_fingerprint(user)
        .ok_or(LoginRefused::Credentials)?;
    users.check_source_address(user, from)?;
    if !protocol.is_mqtt() && users.is_mqtt_only(user) {
        return Err(LoginRefused::MqttOnly);
    }
    let name = Name::truncated_from(user);
    let authority = CatalogAuthority::for_user(users, &name, ClientKind::User);
    Ok(Identity {
        password_fingerprint: Some(fingerprint),
        ..Identity::new(name, users.tags(user), authority)
    })
}

/// Returns the identity of an MQTT client without a user name, which is listed as `user`. The
/// client has that user's permissions and limits only if `has_user` is true.
pub fn anonymous_identity(users: &Arc<Users>, user: Name, has_user: bool) -> Identity {
    // No user has the empty name.
    let account = if has_user {
        user.clone()
    } else {
        Name::empty()
    };
    let authority = CatalogAuthority::for_user(users, &account, ClientKind::Anonymous);
    Identity {
        is_anonymous: true,
        has_user_limits: has_user,
        ..Identity::new(user, Tags::default(), authority)
    }
}

/// An MQTT client that only its certificate identifies. Like an anonymous client, it is limited
/// by permissions only if a user of that name is created.
pub(crate) fn certificate_identity(users: &Arc<Users>, name: &Name) -> Identity {
    let authority = CatalogAuthority::for_user(users, name, ClientKind::Anonymous);
    Identity {
        is_certificate_only: true,
        ..Identity::new(name.clone(), Tags::default(), authority)
    }
}

/// The identity of an internal user who is not logged in, for permission checks.
pub fn offline_identity(users: &Arc<Users>, user: &Name) -> Identity {
    let authority = CatalogAuthority::for_user(users, user, ClientKind::User);
    Identity::new(user.clone(), Tags::default(), authority)
}
