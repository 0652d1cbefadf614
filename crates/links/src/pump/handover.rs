//! Keeps the order of an import with `src-consumer-wait` when its connection or leader changes. An
//! *import* is a shovel that migrates a queue into this broker. With that key, it waits for the
//! source queue's other consumers to leave before it consumes.
//!
//! The source returns the messages of the previous connection when it removes that connection's
//! consumer. The shovel must not take later messages before then.
//!
//! Counting consumers misses a former leader whose `basic.consume` is still on its way. Each
//! connection therefore first declares an exclusive queue on the source, called the *lock queue*.
//! The source refuses that until the previous connection has ended.

use std::time::Duration;

use menzil_base::log;
use menzil_core::{Request, forwarding};
use menzil_model::{Name, Table};
use tokio::time::{Instant, sleep};

use crate::cause::ErrorCause;
use crate::end::{BrokerConnection, LinkError};
use crate::spec::Queue;
use crate::task::Context;

const CONSUMER_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The source logs each refusal of the lock queue, so it is asked less often.
const LOCK_POLL_INTERVAL: Duration = Duration::from_secs(1);
const RESOURCE_LOCKED: u16 = 405;

/// The start of the name of the exclusive queue that a migrating shovel declares on its source.
pub const LOCK_QUEUE_PREFIX: &str = "menzil-shovel-lock-";

/// Logs one warning per connection if a redelivered message follows a new one. That can happen if
/// the wait has timed out, or if the source has refused the lock queue.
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

/// Declares the lock queue, and waits while another connection has it. The shovel continues without
/// it if the time is over or the source refuses it, for example for lack of a permission.
pub(super) async fn lock_source(
    cx: &Context,
    source: &mut BrokerConnection,
    queue: &Queue,
    started_at: Instant,
) -> Result<(), LinkError> {
    let (Some(wait), BrokerConnection::Amqp091(_)) = (cx.spec.consumer_wait(), &*source) else {
        return Ok(());
    };
    let mut has_reported = false;
    while let Err(error) = source.call(lock_request(queue)).await {
        if error.reply_code.is_none() || source.reopen_channel().await.is_err() {
            return Err(error);
        }
        if error.reply_code != Some(RESOURCE_LOCKED) || started_at.elapsed() >= wait {
            let message = "the shovel starts without its lock queue, so a change of leader can \
                           reorder messages";
            cx.link.log(log::warn, message, Some(("why", &error.text)));
            break;
        }
        if !std::mem::replace(&mut has_reported, true) {
            report_wait(cx, wait);
        }
        sleep(LOCK_POLL_INTERVAL).await;
    }
    Ok(())
}

fn lock_request(source_queue: &Queue) -> Request {
    let hash = forwarding::link_id(0, &[source_queue.name.as_bytes()]);
    let lock_queue = Queue {
        name: Name::truncated_from(format!("{LOCK_QUEUE_PREFIX}{hash:016x}").as_bytes()),
        arguments: Table::default(),
        durable: false,
        auto_delete: false,
        is_predeclared: false,
    };
    let mut declare = lock_queue.declare_request(lock_queue.is_predeclared);
    declare.exclusive = true;
    Request::QueueDeclare(declare)
}

fn report_wait(cx: &Context, wait: Duration) {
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

/// Waits until the queue has no consumer or the time is over, and returns its length then.
/// Returns `None` for a link that does not wait.
pub(super) async fn wait_for_no_consumers(
    cx: &Context,
    source: &mut BrokerConnection,
    queue: &Queue,
    started_at: Instant,
) -> Result<Option<u32>, LinkError> {
    let (Some(wait), BrokerConnection::Amqp091(source)) = (cx.spec.consumer_wait(), source) else {
        return Ok(None);
    };
    let deadline = started_at + wait;
    let mut counts = source.queue_counts(queue).await?;
    if counts.consumers > 0 {
        report_wait(cx, wait);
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

/// Fails if this node has lost its leadership. The link must then neither start a consumer nor send
/// the messages that it holds to the new leader.
pub(super) fn check_leadership(cx: &Context) -> Result<(), LinkError> {
    if cx.has_lost_leadership() {
        return Err("this node no longer leads the link's virtual host".into());
    }
    Ok(())
}
