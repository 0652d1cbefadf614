//! The checks that a message trace must pass in order to start and to keep running.
//!
//! A *trace* records what happens to the messages of an exchange, a queue or a topic filter. It
//! runs with the permissions of the user who created it, which an [`Owner`] checks.

use menzil_core::story::{Trace, TraceKind};
use menzil_core::{Right, Shard, Subject};

use crate::auth::access::{Denial, Owner};
use crate::auth::users::Tag;
use crate::driver::Node;
use crate::driver::shard_driver::ShardDriver;
use crate::metadata::catalog::MessageTrace;

/// Checks that a user may trace an exchange, a queue or a topic filter.
pub fn check(owner: &Owner, vhost: &[u8], kind: TraceKind, name: &[u8]) -> Result<(), Denial> {
    owner.check_tag(Tag::Monitoring)?;
    match kind {
        TraceKind::Exchange => owner.check(vhost, Subject::exchange(name, Right::Read)),
        TraceKind::Queue => owner.check(vhost, Subject::Queue(name, Right::Read)),
        TraceKind::Topic => owner.check_read_topic(vhost, name),
    }
}

/// The identifier of the exchange or queue with this name, if there is one.
pub fn find_object_id(shard: &ShardDriver, kind: TraceKind, name: &[u8]) -> Option<u64> {
    shard.inspect(|shard| match kind {
        TraceKind::Exchange => Some(shard.topology().exchange(name)?.id.0),
        TraceKind::Queue => Some(shard.topology().queue(name)?.0),
        TraceKind::Topic => None,
    })
}

/// Ends those of a virtual host's traces that must not run any longer. Returns the name of each,
/// and the reason.
pub(crate) fn stop_invalid(
    node: &Node,
    shard: &ShardDriver,
    traces: &mut [MessageTrace],
) -> Vec<(String, String)> {
    let now = shard.system_time_ms(node);
    let mut ended = Vec::new();
    for trace in traces.iter_mut().filter(|trace| trace.ends_at > now) {
        if let Some(reason) = reason_to_end(node, shard, trace, now) {
            trace.ends_at = now;
            ended.push((trace.name.clone(), reason));
        }
    }
    ended
}

/// Stops the traces of a shard that are no longer permitted. The catalog may be locked, so their
/// new end times are stored later.
pub(super) fn stop_recording(node: &Node, shard: &ShardDriver) {
    // A story is the recorded history of one traced message. `has_stories` is true if the shard has
    // any trace or story.
    if shard.has_stories() {
        let mut traces = stored_traces(node, shard);
        if !stop_invalid(node, shard, &mut traces).is_empty() {
            shard.set_traces(&traces);
        }
    }
}

pub(crate) fn stored_traces(node: &Node, shard: &ShardDriver) -> Vec<MessageTrace> {
    let catalog = node.catalog.read();
    catalog.vhost(shard.name.as_bytes()).message_traces.clone()
}

fn reason_to_end(
    node: &Node,
    shard: &ShardDriver,
    trace: &MessageTrace,
    now: u64,
) -> Option<String> {
    let name = trace.name.as_bytes();
    let owner = Owner::from_creator(&node.users, trace.creator.as_deref());
    if let Err(denial) = check(&owner, shard.name.as_bytes(), trace.kind, name) {
        return Some(denial.to_string());
    }
    // An object that was declared again has the same name, but another identifier.
    let has_object = find_object_id(shard, trace.kind, name)
        .is_some_and(|current| trace.object.is_none_or(|traced| traced == current));
    if !has_object && trace.kind != TraceKind::Topic {
        return Some("its queue or exchange was deleted".to_owned());
    }
    // `stop_recording` may have ended the trace in the shard without updating the catalog.
    let is_stopped = |live: &Trace| trace.is_same_as(live) && live.ends_at <= now;
    let live = shard.inspect(Shard::story_summary).traces;
    live.iter()
        .any(is_stopped)
        .then(|| "its creator had lost the right to it".to_owned())
}
