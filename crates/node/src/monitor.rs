//! Watches memory, disk space and the journal, and raises and clears the alarms (ADR 0022).
//!
//! Invariant: when one alarm replaces another, the new one is raised first, leaving no gap.

mod body_cache;
pub(crate) mod journal;
mod subscribers;
mod uncommitted;
pub mod watermarks;

use std::sync::atomic::Ordering;

use menzil_base::log;

pub use subscribers::make_room_for_connection;

use crate::alarms::Alarm;
use crate::driver::Node;

/// Says of alarms whether they stand, and tells the log, the event exchange and the connections
/// of what is new.
fn set(node: &Node, mut alarms: [(Alarm, bool, &[log::Field<'_>]); 2]) {
    // No gap where one takes the other's place.
    alarms.sort_by_key(|(_, stands, _)| !stands);
    for (alarm, stands, fields) in alarms {
        if node.alarms.is_raised(alarm) == stands {
            continue;
        }
        let (begins, ends) = alarm.lines();
        let event = if stands {
            node.alarms.raised.fetch_or(alarm as u8, Ordering::AcqRel);
            log::error(begins, fields);
            "alarm.set"
        } else {
            node.alarms
                .raised
                .fetch_and(!(alarm as u8), Ordering::AcqRel);
            log::info(ends, &[]);
            "alarm.cleared"
        };
        node.events.raise(
            event,
            &[("source", &alarm.resource()), ("name", &alarm.name())],
        );
        node.wake_connections();
    }
}
