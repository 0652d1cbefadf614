//! Watches memory, disk space and the journal, and raises and clears the alarms (ADR 0022).
//!
//! Invariant: when one alarm replaces another, the new one is raised first, leaving no gap.

mod backlogs;
mod body_cache;
pub(crate) mod journal;
pub(crate) mod member_disks;
mod pace;
pub(crate) mod replica_pressure;
mod snapshot_throttle;
mod stages;
pub(crate) mod stored_blocks;
mod subscribers;
pub(crate) mod unacked;
mod uncommitted;
pub mod watermarks;

use std::sync::atomic::Ordering;

use menzil_base::log;

pub(crate) use backlogs::block_abandoned;
#[doc(hidden)]
pub use replica_pressure::{fullest_follower, wait_until_reported};
pub use subscribers::make_room_for_connection;

use crate::driver::Node;
use crate::resources::alarms::{Alarm, MAJORITY_DISK_LOW};

/// Blocks publishers while a virtual host that this node leads lacks a majority with disk space.
pub(crate) fn set_majority_disk_low(node: &Node, is_low: bool) {
    let raised = &node.alarms.raised;
    let was_low = raised.load(Ordering::Acquire) & MAJORITY_DISK_LOW != 0;
    if was_low == is_low {
        return;
    }
    raised.fetch_xor(MAJORITY_DISK_LOW, Ordering::AcqRel);
    if is_low {
        log::error(
            "too few cluster nodes have disk space for a majority: publishers are blocked, \
             consumers continue; free space on the nodes that have a disk alarm",
            &[],
        );
    } else {
        log::info(
            "publishers no longer wait for disk space on other nodes",
            &[],
        );
    }
    node.wake_connections();
}

/// The state that an alarm should have.
struct AlarmUpdate<'a> {
    alarm: Alarm,
    is_raised: bool,
    /// The fields that are logged when the alarm is raised.
    fields: &'a [log::Field<'a>],
}

/// Raises or clears each alarm, and reports changes to the log, the event exchange and the
/// connections.
fn update_alarms(node: &Node, mut updates: [AlarmUpdate<'_>; 2]) {
    // Raise before clearing, so that there is no gap when one alarm replaces the other.
    updates.sort_by_key(|update| !update.is_raised);
    for update in updates {
        let AlarmUpdate {
            alarm,
            is_raised,
            fields,
        } = update;
        if node.alarms.is_raised(alarm) == is_raised {
            continue;
        }
        let (raised_message, cleared_message) = alarm.log_messages();
        let event = if is_raised {
            node.alarms.raised.fetch_or(alarm as u8, Ordering::AcqRel);
            log::error(raised_message, fields);
            "alarm.set"
        } else {
            node.alarms
                .raised
                .fetch_and(!(alarm as u8), Ordering::AcqRel);
            log::info(cleared_message, &[]);
            "alarm.cleared"
        };
        node.events.raise(
            event,
            &[("source", &alarm.resource()), ("name", &alarm.name())],
        );
        node.wake_connections();
    }
}
