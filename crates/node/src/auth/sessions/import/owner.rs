//! Determines the owner of an imported MQTT session, and what that owner may read.
//!
//! The client is not connected during the import, so this module predicts which listener it will
//! use and which identity it will get there.
//!
//! The *owner* is the user or anonymous client that may resume the session. Its *topic rights*
//! result from applying the listener's topic rules, such as an ACL file, to that client.

use menzil_base::config::{ANONYMOUS, Anonymous, Listener, Protocol};
use menzil_core::{RetainedSource, SessionOwner, TopicRights};
use menzil_model::Name;

use super::request::{Client, Message, Session};
use super::{Failure, Reason, require};
use crate::auth::access::{self, Identity, PermissionCache, PermissionCheck, Right};
use crate::auth::sessions::permissions::Permissions;
use crate::auth::sessions::{anonymous, exchange_override};
use crate::driver::Node;

/// The owner of a session, and what it may read.
pub(super) struct SessionAccess {
    /// The owner, encoded as a session stores it.
    pub(super) owner: Name,
    pub(super) exchange: Option<Name>,
    topic_rights: Option<TopicRights>,
    /// The owner's permissions. It is `None` if the owner has full access, or if an external
    /// backend provides them. Such a backend can be asked only at the client's next login.
    permissions: Option<Permissions>,
}

/// How a listener would identify a client. Earlier variants are preferred when several listeners
/// would admit it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum LoginKind {
    User,
    Certificate,
    Backend,
    Anonymous,
}

/// A listener that would admit the client, and the identity that the client would have there.
struct Admission<'a> {
    login: LoginKind,
    listener: &'a Listener,
    identity: Identity,
}

impl Admission<'_> {
    /// Returns a sort key in which lower values are preferred. Listeners whose mount point is a
    /// prefix of all subscriptions come first.
    fn rank(&self, session: &Session) -> (bool, LoginKind) {
        let is_outside_mount_point = session
            .subscriptions
            .iter()
            .any(|subscription| !subscription.filter.starts_with(&self.listener.mount_point));
        (is_outside_mount_point, self.login)
    }
}

impl SessionAccess {
    pub(super) fn for_bridge() -> Self {
        Self {
            owner: SessionOwner::bridge().encode(),
            exchange: None,
            topic_rights: None,
            permissions: None,
        }
    }

    pub(super) fn for_client(
        node: &Node,
        vhost: &Name,
        listeners: &[Listener],
        session: &Session,
    ) -> Result<Self, Failure> {
        let client = &session.client;
        let Admission {
            login,
            listener,
            identity,
        } = predict_admission(node, listeners, session).map_err(Failure::LeftOut)?;

        // The last name in an entry such as `ldap+internal` is the backend that provides
        // permissions. Only internal permissions can be checked without a login.
        let mut steps = node.settings.auth_backends.iter();
        let is_internal = matches!(login, LoginKind::Certificate | LoginKind::Anonymous)
            || steps.all(|step| step.rsplit('+').next() == Some("internal"));
        let has_vhost_access =
            identity.try_check_permission(PermissionCheck::virtual_host(vhost.as_bytes()));
        require(has_vhost_access || !is_internal, Reason::Denied)?;
        let client_id = client.client_id.as_bytes();
        // The cache is never trimmed, so 0 serves as the current time.
        let cache = PermissionCache::for_user(
            &node.users,
            &identity,
            vhost,
            Some(client_id.to_vec().into()),
            0,
        );

        let uses_anonymous_rules = identity.is_anonymous && identity.unverified_name.is_none();
        let exchange = Name::truncated_from(listener.settings.mqtt_exchange.as_bytes());
        let translation = node.settings.topic_translation();
        Ok(Self {
            owner: anonymous::encode_owner(node, &identity)
                .ok_or(Failure::LeftOut(Reason::Owner))?,
            exchange: exchange_override(&node.settings, listener),
            topic_rights: topic_rights_on_listener(node, listener, client, uses_anonymous_rules),
            permissions: match cache {
                Some(cache) if is_internal => {
                    Some(Permissions::new(cache, exchange, translation, client_id))
                }
                _ => None,
            },
        })
    }

    pub(super) fn may_subscribe(&mut self, filter: &[u8]) -> bool {
        self.topic_rights
            .as_ref()
            .is_none_or(|topic_rights| topic_rights.refusal(filter).is_none())
            && self.permissions.as_mut().is_none_or(|permissions| {
                permissions.check_topic(Right::Read, filter) == Some(true)
            })
    }

    pub(super) fn may_receive(&self, topic: &[u8]) -> bool {
        self.topic_rights
            .as_ref()
            .is_none_or(|topic_rights| topic_rights.may_read(topic))
    }
}

/// The MQTT listeners through which clients can reach the virtual host.
pub(super) fn listeners_for_vhost(node: &Node, vhost: &Name) -> Vec<Listener> {
    let mut listeners = node.settings.listeners().unwrap_or_default();
    listeners.retain(|listener| {
        let listener_vhost = listener.settings.mqtt_virtual_host.as_bytes();
        matches!(listener.protocol, Protocol::Mqtt | Protocol::MqttWs)
            && (listener_vhost.is_empty() || listener_vhost == vhost.as_bytes())
    });
    // Disabled listeners are kept if there are no others, because the leader in a cluster may serve
    // only clients that other nodes have accepted.
    let is_enabled = |listener: &Listener| listener.address.to_string() != "off";
    if listeners.iter().any(is_enabled) {
        listeners.retain(is_enabled);
    }
    listeners
}

/// Returns the publisher of a retained message, on a listener whose rules still let it publish. Mosquitto
/// withholds the message if there is none.
pub(super) fn find_source(
    node: &Node,
    listeners: &[Listener],
    client: &Client,
    message: &Message,
) -> Result<RetainedSource, Failure> {
    let is_anonymous = client.user.is_empty();
    let may_publish = |listener: &&Listener| {
        topic_rights_on_listener(node, listener, client, is_anonymous)
            .is_none_or(|topic_rights| topic_rights.may_write(message.topic.as_bytes()))
    };
    let listener = listeners_for_port(listeners, client.port)
        .find(may_publish)
        .ok_or(Failure::LeftOut(Reason::Publisher))?;
    let owner = if is_anonymous {
        SessionOwner::Anonymous(Name::truncated_from(anonymous_name(listener).as_bytes()))
    } else {
        SessionOwner::User(Name::truncated_from(client.user.as_bytes()))
    };
    Ok(RetainedSource {
        client_id: client.client_id.clone().into(),
        user: owner
            .encode_with_listener(listener.scope.as_bytes())
            .unwrap_or_else(|| owner.encode()),
    })
}

/// Chooses a listener by the client's port or, if that is ambiguous, by the import's default port.
fn predict_admission<'a>(
    node: &Node,
    listeners: &'a [Listener],
    session: &Session,
) -> Result<Admission<'a>, Reason> {
    let choose_by_port = |port| choose_listener(node, listeners_for_port(listeners, port), session);
    match choose_by_port(session.client.port) {
        Err(Reason::Listener) => {
            choose_by_port(session.client.default_port).map_err(|_| Reason::Listener)
        }
        result => result,
    }
}

/// Returns the listeners on `port`, or all listeners if none has that port. Port 0 means unknown.
fn listeners_for_port(listeners: &[Listener], port: u16) -> impl Iterator<Item = &Listener> {
    let suffix = format!(":{port}");
    let has_port = move |listener: &Listener| {
        port != 0
            && listener
                .address
                .to_string()
                .split(',')
                .any(|address| address.ends_with(&suffix))
    };
    let is_port_known = listeners.iter().any(&has_port);
    listeners
        .iter()
        .filter(move |listener| !is_port_known || has_port(listener))
}

/// Chooses the listener of a session, which Mosquitto does not store for an offline client. It
/// fails if equally ranked listeners have different users or rules, because a guess could give the
/// session to another user with the same name.
fn choose_listener<'a>(
    node: &Node,
    listeners: impl Iterator<Item = &'a Listener>,
    session: &Session,
) -> Result<Admission<'a>, Reason> {
    let user = session.client.user.as_bytes();
    let mut admitted: Vec<_> = listeners
        .filter_map(|listener| {
            let (login, mut identity) = predict_identity(node, listener, user)?;
            identity.listener_scope = Name::truncated_from(listener.scope.as_bytes());
            Some(Admission {
                login,
                listener,
                identity,
            })
        })
        .collect();
    admitted.sort_by_key(|admission| admission.rank(session));

    let mut candidates = admitted.into_iter();
    let best = candidates.next().ok_or(Reason::Owner)?;
    let settings = &best.listener.settings;
    let users = node.users.table();
    for other in candidates {
        if other.rank(session) != best.rank(session) {
            continue;
        }
        let scopes = [
            best.listener.scope.as_bytes(),
            other.listener.scope.as_bytes(),
        ];
        let other_settings = &other.listener.settings;
        let has_same_rules = other_settings.mqtt_acl_file == settings.mqtt_acl_file
            && other_settings.mqtt_dynamic_security_file == settings.mqtt_dynamic_security_file;
        if users.has_name_conflict(user, scopes) || !has_same_rules {
            return Err(Reason::Listener);
        }
    }
    Ok(best)
}

/// The identity that a successful login under this name would have.
fn predict_identity(
    node: &Node,
    listener: &Listener,
    user: &[u8],
) -> Option<(LoginKind, Identity)> {
    let settings = &listener.settings;
    let users = &node.users;
    let anonymous = (settings.mqtt_anonymous != Anonymous::Never).then(|| {
        anonymous::identity(
            node,
            Name::truncated_from(anonymous_name(listener).as_bytes()),
        )
    });
    if user.is_empty() {
        return Some((LoginKind::Anonymous, anonymous?));
    }

    let name = Name::new(user)?;
    let takes_any_name = settings.mqtt_certificate_login && settings.mqtt_certificate_any_user;
    let is_other_listener_user = users
        .table()
        .is_other_listener_user(user, listener.scope.as_bytes());
    let user_exists = users.password_fingerprint(user).is_some();
    if user_exists && (takes_any_name || !is_other_listener_user) {
        return Some((LoginKind::User, access::offline_identity(users, &name)));
    }
    if takes_any_name {
        return Some((
            LoginKind::Certificate,
            access::certificate_identity(users, &name),
        ));
    }

    let has_backend = node
        .settings
        .auth_backends
        .iter()
        .any(|step| step != "internal");
    match anonymous {
        Some(identity) if settings.mqtt_unverified_users => Some((
            LoginKind::Anonymous,
            anonymous::with_unverified_name(node, identity, user)?,
        )),
        Some(identity) if settings.mqtt_unknown_as_anonymous => {
            Some((LoginKind::Anonymous, identity))
        }
        Some(_) | None => {
            has_backend.then(|| (LoginKind::Backend, access::offline_identity(users, &name)))
        }
    }
}

/// The name under which a listener lists anonymous clients.
fn anonymous_name(listener: &Listener) -> &str {
    match listener.settings.mqtt_anonymous_user.as_str() {
        "" => ANONYMOUS,
        name => name,
    }
}

fn topic_rights_on_listener(
    node: &Node,
    listener: &Listener,
    client: &Client,
    is_anonymous: bool,
) -> Option<TopicRights> {
    let user = if is_anonymous {
        anonymous_name(listener)
    } else {
        client.user.as_str()
    };
    let rules = node.topic_rules.lock().clone()?;
    let scope = listener.scope.as_bytes();
    let client_id = client.client_id.as_bytes();
    rules.client_rights(scope, client_id, user.as_bytes(), is_anonymous)
}
