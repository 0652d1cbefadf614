//! Ties a link to the leadership of its virtual host.
//!
//! Invariant: a link connects only while this node leads its virtual host and no move is under way.
//! A *move* is a planned change of leader. It waits for the link to disconnect, so the next leader's
//! link never runs beside this one.

use std::time::Duration;

use menzil_base::log;
use menzil_node::driver::shard_driver::{LinkAdmission, ShardDriver};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::status::{Link, State};
use crate::task::TaskCommand;

/// How often a link checks whether a move has ended.
pub(crate) const MOVE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Waits until the link may connect. Returns `None` if the supervisor stops the link first, as it
/// does once the leadership has ended.
pub(crate) async fn wait_for_admission(
    link: &Link,
    shard: &ShardDriver,
    command: &watch::Receiver<TaskCommand>,
) -> Option<LinkAdmission> {
    if let Some(admission) = shard.admit_link() {
        return Some(admission);
    }
    link.set_state(State::Starting);
    link.log(log::info, "link stopped for a change of leader", None);
    let mut command = command.clone();
    loop {
        tokio::select! {
            _ = command.wait_for(|command| *command != TaskCommand::Run) => return None,
            () = sleep(MOVE_POLL_INTERVAL) => {}
        }
        if let Some(admission) = shard.admit_link() {
            return Some(admission);
        }
    }
}
