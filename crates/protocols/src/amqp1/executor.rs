//! Executes the frames of one read, and the actions that they cause.
//!
//! The [`Endpoint`] is the AMQP 1.0 state machine. It turns each frame into a transfer or into
//! actions, which the executor passes to the shard (the state of the virtual host). The shard
//! treats each AMQP 1.0 link as a channel.

use std::sync::atomic::Ordering;

use menzil_amqp1::{Action, Endpoint, Fault, Transfer, condition, split_frame};
use menzil_base::Secret;
use menzil_core::{ChannelKey, Command, Publish, Refusal, Request, Shard, Subject};
use menzil_node::auth::access::PermissionCache;
use menzil_node::connections::slot::ConnectionSlot;

use super::connection::ExecutorState;
use super::opening::AuthRequest;
use crate::connection::{LazyBatch, PermissionResult, WaitReason, log_denial};

/// How many bytes a client may still publish after an alarm has closed its windows, because they
/// may already have been in transit. Beyond this limit, the socket is no longer read.
const BYTES_SINCE_ALARM_MAX: u64 = 256 << 10;

pub(super) struct Executor<'a> {
    batch: LazyBatch<'a>,
    /// The connection's share of the user's limits, which also counts its sessions.
    slot: &'a mut Option<ConnectionSlot>,
    /// The cached permission checks, or `None` if the user may do everything.
    permission_cache: Option<&'a mut PermissionCache>,
    state: &'a mut ExecutorState,
    /// The refusals to log after the shard is unlocked.
    denials: Vec<Refusal>,
}

/// A request or a transfer that is executed again once its permission is known, or its backlog is
/// no longer blocked.
pub(super) enum DeferredOperation {
    Request(ChannelKey, Request),
    Transfer {
        channel: ChannelKey,
        delivery: Option<u32>,
        publish: Publish,
    },
}

/// Why the rest of the input is not executed now.
pub(super) enum StopReason {
    Wait(WaitReason<Box<AuthRequest>>),
    /// The connection closes with this error, or without one at the client's request.
    Close(Option<Fault>),
}

impl<'a> Executor<'a> {
    pub(super) fn new(
        batch: LazyBatch<'a>,
        slot: &'a mut Option<ConnectionSlot>,
        permission_cache: Option<&'a mut PermissionCache>,
        state: &'a mut ExecutorState,
    ) -> Self {
        Self {
            batch,
            slot,
            permission_cache,
            state,
            denials: Vec::new(),
        }
    }

    /// Unlocks the shard. Returns the bytes of incomplete and deferred messages.
    pub(super) fn finish(mut self) -> u64 {
        let connection = self.batch.connection;
        let incomplete_bytes = self.with_endpoint(|endpoint| Some(endpoint.assembling_bytes()));
        self.batch.finish();
        for refusal in &self.denials {
            log_denial(connection, refusal);
        }
        let deferred_bytes = self.state.deferred.iter().map(|deferred| match deferred {
            DeferredOperation::Request(..) => 0,
            DeferredOperation::Transfer { publish, .. } => publish.borrowed().total_bytes(),
        });
        incomplete_bytes.unwrap_or_default() + deferred_bytes.sum::<u64>()
    }

    /// Advances `input` past the frames that it executes. The shard is locked throughout, so that
    /// no delivery comes between a frame and its actions.
    pub(super) fn run(&mut self, input: &mut &[u8]) -> Result<(), StopReason> {
        self.batch.lock();
        if !self.state.deferred.is_empty() && !self.awaits_backend() {
            let retried = self.retry_deferred();
            // Links that have ended are detached even while a transfer stays blocked.
            if !self.has_held_transfer() {
                retried?;
            }
        }
        let mut scratch = std::mem::take(&mut self.state.scratch);
        let result = self.execute_frames(input, &mut scratch);
        scratch.trim();
        self.state.scratch = scratch;
        result
    }

    /// Whether a deferred transfer waits for a blocked backlog.
    fn has_held_transfer(&self) -> bool {
        !self.state.deferred.is_empty() && self.batch.connection.flow.awaits_retry()
    }

    /// Whether the authorization backend has yet to answer a permission check.
    fn awaits_backend(&self) -> bool {
        self.permission_cache
            .as_deref()
            .is_some_and(PermissionCache::needs_lookup)
    }

    /// Executes the deferred requests and transfers. Those of a link that has ended are discarded,
    /// because the client would get no outcome.
    #[cold]
    fn retry_deferred(&mut self) -> Result<(), StopReason> {
        let mut result = Ok(());
        for deferred in std::mem::take(&mut self.state.deferred) {
            let retried = match deferred {
                DeferredOperation::Request(channel, request) if self.has_link(channel) => {
                    self.execute_command(Command::Request { channel, request })
                }
                DeferredOperation::Transfer {
                    channel,
                    delivery,
                    publish,
                } if self.has_link(channel) => self.execute_transfer(&Transfer {
                    channel,
                    delivery,
                    publish: publish.borrowed(),
                }),
                DeferredOperation::Request(..) | DeferredOperation::Transfer { .. } => Ok(()),
            };
            // Keep the first reason to stop, but retry the other items too, so that none is lost.
            result = result.and(retried);
        }
        result
    }

    fn has_link(&mut self, key: ChannelKey) -> bool {
        self.with_endpoint(|endpoint| Some(endpoint.has_link(key.channel))) == Some(true)
    }

    fn execute_frames(
        &mut self,
        input: &mut &[u8],
        scratch: &mut menzil_amqp1::Scratch,
    ) -> Result<(), StopReason> {
        let frame_max = self.batch.node.settings.frame_max.as_u32();
        self.execute_actions()?;
        loop {
            let (frame, rest) = match split_frame(input, frame_max) {
                Ok(Some(parts)) => parts,
                Ok(None) => return self.execute_actions(),
                Err(fault) => {
                    self.execute_actions()?;
                    return Err(StopReason::Close(Some(fault)));
                }
            };
            // Pending actions are executed before the next frame, unless that is a disposition:
            // consecutive dispositions are applied together.
            let received = self.with_endpoint(|endpoint| {
                if !frame.is_disposition() && endpoint.has_actions() {
                    return None;
                }
                Some(endpoint.receive(frame, scratch))
            });
            let Some(transfer) = received else {
                self.execute_actions()?;
                continue;
            };
            *input = rest;
            if let Some(transfer) = transfer {
                self.execute_transfer(&transfer)?;
            }
        }
    }

    /// Runs `work` on the connection's endpoint.
    #[inline]
    fn with_endpoint<T>(&mut self, work: impl FnOnce(&mut Endpoint) -> Option<T>) -> Option<T> {
        self.batch.with_outbound(|outbound| work(outbound.amqp1()?))
    }

    /// Executes the endpoint's pending actions. An action that detaches a link runs even while
    /// requests are deferred.
    fn execute_actions(&mut self) -> Result<(), StopReason> {
        while let Some(action) = self.with_endpoint(Endpoint::next_action) {
            match (action, &mut *self.slot) {
                (Action::Command(command), _) => self.execute_command(command)?,
                (Action::Acknowledge(channel, tags), _) => {
                    if let Some((batch, flush_list)) = self.batch.lock() {
                        batch.acknowledge(channel, &tags, flush_list);
                    }
                }
                (Action::Begin(session), Some(slot)) => {
                    if let Err(limit) = slot.open_channel(session) {
                        self.batch.record_refusal();
                        return Err(StopReason::Close(Some(Fault::new(
                            condition::NOT_ALLOWED,
                            limit.to_string(),
                        ))));
                    }
                }
                (Action::End(session), Some(slot)) => slot.close_channel(session),
                (Action::Begin(_) | Action::End(_), None) => {}
                (Action::Token(token), _) => {
                    let request = AuthRequest::Token(Secret::new(token));
                    return Err(StopReason::Wait(WaitReason::Auth(Box::new(request))));
                }
                (Action::Close(fault), _) => return Err(StopReason::Close(fault)),
            }
        }
        if self.state.deferred.is_empty() {
            Ok(())
        } else if self.has_held_transfer() {
            Err(StopReason::Wait(WaitReason::FlowControl))
        } else {
            Err(StopReason::Wait(WaitReason::Permissions))
        }
    }

    /// Executes a command if it is permitted, or defers it if its permission is not known yet.
    fn execute_command(&mut self, command: Command) -> Result<(), StopReason> {
        if let Command::Request { channel, request } = &command {
            let verdict = if !self.state.deferred.is_empty() && self.has_link(*channel) {
                // The request must not overtake those that are already deferred.
                PermissionResult::Pending
            } else {
                self.check_permissions(*channel, Some(request), |shard, is_permitted| {
                    shard.permit(*channel, request, is_permitted)
                })
            };
            match verdict {
                PermissionResult::Permitted => {}
                PermissionResult::Denied => return Ok(()),
                PermissionResult::Pending => {
                    self.state
                        .deferred
                        .push(DeferredOperation::Request(*channel, request.clone()));
                    return Ok(());
                }
            }
        }
        let connection = self.batch.connection;
        if let Some((batch, flush_list)) = self.batch.lock() {
            batch.execute(command, flush_list);
            // This sets `is_read_paused`, which stops the input, if the command must wait for the
            // journal.
            batch.pause_reading(connection);
        }
        if connection.is_read_paused.load(Ordering::Acquire) {
            return Err(StopReason::Wait(WaitReason::FlowControl));
        }
        Ok(())
    }

    /// Publishes a transferred message if it is permitted, or defers it if its permission is not
    /// known yet or its backlog is blocked.
    #[inline]
    fn execute_transfer(&mut self, transfer: &Transfer<'_>) -> Result<(), StopReason> {
        let Transfer {
            channel, publish, ..
        } = transfer;
        if let Some(cache) = &mut self.permission_cache
            && !cache.allows_any_routing_key(publish.exchange)
        {
            let verdict = self.check_permissions(*channel, None, |shard, is_permitted| {
                shard.permit_publish(*channel, publish, is_permitted)
            });
            match verdict {
                PermissionResult::Permitted => {}
                PermissionResult::Denied => return Ok(()),
                PermissionResult::Pending => {
                    self.defer_transfer(transfer);
                    return Err(StopReason::Wait(WaitReason::Permissions));
                }
            }
        }
        if self.batch.must_wait_for_space(publish.total_bytes())
            || self.batch.hold_if_blocked(publish)
        {
            self.defer_transfer(transfer);
            return Err(StopReason::Wait(WaitReason::FlowControl));
        }

        let node = self.batch.node;
        let connection = self.batch.connection;
        connection.flow.is_publisher.store(true, Ordering::Relaxed);
        if let Some((batch, flush_list)) = self.batch.lock() {
            batch.publish_amqp1(transfer, flush_list);
        }
        if let Some(bytes) = &mut self.state.bytes_since_alarm {
            *bytes += publish.total_bytes();
            if *bytes > BYTES_SINCE_ALARM_MAX {
                node.alarms.on_publish(&connection.flow);
                return Err(StopReason::Wait(WaitReason::FlowControl));
            }
        }
        Ok(())
    }

    #[cold]
    fn defer_transfer(&mut self, transfer: &Transfer<'_>) {
        self.state.deferred.push(DeferredOperation::Transfer {
            channel: transfer.channel,
            delivery: transfer.delivery,
            publish: transfer.publish.to_owned(),
        });
    }

    /// Checks the permissions for a request, or for a publish if `request` is `None`. If one is
    /// missing, the client is sent the refusal.
    #[inline(never)]
    fn check_permissions(
        &mut self,
        channel: ChannelKey,
        request: Option<&Request>,
        check: impl FnOnce(&Shard, &mut dyn FnMut(Subject<'_>) -> bool) -> Result<(), Refusal>,
    ) -> PermissionResult {
        let Some(cache) = &mut self.permission_cache else {
            return PermissionResult::Permitted;
        };
        self.batch
            .authorize(cache, channel, request, check, &mut self.denials)
    }
}
