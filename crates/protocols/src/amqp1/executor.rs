//! Executes the frames of one read, and the actions that they cause.

use std::sync::atomic::Ordering;

use menzil_amqp1::{Action, Endpoint, Fault, Transfer, condition, split_frame};
use menzil_base::Secret;
use menzil_core::{ChannelKey, Command, Publish, Refusal, Request, Shard, Subject};
use menzil_node::auth::access::PermissionCache;
use menzil_node::connections::slot::ConnectionSlot;

use super::connection::Work;
use super::opening::AuthRequest;
use crate::connection::{LazyBatch, Wait, log_denial};

/// What a client may still publish after an alarm has closed its windows, because that may have
/// been on its way. Beyond it the socket is no longer read.
const ALARM_BYTES_MAX: u64 = 256 << 10;

pub(super) struct Executor<'a> {
    batch: LazyBatch<'a>,
    slot: &'a mut Option<ConnectionSlot>,
    guard: Option<&'a mut PermissionCache>,
    work: &'a mut Work,
    /// Logged after the shard is unlocked.
    denied: Vec<Refusal>,
}

/// What is tried again when its permission is known.
pub(super) enum Held {
    Request(ChannelKey, Request),
    Transfer(ChannelKey, Option<u32>, Publish),
}

/// Why the rest of the input is not executed now.
pub(super) enum Stop {
    Wait(Wait<Box<AuthRequest>>),
    Close(Option<Fault>),
}

impl<'a> Executor<'a> {
    pub(super) fn new(
        batch: LazyBatch<'a>,
        slot: &'a mut Option<ConnectionSlot>,
        guard: Option<&'a mut PermissionCache>,
        work: &'a mut Work,
    ) -> Self {
        Self {
            batch,
            slot,
            guard,
            work,
            denied: Vec::new(),
        }
    }

    /// Unlocks the shard. Returns the bytes of incomplete messages.
    pub(super) fn finish(mut self) -> u64 {
        let link = self.batch.link;
        let assembling = self.endpoint(|one| Some(one.assembling_bytes()));
        self.batch.finish();
        self.denied
            .iter()
            .for_each(|refusal| log_denial(link, refusal));
        assembling.unwrap_or_default()
    }

    /// Advances `input` past the frames that it executes. The shard is locked throughout, so that
    /// no delivery comes between a frame and its actions.
    pub(super) fn run(&mut self, input: &mut &[u8]) -> Result<(), Stop> {
        self.batch.lock();
        if !self.work.held.is_empty() && !self.guard.as_ref().is_some_and(|one| one.has_unknown()) {
            self.retry_held()?;
        }
        let mut scratch = std::mem::take(&mut self.work.scratch);
        let result = self.frames(input, &mut scratch);
        scratch.trim();
        self.work.scratch = scratch;
        result
    }

    /// Discards what belongs to a link that has ended, because the client would get no outcome.
    #[cold]
    fn retry_held(&mut self) -> Result<(), Stop> {
        let mut result = Ok(());
        for held in std::mem::take(&mut self.work.held) {
            let retried = match held {
                Held::Request(channel, request) if self.has_link(channel) => {
                    self.command(Command::Request { channel, request })
                }
                Held::Transfer(channel, delivery, publish) if self.has_link(channel) => self
                    .transfer(&Transfer {
                        channel,
                        delivery,
                        publish: publish.borrowed(),
                    }),
                Held::Request(..) | Held::Transfer(..) => Ok(()),
            };
            result = result.and(retried);
        }
        result
    }

    fn has_link(&mut self, key: ChannelKey) -> bool {
        self.endpoint(|one| Some(one.has_link(key.channel))) == Some(true)
    }

    fn frames(
        &mut self,
        input: &mut &[u8],
        scratch: &mut menzil_amqp1::Scratch,
    ) -> Result<(), Stop> {
        let frame_max = self.batch.node.settings.frame_max.as_u32();
        self.act()?;
        loop {
            let (frame, rest) = match split_frame(input, frame_max) {
                Ok(Some(parts)) => parts,
                other => {
                    return self
                        .act()
                        .and_then(|()| other.map(drop).map_err(|fault| Stop::Close(Some(fault))));
                }
            };
            // Consecutive dispositions are applied together.
            let received = self.endpoint(|one| {
                (frame.is_disposition() || !one.has_actions()).then(|| one.receive(frame, scratch))
            });
            let Some(transfer) = received else {
                self.act()?;
                continue;
            };
            *input = rest;
            if let Some(transfer) = transfer {
                self.transfer(&transfer)?;
            }
        }
    }

    #[inline]
    fn endpoint<T>(&mut self, work: impl FnOnce(&mut Endpoint) -> Option<T>) -> Option<T> {
        self.batch.outbound(|outbound| work(outbound.amqp1()?))
    }

    /// Does all that the endpoint asks for. The end of a link does not wait for what is held.
    fn act(&mut self) -> Result<(), Stop> {
        while let Some(action) = self.endpoint(Endpoint::next_action) {
            match (action, &mut *self.slot) {
                (Action::Command(command), _) => self.command(command)?,
                (Action::Acknowledge(channel, tags), _) => {
                    if let Some((batch, touched)) = self.batch.lock() {
                        batch.acknowledge(channel, &tags, touched);
                    }
                }
                (Action::Begin(session), Some(slot)) => {
                    slot.open_channel(session).map_err(|why| {
                        self.batch.note_refusal();
                        Stop::Close(Some(Fault::new(condition::NOT_ALLOWED, why)))
                    })?;
                }
                (Action::End(session), Some(slot)) => slot.close_channel(session),
                (Action::Begin(_) | Action::End(_), None) => {}
                (Action::Token(token), _) => {
                    let request = AuthRequest::Token(Secret::new(token));
                    return Err(Stop::Wait(Wait::Auth(Box::new(request))));
                }
                (Action::Close(fault), _) => return Err(Stop::Close(fault)),
            }
        }
        if self.work.held.is_empty() {
            Ok(())
        } else {
            Err(Stop::Wait(Wait::Permissions))
        }
    }

    fn command(&mut self, command: Command) -> Result<(), Stop> {
        if let Command::Request { channel, request } = &command {
            let is_permitted = if !self.work.held.is_empty() && self.has_link(*channel) {
                None
            } else {
                self.permit((*channel, Some(request)), |shard, may| {
                    shard.permit(*channel, request, may)
                })
            };
            if is_permitted.is_none() {
                self.work
                    .held
                    .push(Held::Request(*channel, request.clone()));
            }
            if is_permitted != Some(true) {
                return Ok(());
            }
        }
        let link = self.batch.link;
        if let Some((batch, touched)) = self.batch.lock() {
            batch.execute(command, touched);
            batch.park(link);
        }
        if link.parked.load(Ordering::Acquire) {
            return Err(Stop::Wait(Wait::Room));
        }
        Ok(())
    }

    #[inline]
    fn transfer(&mut self, transfer: &Transfer<'_>) -> Result<(), Stop> {
        let Transfer {
            channel,
            delivery,
            publish,
        } = transfer;
        if self
            .guard
            .as_mut()
            .is_some_and(|guard| !guard.is_open(publish.exchange))
        {
            match self.permit((*channel, None), |shard, may| {
                shard.permit_publish(*channel, publish, may)
            }) {
                Some(true) => {}
                Some(false) => return Ok(()),
                None => {
                    let held = Held::Transfer(*channel, *delivery, publish.to_owned());
                    self.work.held.push(held);
                    return Err(Stop::Wait(Wait::Permissions));
                }
            }
        }
        let node = self.batch.node;
        let link = self.batch.link;
        link.flow.publisher.store(true, Ordering::Relaxed);
        if let Some((batch, touched)) = self.batch.lock() {
            batch.transfer(transfer, touched);
        }
        if let Some(bytes) = &mut self.work.alarm_bytes {
            *bytes += publish.total_bytes();
            if *bytes > ALARM_BYTES_MAX {
                node.alarms.on_publish(&link.flow);
                return Err(Stop::Wait(Wait::Room));
            }
        }
        Ok(())
    }

    /// See [`LazyBatch::permit`].
    #[inline(never)]
    fn permit(
        &mut self,
        asked: (ChannelKey, Option<&Request>),
        check: impl FnOnce(&Shard, &mut dyn FnMut(Subject<'_>) -> bool) -> Result<(), Refusal>,
    ) -> Option<bool> {
        let Some(guard) = &mut self.guard else {
            return Some(true);
        };
        self.batch.permit(guard, asked, check, &mut self.denied)
    }
}
