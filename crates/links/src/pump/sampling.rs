//! The periodic work of a shovel or federation link. Each *sample* measures the link's rate and
//! asks the source for its queue's length. Less often, it also restores the link's bindings.

use std::time::Duration;

use menzil_core::Request;
use tokio::time::Instant;

use super::Forwarder;
use crate::end::LinkError;
use crate::federation::queue_bind_request;
use crate::spec::Source;
use crate::status::RateSample;

/// How often a busy link measures its rate and lag, and how often an idle one checks its source.
const SAMPLE_PERIOD: Duration = Duration::from_secs(1);
const IDLE_SAMPLE_PERIOD: Duration = Duration::from_secs(10);
/// Bindings are made again after [`IDLE_SAMPLE_PERIOD`], or after this time per binding if that is
/// longer.
const REBIND_PAUSE_PER_BINDING: Duration = Duration::from_millis(10);

impl Forwarder {
    pub(super) fn next_sample_at(&self) -> Instant {
        let period = if self.is_busy {
            SAMPLE_PERIOD
        } else {
            IDLE_SAMPLE_PERIOD
        };
        self.sample.at + period
    }

    /// Takes a sample if one is due. Returns whether the link became idle.
    pub(super) async fn sample_if_due(&mut self) -> Result<bool, LinkError> {
        let now = Instant::now();
        if now < self.next_sample_at() {
            return Ok(false);
        }
        let forwarded = self.cx.link.status.lock().forwarded;
        let before = self.sample.forwarded;
        self.cx
            .link
            .status
            .lock()
            .set_rate(before, now - self.sample.at);
        self.sample = RateSample { at: now, forwarded };
        self.is_busy = forwarded > before || self.window.len() > 0;
        // A passive declaration asks for the queue's length. It is skipped while the source is not
        // read, because its replies would pile up.
        if self.may_read() {
            self.source
                .send(Request::QueueDeclare(self.queue.passive_declare_request()))
                .await?;
            if now >= self.rebind_at {
                self.restore_bindings().await?;
            }
        }
        if !self.is_busy {
            self.window.shrink();
        }
        Ok(!self.is_busy)
    }

    /// Makes the link's bindings again, because nothing tells a link that its source exchange was
    /// deleted and declared again.
    async fn restore_bindings(&mut self) -> Result<(), LinkError> {
        let requests = match (&self.cx.spec.source, &self.upstream_bindings) {
            (Source::Upstream(upstream), Some(upstream_bindings)) => {
                upstream_bindings.rebind_requests(upstream)
            }
            (Source::Exchange { exchange, key, .. }, _) => {
                vec![Request::QueueBind(queue_bind_request(
                    &self.queue.name,
                    exchange,
                    key,
                ))]
            }
            _ => Vec::new(),
        };
        let count = u32::try_from(requests.len()).unwrap_or(u32::MAX);
        self.rebind_at = self.sample.at + IDLE_SAMPLE_PERIOD.max(REBIND_PAUSE_PER_BINDING * count);
        for request in requests {
            self.source.send(request).await?;
        }
        Ok(())
    }
}
