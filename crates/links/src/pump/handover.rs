//! Keeps the order of an import with `src-consumer-wait` when its connection or leader changes. An
//! *import* is a shovel that migrates a queue into this broker. With that key, it waits for the
//! source queue's other consumers to leave before it consumes.
//!
//! The source returns the messages of the previous connection when it removes that connection's
//! consumer. The shovel must not take later messages before then.

use std::time::Duration;

use menzil_base::log;
use tokio::time::{Instant, sleep};

use crate::cause::ErrorCause;
use crate::end::{BrokerConnection, LinkError};
use crate::spec::Queue;
use crate::task::Context;

const CONSUMER_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Logs one warning per connection if a redelivered message follows a new one. Waiting cannot rule
/// that out, because a former leader's `basic.consume` can reach the source after the consumers
/// were counted.
#[derive(Default)]
pub(super) struct OrderCheck {
    has_new_message: bool,
    has_warned: bool,
}

impl OrderCheck {
    pub(super) fn record_delivery(&mut self, cx: &Context, is_redelivered: bool) {
        if !is_redelivered {
            self.has_new_message = true;
        } else if self.has_new_message && !self.has_warned && cx.spec.consumer_wait().is_some() {
            self.has_warned = true;
            let message =
                "the source redelivers messages after later ones, so the order may change";
            cx.link.log(log::warn, message, None);
        }
    }
}

/// Waits until the queue has no consumer or the time is over, and returns its length then.
/// Returns `None` for a link that does not wait.
pub(super) async fn wait_for_no_consumers(
    cx: &Context,
    source: &mut BrokerConnection,
    queue: &Queue,
) -> Result<Option<u32>, LinkError> {
    let (Some(wait), BrokerConnection::Amqp091(source)) = (cx.spec.consumer_wait(), source) else {
        return Ok(None);
    };
    let deadline = Instant::now() + wait;
    let mut counts = source.queue_counts(queue).await?;
    if counts.consumers > 0 {
        // The error shows the wait in the link's status. Released versions of `menzil migrate`
        // depend on the prefix `src-consumer-wait`.
        cx.link.fail(
            ErrorCause::Other,
            &format!(
                "src-consumer-wait: the source queue has another consumer, which may hold earlier \
             messages; if it stays for {} seconds, the shovel starts and may not keep the order",
                wait.as_secs_f64()
            ),
        );
    }
    while counts.consumers > 0 && Instant::now() < deadline {
        sleep(CONSUMER_POLL_INTERVAL).await;
        counts = source.queue_counts(queue).await?;
    }
    check_leadership(cx)?;
    if counts.consumers > 0 {
        let message = "the shovel starts beside another consumer, and may not keep the order";
        cx.link.log(log::warn, message, None);
    }
    Ok(Some(counts.messages))
}

/// Fails if the shovel must keep the order and this node has lost its leadership. Such a shovel
/// runs until its supervisor stops it. Meanwhile, it must neither start a consumer nor send the
/// messages that it holds to the new leader.
pub(super) fn check_leadership(cx: &Context) -> Result<(), LinkError> {
    if cx.spec.consumer_wait().is_some() && cx.shard.commit_progress.has_ended() {
        return Err("this node no longer leads the shovel's virtual host".into());
    }
    Ok(())
}
