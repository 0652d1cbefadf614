//! Decides who may see and silence an alert. The checks block the thread if a backend is asked.

use std::cell::RefCell;
use std::collections::BTreeMap;

use menzil_core::{Right, Subject};
use menzil_model::fact::ExchangeKind;
use menzil_node::auth::access::{Denial, Identity, Owner};
use menzil_node::auth::users::Tag;
use menzil_node::driver::Node;

use super::alert::{Alert, READING, json_name};
use super::key::{Key, PARTS_MAX};
use crate::finding::KINDS_WITH_DEVICES;

/// The rights of one user, for one request or one batch of messages. A backend's answers are
/// reused, but its failures are not.
pub(crate) struct Access {
    user: Owner,
    answers: RefCell<BTreeMap<String, Result<(), Denial>>>,
}

/// How much of an alert a user may see.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Visibility {
    Full,
    /// The text must not name devices, fields or the objects of a summary.
    Redacted,
    Hidden,
}

impl Access {
    pub(crate) fn new(node: &Node, identity: &Identity) -> Self {
        Self {
            user: Owner::from_identity(&node.users, identity),
            answers: RefCell::default(),
        }
    }

    /// The `monitoring` tag reveals every finding, as it does in `/api/doctor`, but nothing of a
    /// collection's contents. Fails only if a backend does not answer.
    pub(crate) fn visibility(&self, node: &Node, alert: &Alert) -> Result<Visibility, Denial> {
        let is_monitored = alert.kind != READING && self.is_monitor();
        let names_devices = || {
            KINDS_WITH_DEVICES
                .iter()
                .any(|kind| json_name(kind) == alert.kind)
        };
        if alert.is_summary() && !is_monitored && is_allowed(self.check_read(node, alert))? {
            Ok(Visibility::Redacted)
        } else if (is_monitored && !names_devices()) || is_allowed(self.check_read(node, alert))? {
            Ok(Visibility::Full)
        } else if is_monitored {
            Ok(Visibility::Redacted)
        } else {
            Ok(Visibility::Hidden)
        }
    }

    pub(crate) fn may_read_collection(&self, vhost: &str, name: &str) -> Result<bool, Denial> {
        is_allowed(self.check_read_key(&Key::new(&["vhost", vhost, "collection", name])))
    }

    pub(crate) fn may_see_silence(&self, key: &Key) -> Result<bool, Denial> {
        let names_device = key.parts().len() == PARTS_MAX;
        Ok((self.is_monitor() && !names_device) || is_allowed(self.check_read_key(key))?)
    }

    pub(crate) fn may_silence(&self, key: &Key) -> Result<bool, Denial> {
        is_allowed(self.check_silence(key))
    }

    /// Checks that the user may silence every alert that a key covers.
    pub(crate) fn check_silence(&self, key: &Key) -> Result<(), Denial> {
        if let [scope, vhost, object @ ..] = key.parts().as_slice()
            && scope == "vhost"
            && let Some(subject) = subject(object, Right::Configure)
        {
            self.check_read_key(key)?;
            return self.check(vhost, subject);
        }
        self.user.check_tag(Tag::Administrator)
    }

    /// Checks that the user may read an alert's object and its routing key.
    fn check_read(&self, node: &Node, alert: &Alert) -> Result<(), Denial> {
        self.check_read_key(&alert.key)?;
        if alert.details.client_id.is_some() {
            self.user.check_tag(Tag::Monitoring)?;
        }
        let (Some(vhost), Some(key)) = (&alert.vhost, &alert.details.routing_key) else {
            return Ok(());
        };
        let exchange = alert.object.as_bytes();
        let kind = node.shards.get(vhost.as_bytes()).and_then(|shard| {
            shard.inspect(|shard| Some(shard.topology().exchange(exchange)?.routes_as()))
        });
        if kind.is_some_and(|kind| kind != ExchangeKind::Topic) {
            return Ok(());
        }
        self.user
            .check_can_bind(vhost.as_bytes(), exchange, key.as_bytes())
    }

    /// Checks that the user may read the object that a key names.
    fn check_read_key(&self, key: &Key) -> Result<(), Denial> {
        let parts = key.parts();
        // Only the `monitoring` tag reveals the sessions and topics of other users.
        let is_mqtt = parts
            .get(2)
            .is_some_and(|part| part == "mqtt_session" || part == "mqtt_topic");
        match parts.as_slice() {
            [scope, vhost, object @ ..] if scope == "vhost" && !is_mqtt => {
                if !self.user.is_administrator() {
                    self.check(vhost, Subject::VirtualHost)?;
                }
                match subject(object, Right::Read) {
                    Some(subject) => self.check(vhost, subject),
                    None => self.user.check_tag(Tag::Management),
                }
            }
            _ => self.user.check_tag(Tag::Monitoring),
        }
    }

    fn check(&self, vhost: &str, subject: Subject<'_>) -> Result<(), Denial> {
        let mut answers = self.answers.borrow_mut();
        let answer = answers
            .entry(format!("{vhost:?} {subject:?}"))
            .or_insert(Err(Denial::Unreachable));
        if *answer == Err(Denial::Unreachable) {
            *answer = self.user.check(vhost.as_bytes(), subject);
        }
        answer.clone()
    }

    fn is_monitor(&self) -> bool {
        self.user.check_tag(Tag::Monitoring).is_ok()
    }
}

/// Fails if the check is undecided, so that an unreachable backend hides no alerts.
fn is_allowed(check: Result<(), Denial>) -> Result<bool, Denial> {
    match check {
        Ok(()) => Ok(true),
        Err(Denial::Refused(_)) => Ok(false),
        Err(denial @ Denial::Unreachable) => Err(denial),
    }
}

/// Returns the subject for an object's type and name, if permissions apply to that type.
fn subject(object: &[String], right: Right) -> Option<Subject<'_>> {
    let name = object.get(1)?.as_bytes();
    match object.first()?.as_str() {
        "queue" | "collection" => Some(Subject::Queue(name, right)),
        "exchange" => Some(Subject::Exchange(name, right)),
        _ => None,
    }
}
