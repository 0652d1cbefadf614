//! Executes the requests of a STOMP session on its channel, in one batch.
//!
//! The shard, which is the state of the virtual host, treats a STOMP connection as one AMQP
//! channel. The shard is locked during a *batch*. While a request waits for the journal, reading is
//! paused and no further frames are executed.

use std::num::NonZeroU16;
use std::sync::atomic::Ordering;

use menzil_amqp::{Code, Violation};
use menzil_core::{ChannelKey, Command, PublishRef, Refusal, Request, Shard, Subject};
use menzil_model::{ChannelId, DeliveryTag, Table, text_of};
use menzil_node::auth::access::PermissionCache;
use menzil_stomp::{Broker, Fault, Outbound, StopReason};

use crate::connection::{LazyBatch, PermissionResult, log_denial};

/// The only channel of a connection.
pub(super) const CHANNEL: ChannelId = ChannelId(NonZeroU16::MIN);

pub(super) struct Executor<'a> {
    batch: LazyBatch<'a>,
    channel: ChannelKey,
    /// The cached permission checks, or `None` if the user may do everything.
    permission_cache: Option<&'a mut PermissionCache>,
    /// The refusals to log after the shard is unlocked.
    refusals_to_log: Vec<Refusal>,
}

impl<'a> Executor<'a> {
    pub(super) fn new(
        batch: LazyBatch<'a>,
        permission_cache: Option<&'a mut PermissionCache>,
    ) -> Self {
        Self {
            channel: ChannelKey {
                connection: batch.connection.id,
                channel: CHANNEL,
            },
            batch,
            permission_cache,
            refusals_to_log: Vec::new(),
        }
    }

    /// Unlocks the shard, and logs the refusals.
    pub(super) fn finish(self) {
        let connection = self.batch.connection;
        self.batch.finish();
        for refusal in &self.refusals_to_log {
            log_denial(connection, refusal);
        }
    }

    /// Fails if the shard has closed the channel.
    #[inline]
    pub(super) fn check_refusal(&mut self) -> Result<(), StopReason> {
        let Some(refusal) = self.with_outbound(Outbound::take_refusal).flatten() else {
            return Ok(());
        };
        let shard = self.batch.connection.shard();
        let vhost = shard.map_or(&[][..], |shard| shard.name.as_bytes());
        let Violation { code, detail, .. } = menzil_amqp::refusal::violation(&refusal, vhost);
        Err(amqp_fault(code, &text_of(&detail)).into())
    }

    /// Checks the permissions for a request, or for a publish if `request` is `None`.
    #[inline(never)]
    fn check_permissions(
        &mut self,
        request: Option<&Request>,
        check: impl FnOnce(&Shard, &mut dyn FnMut(Subject<'_>) -> bool) -> Result<(), Refusal>,
    ) -> Result<(), StopReason> {
        let Some(cache) = &mut self.permission_cache else {
            return Ok(());
        };
        let result = self.batch.authorize(
            cache,
            self.channel,
            request,
            check,
            &mut self.refusals_to_log,
        );
        match result {
            PermissionResult::Permitted => Ok(()),
            PermissionResult::Pending => Err(StopReason::Permissions),
            PermissionResult::Denied => {
                // This normally returns the shard's refusal. The general error below is a fallback.
                self.check_refusal()?;
                Err(amqp_fault(Code::AccessRefused, "access refused").into())
            }
        }
    }
}

/// Converts an AMQP 0-9-1 error into the form in which RabbitMQ sends it to STOMP clients.
#[cold]
pub(super) fn amqp_fault(code: Code, text: &str) -> Fault {
    let name = code.name();
    Fault::fatal(name.to_ascii_lowercase(), format!("{name} - {text}"))
}

impl Broker for Executor<'_> {
    #[inline]
    fn check_capacity(&mut self) -> Result<(), StopReason> {
        if self.batch.connection.is_read_paused.load(Ordering::Acquire) {
            return Err(StopReason::Blocked);
        }
        Ok(())
    }

    fn authorize(&mut self, request: &Request) -> Result<(), StopReason> {
        let channel = self.channel;
        self.check_permissions(Some(request), |shard, is_permitted| {
            shard.permit(channel, request, is_permitted)
        })
    }

    #[inline]
    fn authorize_publish(&mut self, publish: &PublishRef<'_>) -> Result<(), StopReason> {
        let alarms = &self.batch.node.alarms;
        let flow = &self.batch.connection.flow;
        alarms.on_publish(flow);
        if alarms.has_capacity_alarm() && alarms.blocked_reason(flow).is_some() {
            return Err(StopReason::Blocked);
        }
        let is_known_to_be_permitted = self
            .permission_cache
            .as_mut()
            .is_none_or(|cache| cache.allows_any_routing_key(publish.exchange));
        if !is_known_to_be_permitted {
            let channel = self.channel;
            self.check_permissions(None, |shard, is_permitted| {
                shard.permit_publish(channel, publish, is_permitted)
            })?;
        }
        if self.batch.hold_if_blocked(publish) {
            return Err(StopReason::Blocked);
        }
        Ok(())
    }

    fn is_forbidden(&mut self, request: &Request) -> bool {
        let Some((batch, _)) = self.batch.lock() else {
            return false;
        };
        let Some(cache) = &mut self.permission_cache else {
            return false;
        };
        // A permission that the backend has not decided yet does not count as forbidden.
        let mut is_permitted = |subject: Subject<'_>| cache.check(subject) != Some(false);
        batch
            .shard()
            .permit(self.channel, request, &mut is_permitted)
            .is_err()
    }

    /// Keeps the queue from expiring while the client may not consume from it.
    fn hold_queue(&mut self, name: &[u8]) {
        if let Some((batch, flush_list)) = self.batch.lock() {
            batch.hold_queue(self.channel, name, flush_list);
        }
    }

    fn request(&mut self, request: Request) -> Result<(), StopReason> {
        let connection = self.batch.connection;
        let channel = self.channel;
        if let Some((batch, flush_list)) = self.batch.lock() {
            batch.execute(Command::Request { channel, request }, flush_list);
            // This pauses reading only if the request must wait for the journal.
            batch.pause_reading(connection);
        }
        self.check_refusal()
    }

    /// Publishes a message, and returns whether it was accepted. The shard's count of refused
    /// messages shows the result, because no other client can publish while the shard is locked.
    #[inline]
    fn publish(&mut self, publish: &PublishRef<'_>) -> Result<bool, StopReason> {
        let mut is_accepted = false;
        if let Some((batch, flush_list)) = self.batch.lock() {
            let refused_before = batch.shard().counters().refused;
            batch.publish_stomp(self.channel, publish, flush_list);
            is_accepted = batch.shard().counters().refused == refused_before;
        }
        self.check_refusal()?;
        Ok(is_accepted)
    }

    fn acknowledge(&mut self, tags: &[DeliveryTag]) -> Result<(), StopReason> {
        if let Some((batch, flush_list)) = self.batch.lock() {
            batch.acknowledge(self.channel, tags, flush_list);
        }
        self.check_refusal()
    }

    fn set_confirm(&mut self, number: Option<u32>) {
        if let Some((batch, _)) = self.batch.lock() {
            batch.set_confirm(self.channel, number);
        }
    }

    fn set_prefetch(&mut self, prefetch: u64) {
        if let Some((batch, _)) = self.batch.lock() {
            batch.set_next_prefetch(self.channel, prefetch);
        }
    }

    #[inline]
    fn has_queue(&mut self, name: &[u8]) -> bool {
        self.batch
            .lock()
            .is_some_and(|(batch, _)| batch.shard().topology().queue(name).is_some())
    }

    fn has_explicit_delivery_limit(&mut self, name: &[u8]) -> bool {
        self.batch
            .lock()
            .is_some_and(|(batch, _)| batch.shard().has_explicit_delivery_limit(name))
    }

    fn queue_arguments(&mut self, name: &[u8]) -> Option<Table> {
        let (batch, _) = self.batch.lock()?;
        Some(batch.shard().view_queue(name)?.definition.arguments)
    }

    /// Runs `work` with the shard locked, so that the connection is flushed after the batch.
    #[inline]
    fn with_outbound<T>(&mut self, work: impl FnOnce(&mut Outbound) -> T) -> Option<T> {
        self.batch.lock_without_yield()?;
        self.batch
            .with_outbound(|outbound| outbound.stomp().map(work))
    }

    fn entropy(&mut self) -> u128 {
        menzil_base::entropy::entropy()
    }
}
