//! Log lines for the warnings of shards (see [`Warning`]).

use menzil_base::log;
use menzil_core::{Object, Warning};
use menzil_model::Name;
use parking_lot::Mutex;

/// The most warnings that wait to be logged, which happens once a second. Further warnings are
/// dropped.
const PENDING_MAX: usize = 10;

/// Warnings that are not logged yet, each with its virtual host.
#[derive(Default)]
pub(crate) struct Warnings(Mutex<Vec<(Name, Warning)>>);

impl Warnings {
    pub(crate) fn add(&self, virtual_host: &Name, warnings: Vec<Warning>) {
        let mut pending = self.0.lock();
        pending.extend(
            warnings
                .into_iter()
                .map(|warning| (virtual_host.clone(), warning)),
        );
        pending.truncate(PENDING_MAX);
    }

    /// Logs the pending warnings. Returns whether there were any.
    pub(crate) fn write(&self) -> bool {
        let pending = std::mem::take(&mut *self.0.lock());
        for (virtual_host, warning) in &pending {
            write(virtual_host, warning);
        }
        !pending.is_empty()
    }
}

fn write(virtual_host: &Name, warning: &Warning) {
    let host: log::Field<'_> = ("virtual_host", virtual_host);
    match warning {
        Warning::IgnoredArgument { object, argument } => {
            let object: log::Field<'_> = match object {
                Object::Queue(name) => ("queue", name),
                Object::Exchange(name) => ("exchange", name),
            };
            log::warn(
                "argument ignored: it belongs to another kind of object",
                &[host, object, ("argument", argument)],
            );
        }
        Warning::OffsetNotStored { stream, name } => log::warn(
            "offset not stored: the disk is full",
            &[host, ("stream", stream), ("name", name)],
        ),
        Warning::QueueOnHold { queue } => log::info(
            "a queue is on hold, so it is neither auto-deleted nor expired: delete it if no \
             consumer will return",
            &[host, ("queue", queue)],
        ),
        Warning::DeletedWithEarlierDeliveries { queue, count } => log::warn(
            "a queue was deleted with messages that had been delivered before its leader failed; \
             if a consumer rejected those deliveries afterwards, they were not dead-lettered",
            &[host, ("queue", queue), ("messages", count)],
        ),
        Warning::NameForgotten { stream, name } => log::warn(
            "a stream has 10,000 named publishers or consumers, and forgot the one that is furthest \
             behind: reuse names",
            &[host, ("stream", stream), ("name", name)],
        ),
        Warning::PatternLimit { policy, name } => log::warn(
            "policy not applied: its pattern exceeded the backtracking limit; simplify the pattern",
            &[host, ("policy", policy), ("name", name)],
        ),
    }
}
