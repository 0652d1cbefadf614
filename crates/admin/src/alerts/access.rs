//! Decides who may see and silence an alert. The checks block the thread if a backend is asked.

use menzil_core::{Right, Subject};
use menzil_model::fact::ExchangeKind;
use menzil_node::auth::access::{Denial, Owner};
use menzil_node::auth::users::Tag;
use menzil_node::driver::Node;

use super::alert::{Alert, READING};
use super::key::Key;

/// Checks that the user may see an alert. The `monitoring` tag reveals every finding, as it does
/// in `/api/doctor`, but no readings.
pub(crate) fn check_read(node: &Node, user: &Owner, alert: &Alert) -> Result<(), Denial> {
    if alert.kind != READING && user.check_tag(Tag::Monitoring).is_ok() {
        return Ok(());
    }
    check_read_key(user, &alert.key)?;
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
    user.check_can_bind(vhost.as_bytes(), exchange, key.as_bytes())
}

/// Checks that the user may read the object that a key names.
pub(crate) fn check_read_key(user: &Owner, key: &Key) -> Result<(), Denial> {
    let parts = key.parts();
    match parts.as_slice() {
        [scope, vhost, object @ ..] if scope == "vhost" => {
            user.check_vhost_access(vhost.as_bytes())?;
            match subject(object, Right::Read) {
                Some(subject) => user.check(vhost.as_bytes(), subject),
                None => user.check_tag(Tag::Management),
            }
        }
        _ => user.check_tag(Tag::Monitoring),
    }
}

/// Checks that the user may silence every alert that a key covers.
pub(crate) fn check_silence(user: &Owner, key: &Key) -> Result<(), Denial> {
    if let [scope, vhost, object @ ..] = key.parts().as_slice()
        && scope == "vhost"
        && let Some(subject) = subject(object, Right::Configure)
    {
        check_read_key(user, key)?;
        return user.check(vhost.as_bytes(), subject);
    }
    user.check_tag(Tag::Administrator)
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
