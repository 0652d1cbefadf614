//! Finds unused queues and MQTT sessions that are kept from expiring. The broker puts such an
//! object *on hold* when its client has been cut off, for example by a lost permission, so that the
//! messages are still there when the client returns.
//!
//! A *finding* describes a problem and suggests a fix. [`Host`] is the virtual host that is being
//! checked.

use menzil_core::Shard;
use menzil_model::{Name, QueueId, text_of};

use super::Host;
use super::finding::{Finding, Kind, ObjectType};
use super::report::Report;
use super::words::{format_count, quoted, shell_quote, vhost_option};

pub(super) fn examine(host: &Host<'_>, report: &mut Report) {
    for id in host.shard.inspect(Shard::protected_queues) {
        let Some(name) = host.shard.inspect(|shard| name_if_unused(shard, id)) else {
            continue;
        };
        report.add_lazily(Kind::OnHold, host.audience(), name.as_bytes(), || {
            queue_finding(host, id).or_else(|| session_finding(host, id))
        });
    }
}

/// An ID belongs either to a queue or to an MQTT session.
fn name_if_unused(shard: &Shard, id: QueueId) -> Option<String> {
    if let Some(client) = shard.session_client(id) {
        let session = shard.view_session(&client.client_id)?;
        return session
            .connection
            .is_none()
            .then(|| text_of(&session.client_id));
    }
    let queue = shard.view_queue_by_id(id)?;
    (queue.consumers == 0).then(|| text_of(queue.definition.name.as_bytes()))
}

fn queue_finding(host: &Host<'_>, id: QueueId) -> Option<Finding> {
    let queue = host.shard.inspect(|shard| shard.view_queue_by_id(id))?;
    let name = &queue.definition.name;
    if !queue.is_on_hold {
        return Some(overdue_queue_finding(host, name));
    }
    let text = format!(
        "Queue {} is on hold with {}, because a client lost a permission or reached a limit, the \
         disk was full or a link may return to it. It is neither expired nor auto-deleted, so it \
         can grow.",
        quoted(name),
        format_count(queue.ready + queue.unsettled, "message"),
    );
    let fix = format!(
        "Restore the permission or the link, or raise the limit, and start a consumer, which ends \
         the hold. If no consumer will return, run `menzil ctl delete_queue{} {}`, which \
         deletes its messages.",
        vhost_option(&host.shard.name),
        shell_quote(name),
    );
    Some(Finding::for_queue(Kind::OnHold, name, text, fix))
}

/// Describes an unused queue that is not on hold but has not expired. The broker restarts the
/// queue's expiry whenever it refuses a user who has read from the queue.
fn overdue_queue_finding(host: &Host<'_>, name: &Name) -> Finding {
    let text = format!(
        "Queue {} is unused but has not expired, because a permission or a limit refuses a user \
         who has read it. Each refusal restarts its expiry, so it can grow.",
        quoted(name),
    );
    let fix = format!(
        "Find the refused client in the log, and permit or stop it. If no consumer will return, \
         run `menzil ctl delete_queue{} {}`, which deletes its messages.",
        vhost_option(&host.shard.name),
        shell_quote(name),
    );
    Finding::for_queue(Kind::OnHold, name, text, fix)
}

fn session_finding(host: &Host<'_>, id: QueueId) -> Option<Finding> {
    let session = host
        .shard
        .inspect(|shard| shard.view_session(&shard.session_client(id)?.client_id))?;
    let shared = match host
        .shard
        .inspect(|shard| shard.shared_backlog_of(&session.client_id))
    {
        0 => String::new(),
        messages => format!(
            " and {} in shared subscriptions that have no other member",
            format_count(messages, "message")
        ),
    };
    let text = format!(
        "The MQTT session of client {} is on hold with {}{shared}, because its user lost a \
         permission or its login. It does not expire.",
        quoted(&session.client_id),
        format_count(session.ready, "message"),
    );
    let fix = format!(
        "Restore the user's access and let the client connect, which ends the hold. If it will not \
         return, run `menzil ctl delete_mqtt_session{} {}`, which deletes its messages.",
        vhost_option(&host.shard.name),
        shell_quote(&session.client_id),
    );
    Some(Finding {
        object_type: ObjectType::MqttSession,
        ..Finding::new(Kind::OnHold, &text_of(&session.client_id), text, fix)
    })
}
