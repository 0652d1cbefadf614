//! Executes the stream protocol's frames from one read.
//!
//! The frames run in one *batch*, during which the shard (the state of the virtual host) is locked.
//! A [`Tag`] identifies the request that a response answers.

use std::sync::atomic::Ordering;

use menzil_base::log;
use menzil_core::{PendingPublish, StreamAction, StreamError, StreamOutcome, StreamPublish};
use menzil_model::text_of;
use menzil_node::auth::access::PermissionCache;
use menzil_node::driver::shard_driver::{Batch, FlushList};
use menzil_stream::{Code, Command, FrameError, Outgoing, Publishes, Tag, split_frame};

use super::handshake::{AuthRequest, Handshake};
use crate::connection::{LazyBatch, WaitReason};

/// The most bytes of a frame that are executed while the shard is locked once. A larger `Publish`
/// frame is stored in parts, and no other command may be larger.
pub(super) const PART_BYTES: u32 = 1 << 20;

/// The command key with which a `Publish` frame begins.
const PUBLISH_KEY: [u8; 2] = [0, 2];

pub(super) struct Executor<'a> {
    batch: LazyBatch<'a>,
    handshake: &'a mut Handshake,
    /// The cached permission checks, or `None` if the user may do everything.
    permission_cache: Option<&'a mut PermissionCache>,
    /// How many bytes of messages in the next frame are already published, if it is stored in
    /// parts.
    published_bytes: &'a mut usize,
    /// The last failed request and its error, which are logged after the shard is unlocked.
    failure: Option<(String, StreamError)>,
}

/// Why the rest of the input is not executed now.
pub(super) enum StopReason {
    Wait(WaitReason<AuthRequest>),
    /// The client has asked to close.
    Closed(Tag),
    /// A request of the handshake is refused, for this reason.
    Refused {
        tag: Tag,
        code: Code,
        reason: &'static str,
    },
    /// A command is not allowed at this stage of the handshake.
    OutOfOrder,
    /// A command other than `Publish` exceeds [`PART_BYTES`].
    LargeRequest,
    Frame(FrameError),
}

impl From<FrameError> for StopReason {
    fn from(error: FrameError) -> Self {
        Self::Frame(error)
    }
}

/// Messages from consecutive frames of one publisher, which are stored together.
#[derive(Default)]
struct PendingPublishes<'i> {
    publisher: u8,
    publishes: Vec<StreamPublish<'i>>,
}

impl<'a> Executor<'a> {
    pub(super) fn new(
        batch: LazyBatch<'a>,
        handshake: &'a mut Handshake,
        permission_cache: Option<&'a mut PermissionCache>,
        published_bytes: &'a mut usize,
    ) -> Self {
        Self {
            batch,
            handshake,
            permission_cache,
            published_bytes,
            failure: None,
        }
    }

    /// Executes the complete frames of `input`. Returns the number of bytes used, and the reason if
    /// execution stopped early.
    pub(super) fn run(&mut self, input: &[u8]) -> (usize, Option<StopReason>) {
        let mut rest = input;
        let mut pending = PendingPublishes::default();
        let stop = loop {
            let (frame, after_frame) = match split_frame(rest, self.handshake.frame_bytes_max()) {
                Ok(Some(parts)) => parts,
                Ok(None) => break None,
                Err(error) => break Some(StopReason::Frame(error)),
            };
            match self.execute(frame, &mut pending) {
                Ok(()) => rest = after_frame,
                // The frame stays in the input, and is executed again after the wait.
                Err(
                    stop @ StopReason::Wait(
                        WaitReason::Permissions | WaitReason::FlowControl | WaitReason::Yield,
                    ),
                ) => {
                    break Some(stop);
                }
                Err(stop) => {
                    rest = after_frame;
                    break Some(stop);
                }
            }
        };
        self.store_pending(&mut pending);
        (input.len() - rest.len(), stop)
    }

    /// Unlocks the shard, and logs the last failure.
    pub(super) fn finish(self) {
        let node = self.batch.node;
        let connection = self.batch.connection;
        self.batch.finish();
        let (Some((request, error)), Some(shard)) = (self.failure, connection.shard()) else {
            return;
        };
        let reason = match error {
            StreamError::AccessRefused => "the user lacks a permission".to_owned(),
            StreamError::NoRoom => "the disk is full".to_owned(),
            StreamError::Invalid(reason) => reason.to_owned(),
            StreamError::Refused(refusal) => {
                text_of(&menzil_amqp::refusal::violation(&refusal, shard.name.as_bytes()).detail)
            }
            // These are not logged: the response code explains them, and clients cause them on
            // purpose.
            StreamError::NoStream
            | StreamError::StreamExists
            | StreamError::NoPublisher
            | StreamError::NoSubscription
            | StreamError::SubscriptionExists
            | StreamError::NoOffset => return,
        };
        if node.refusal_log_limiter.try_acquire(node.clock.uptime_ms()) {
            let user = &self.handshake.user;
            let fields: [log::Field<'_>; 4] = [
                ("user", user),
                ("virtual_host", &shard.name),
                ("request", &request),
                ("why", &reason),
            ];
            log::warn("stream request refused", &connection.log_fields(&fields));
        }
    }

    fn execute<'i>(
        &mut self,
        frame: &'i [u8],
        pending: &mut PendingPublishes<'i>,
    ) -> Result<(), StopReason> {
        if frame.len() > PART_BYTES as usize && !frame.starts_with(&PUBLISH_KEY) {
            return Err(StopReason::LargeRequest);
        }
        let command = Command::parse(frame)?;
        if let Command::Publish(publishes) = &command
            && self.handshake.is_open()
        {
            return self.add_publishes(publishes, pending);
        }

        // Earlier messages are stored first, so that this command does not overtake them.
        self.store_pending(pending);
        if self.is_outbox_full() {
            return Err(StopReason::Wait(WaitReason::FlowControl));
        }
        let is_open = self.handshake.is_open();
        match command {
            Command::Heartbeat => {}
            Command::Close(tag) => return Err(StopReason::Closed(tag)),
            Command::Request(tag, action) if is_open => self.execute_request(tag, &action)?,
            Command::Versions(tag, deliver_version) if is_open => self.batch.send(|outbound| {
                let outbound = outbound.stream()?;
                // Version 2 of `Deliver` also carries the ID of the last committed chunk.
                outbound.delivers_committed = deliver_version >= 2;
                outbound.send(Outgoing::Versions(tag));
                Some(())
            }),
            // The handshake also refuses the commands that need an open connection.
            Command::PeerProperties(..)
            | Command::SaslHandshake(_)
            | Command::Authenticate { .. }
            | Command::Tune { .. }
            | Command::Open { .. }
            | Command::Versions(..)
            | Command::Publish(_)
            | Command::Request(..) => self.handshake.receive(command, &mut self.batch)?,
        }
        Ok(())
    }

    /// Whether the client must read some output before more of its requests are answered.
    fn is_outbox_full(&mut self) -> bool {
        let unsent_bytes = self
            .batch
            .with_outbound(|outbound| Some(outbound.pending_bytes()));
        unsent_bytes.is_some_and(|bytes| bytes as u64 > self.batch.node.outbox_bytes_max())
    }

    /// Adds the messages of a `Publish` frame to `pending`, unless a resource alarm or the
    /// stream's backlog blocks the publisher.
    fn add_publishes<'i>(
        &mut self,
        publishes: &Publishes<'i>,
        pending: &mut PendingPublishes<'i>,
    ) -> Result<(), StopReason> {
        let alarms = &self.batch.node.alarms;
        let flow = &self.batch.connection.flow;
        alarms.on_publish(flow);
        if flow.is_blocked.load(Ordering::Relaxed) && alarms.blocked_reason(flow).is_some() {
            return Err(StopReason::Wait(WaitReason::FlowControl));
        }
        if self
            .batch
            .hold_if_blocked(PendingPublish::Stream(publishes.publisher))
        {
            return Err(StopReason::Wait(WaitReason::FlowControl));
        }
        if pending.publisher != publishes.publisher {
            self.store_pending(pending);
            pending.publisher = publishes.publisher;
        }
        let offset = std::mem::take(self.published_bytes);
        if let Some(next_offset) =
            publishes.read_part_into(offset, PART_BYTES as usize, &mut pending.publishes)?
        {
            // The frame has further parts. Store this one, and let other connections use the shard.
            *self.published_bytes = next_offset;
            self.store_pending(pending);
            self.batch.yield_lock();
            return Err(StopReason::Wait(WaitReason::Yield));
        }
        Ok(())
    }

    fn store_pending(&mut self, pending: &mut PendingPublishes<'_>) {
        let connection = self.batch.connection.id;
        if !pending.publishes.is_empty()
            && let Some((batch, flush_list)) = lock_if_leading(&mut self.batch)
            && let Some(error) = batch.publish_to_stream(
                connection,
                pending.publisher,
                &pending.publishes,
                flush_list,
            )
        {
            self.failure = Some(("publish".to_owned(), error));
        }
        pending.publishes.clear();
    }

    fn execute_request(&mut self, tag: Tag, action: &StreamAction<'_>) -> Result<(), StopReason> {
        let connection = self.batch.connection.id;
        let cache = &mut self.permission_cache;
        let Some((batch, flush_list)) = lock_if_leading(&mut self.batch) else {
            return Ok(());
        };
        let mut is_permitted = |subject: menzil_core::Subject<'_>| match cache.as_mut() {
            Some(cache) => cache.check(subject),
            None => Some(true),
        };
        match batch.stream_request(connection, tag.0, action, &mut is_permitted, flush_list) {
            StreamOutcome::Done => {
                // Track the client's streams, so that it can be notified of a change of leader.
                if let Some(streams) = &mut self.handshake.streams {
                    streams.record_request(action);
                }
            }
            // Credit often arrives just after its subscription was deactivated, so it is not
            // logged.
            StreamOutcome::Failed(_) if matches!(action, StreamAction::Credit { .. }) => {}
            StreamOutcome::Failed(error) => self.failure = Some((describe_request(action), error)),
            StreamOutcome::Deferred => return Err(StopReason::Wait(WaitReason::Permissions)),
        }
        Ok(())
    }
}

/// Locks the shard, unless this node has stopped leading it. Such a shard is emptied and would
/// answer that the stream does not exist, which makes a client stop trying to reconnect. The
/// connection is about to be closed instead.
fn lock_if_leading<'b, 'a>(
    batch: &'b mut LazyBatch<'a>,
) -> Option<(&'b mut Batch<'a>, &'b mut FlushList)> {
    let shard = batch.connection.shard()?;
    let locked = batch.lock()?;
    if shard.commit_progress.has_ended() {
        return None;
    }
    Some(locked)
}

/// Describes a request for the log, as a verb and the name of its stream.
fn describe_request(action: &StreamAction<'_>) -> String {
    let (verb, name): (_, &[u8]) = match *action {
        StreamAction::DeclarePublisher { stream, .. } => ("publish to", stream),
        StreamAction::Subscribe { stream, .. } => ("subscribe to", stream),
        StreamAction::StoreOffset { stream, .. } => ("store an offset in", stream),
        StreamAction::Create { stream: name, .. } | StreamAction::CreateSuper { name, .. } => {
            ("create", name)
        }
        StreamAction::Delete { stream: name } | StreamAction::DeleteSuper { name } => {
            ("delete", name)
        }
        StreamAction::QuerySequence { stream: name, .. }
        | StreamAction::QueryOffset { stream: name, .. }
        | StreamAction::ResolveOffset { stream: name, .. }
        | StreamAction::Stats { stream: name }
        | StreamAction::Route {
            super_stream: name, ..
        }
        | StreamAction::Partitions { super_stream: name } => ("query", name),
        StreamAction::DeletePublisher { .. }
        | StreamAction::Unsubscribe { .. }
        | StreamAction::Credit { .. }
        | StreamAction::Updated { .. }
        | StreamAction::Metadata { .. } => return String::new(),
    };
    format!("{verb} {}", menzil_model::Name::truncated_from(name))
}
