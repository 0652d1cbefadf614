//! Executes the Redis commands of one read.
//!
//! Commands are translated into requests of an MQTT session on the shard, which is the state of the
//! virtual host. The [`Outbound`] encodes the connection's replies and tracks its subscriptions.

mod transaction;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use menzil_base::log;
use menzil_core::{Body, Filter, Options, Right, SessionRequest, TopicPublish};
use menzil_model::mqtt::topic_to_channel;
use menzil_mqtt::{Permission, Secret};
use menzil_resp::{
    Argument, Command, Credentials, FrameError, Framer, Kind, Outbound, Reply, Subscription,
    Subscriptions, Version, escape_for_display,
};

use super::connection::{AuthRequest, Client, CloseReason, NOAUTH};
use super::names;
use crate::connection::{LazyBatch, WaitReason};

/// MQTT requests need a packet identifier. Redis has none, so every request uses this one.
const PACKET_ID: u16 = 1;

pub(super) struct Executor<'a> {
    batch: LazyBatch<'a>,
    client: &'a mut Client,
    wait: Option<WaitReason<AuthRequest>>,
    end: Option<CloseReason>,
}

/// Why a command did not complete.
enum Stop {
    /// The command fails with this reply, which aborts an open transaction. Later commands still
    /// run.
    Error(String),
    /// The command stays in the input, and is executed again after the wait.
    Wait(WaitReason<AuthRequest>),
    Close(CloseReason),
}

impl From<String> for Stop {
    fn from(reply: String) -> Self {
        Self::Error(reply)
    }
}

impl<'a> Executor<'a> {
    pub(super) fn new(batch: LazyBatch<'a>, client: &'a mut Client) -> Self {
        Self {
            batch,
            client,
            wait: None,
            end: None,
        }
    }

    /// Executes the complete requests of `input`. Returns the number of bytes that were consumed.
    pub(super) fn run(&mut self, framer: &mut Framer, input: &[u8]) -> usize {
        let mut consumed_bytes = 0;
        while self.wait.is_none() && self.end.is_none() {
            let rest = input.get(consumed_bytes..).unwrap_or_default();
            let (outcome, bytes) = match framer.read(rest, self.request_bytes_max()) {
                Ok(None) => break,
                Ok(Some(request)) => (self.execute(&request.arguments), request.bytes),
                Err(error) => (self.handle_frame_error(error), 0),
            };
            match outcome {
                Ok(()) => {}
                Err(Stop::Error(reply)) => {
                    if let Some(transaction) = &mut self.client.transaction {
                        transaction.abort();
                    }
                    self.reply(Reply::Error(&reply));
                }
                Err(Stop::Wait(wait)) => self.wait = Some(wait),
                Err(Stop::Close(reason)) => self.end = Some(reason),
            }
            if self.wait.is_none() {
                consumed_bytes += bytes;
                // The batch has used up its budget of work, so other connections get the shard
                // first.
                if self.batch.is_over_budget() {
                    self.batch.yield_lock();
                    self.wait = Some(WaitReason::Yield);
                }
            }
        }
        self.client.login_result = None;
        consumed_bytes
    }

    /// Unlocks the shard. Returns why the connection must wait, and why it must end.
    pub(super) fn finish(self) -> (Option<WaitReason<AuthRequest>>, Option<CloseReason>) {
        self.batch.finish();
        (self.wait, self.end)
    }

    fn request_bytes_max(&self) -> usize {
        let config = &self.client.service.config;
        if self.client.is_logged_in {
            config.packet_bytes_max as usize
        } else {
            config.connect_bytes_max as usize
        }
    }

    /// Handles input that is malformed or too large, which normally ends the connection. A client
    /// that has not logged in is first tried as an anonymous client, because a login raises the
    /// size limit.
    fn handle_frame_error(&mut self, error: FrameError) -> Result<(), Stop> {
        let reason = match error {
            FrameError::Malformed(reason) => reason,
            FrameError::TooLarge if self.client.is_logged_in => {
                "the request exceeds mqtt_packet_bytes_max"
            }
            FrameError::TooLarge if self.client.login_result.is_none() => {
                return Err(Stop::Wait(WaitReason::Auth(AuthRequest::Login(None))));
            }
            FrameError::TooLarge => "a request before AUTH exceeds mqtt_connect_bytes_max",
        };
        self.reply(Reply::Error(&format!("ERR Protocol error: {reason}")));
        Err(Stop::Close((
            log::info,
            format!("protocol error: {reason}"),
        )))
    }

    fn execute(&mut self, arguments: &[Argument<'_>]) -> Result<(), Stop> {
        let login_result = self.client.login_result.take();
        let Some((name, arguments)) = arguments.split_first() else {
            return Ok(());
        };
        let command = Command::parse(name, arguments)?;
        // A RESP2 connection that has subscriptions may use only a few commands.
        let is_restricted = self.with_outbound(|outbound| outbound.is_restricted());
        if is_restricted && let Some(refusal) = command.refusal_while_subscribed(name) {
            return Err(refusal.into());
        }
        if self.client.transaction.is_some() && !command.is_immediate() {
            return self.queue(name, command);
        }
        self.check_login(&command, login_result)?;

        match command {
            Command::Publish(channel, payload) => {
                let topic = names::channel_topic(&self.client.service.config, channel)?;
                self.check_publish(&topic, payload)?;
                self.check_unblocked(&topic, payload)?;
                self.publish(&topic, payload);
            }
            Command::CountSubscribers(channels) => self.count_subscribers(channels)?,
            Command::Multi => self.multi(),
            Command::Exec => self.exec()?,
            Command::Discard => self.discard(),
            Command::Subscribe(kind, names) => self.subscribe(kind, names)?,
            Command::Unsubscribe(kind, names) => {
                self.unsubscribe(|outbound| outbound.unsubscribe(kind, names));
            }
            Command::Ping(message) if is_restricted => {
                let message = Reply::Bulk(message.unwrap_or_default());
                self.reply(Reply::Array(&[Reply::Bulk(b"pong"), message]));
            }
            Command::Ping(None) => self.reply(Reply::Status("PONG")),
            Command::Ping(Some(message)) | Command::Echo(message) => {
                self.reply(Reply::Bulk(message));
            }
            Command::Hello { version, name, .. } => self.hello(version, name),
            Command::Auth(_) => self.reply(Reply::OK),
            Command::SetName(name) => {
                self.client.name = Bytes::copy_from_slice(name);
                self.reply(Reply::OK);
            }
            Command::GetName if self.client.name.is_empty() => self.reply(Reply::Null),
            Command::GetName => self.reply(Reply::Bulk(&self.client.name.clone())),
            Command::Id => self.reply(Reply::Integer(self.batch.connection.id.0)),
            Command::Constant(reply) => self.reply(reply),
            Command::Reset => self.reset(),
            Command::Quit => {
                self.reply(Reply::OK);
                return Err(Stop::Close((log::debug, "closed by the client".to_owned())));
            }
            Command::Http => {
                let reason = "an HTTP request arrived on the Redis port, possibly from a web page";
                return Err(Stop::Close((log::info, reason.to_owned())));
            }
        }
        Ok(())
    }

    /// Stops a command that needs a login first. `login_result` is the outcome of that login, once
    /// the command is executed again.
    #[inline]
    fn check_login(
        &self,
        command: &Command<'_>,
        login_result: Option<Result<(), String>>,
    ) -> Result<(), Stop> {
        let credentials = command.credentials();
        if credentials.is_none() {
            if !command.needs_login() || self.client.is_logged_in {
                return Ok(());
            }
            if self.client.must_authenticate {
                return Err(Stop::Error(NOAUTH.to_owned()));
            }
        }
        if let Some(login_result) = login_result {
            return login_result.map_err(Stop::Error);
        }
        let credentials = credentials.map(|Credentials { user, password }| {
            (Bytes::copy_from_slice(user), Secret::new(password))
        });
        Err(Stop::Wait(WaitReason::Auth(AuthRequest::Login(
            credentials,
        ))))
    }

    fn reset(&mut self) {
        self.unsubscribe(Outbound::reset);
        self.client.transaction = None;
        self.client.is_logged_in = false;
        self.client.name = Bytes::new();
        self.reply(Reply::Status("RESET"));
    }

    fn hello(&mut self, version: Option<Version>, name: Option<&[u8]>) {
        use Reply::{Array, Bulk, Integer};
        if let Some(name) = name {
            self.client.name = Bytes::copy_from_slice(name);
        }
        let protocol_version = self.with_outbound(|outbound| {
            outbound.version = version.unwrap_or(outbound.version);
            if outbound.version == Version::Resp3 {
                3
            } else {
                2
            }
        });
        let fields = [
            [Bulk(b"server"), Bulk(b"menzil")],
            // Clients choose their commands by this field, so it names a version of Redis.
            [Bulk(b"version"), Bulk(b"7.0.0")],
            [Bulk(b"proto"), Integer(protocol_version)],
            [Bulk(b"id"), Integer(self.batch.connection.id.0)],
            [Bulk(b"mode"), Bulk(b"standalone")],
            [Bulk(b"role"), Bulk(b"master")],
            [Bulk(b"modules"), Array(&[])],
        ];
        self.reply(Reply::Map(fields.as_flattened()));
    }

    /// Checks the size of a message and the permission to publish it.
    fn check_publish(&mut self, topic: &[u8], payload: &[u8]) -> Result<(), Stop> {
        let node = self.batch.node;
        let config = &self.client.service.config;
        let access = &mut self.client.access;
        if payload.len() as u64 > config.message_bytes_max {
            return Err(Stop::Error(
                "ERR the message exceeds message_bytes_max".to_owned(),
            ));
        }
        // `None` means that the authorization backend has not answered yet.
        if access.is_permitted(Right::Write, topic).is_none() {
            return Err(Stop::Wait(WaitReason::Permissions));
        }
        let is_reserved = !config.dollar_topics && topic.starts_with(b"$");
        if is_reserved || !access.may_publish(topic) {
            node.mqtt_denied.fetch_add(1, Ordering::Relaxed);
            let reason = if is_reserved {
                "topics that begin with $ are reserved".to_owned()
            } else {
                access.publish_denial_reason(topic)
            };
            return Err(self.deny("publish", topic, &reason));
        }
        Ok(())
    }

    /// Marks the connection as a publisher, and makes the command wait if a resource alarm or a
    /// backlog blocks it.
    fn check_unblocked(&mut self, topic: &[u8], payload: &[u8]) -> Result<(), Stop> {
        let node = self.batch.node;
        let connection = self.batch.connection;
        node.alarms.on_publish(&connection.flow);
        let is_marked_blocked = connection.flow.is_blocked.load(Ordering::Relaxed);
        let has_alarm = is_marked_blocked && node.alarms.blocked_reason(&connection.flow).is_some();
        if has_alarm || self.batch.hold_if_blocked(&to_publish(topic, payload)) {
            return Err(Stop::Wait(WaitReason::FlowControl));
        }
        Ok(())
    }

    fn publish(&mut self, topic: &[u8], payload: &[u8]) {
        let connection = self.batch.connection;
        let publish = to_publish(topic, payload);
        if let Some((batch, flush_list)) = self.batch.lock_without_yield() {
            batch.publish_and_count_subscribers(connection, &publish, flush_list);
        }
    }

    /// Parses the names, and checks that the client may subscribe to all of them.
    fn permitted_subscriptions(
        &mut self,
        kind: Kind,
        names: &[Argument<'_>],
    ) -> Result<Vec<Subscription>, Stop> {
        let config = &self.client.service.config;
        let access = &mut self.client.access;
        let parse = |name: &Argument<'_>| names::parse_subscription(config, kind, name);
        let subscriptions = names.iter().map(parse).collect::<Result<Vec<_>, _>>()?;

        // Every filter is checked before the wait, so that one lookup answers them all.
        let mut awaits_backend = false;
        for subscription in &subscriptions {
            if access
                .is_permitted(Right::Read, subscription.filter())
                .is_none()
            {
                awaits_backend = true;
            }
        }
        if awaits_backend {
            return Err(Stop::Wait(WaitReason::Permissions));
        }

        for filter in subscriptions.iter().map(Subscription::filter) {
            if access.may_subscribe(filter) != Permission::Granted {
                let reason = format!(
                    "the client needs {}",
                    access.missing_permission(Right::Read, filter)
                );
                return Err(self.deny("subscribe", filter, &reason));
            }
        }
        Ok(subscriptions)
    }

    /// Replies with each channel and its number of subscribers.
    fn count_subscribers(&mut self, channels: &[Argument<'_>]) -> Result<(), Stop> {
        let subscriptions = self.permitted_subscriptions(Kind::Channel, channels)?;
        let mut fields = Vec::with_capacity(2 * channels.len());
        if let Some((batch, _)) = self.batch.lock() {
            for (channel, subscription) in channels.iter().zip(&subscriptions) {
                let count = batch.shard().count_exact_subscribers(subscription.filter());
                fields.extend([Reply::Bulk(channel), Reply::Integer(count as u64)]);
            }
        }
        self.reply(Reply::Array(&fields));
        Ok(())
    }

    /// Subscribes to all of the names or to none.
    fn subscribe(&mut self, kind: Kind, names: &[Argument<'_>]) -> Result<(), Stop> {
        self.check_subscription_limits(kind, names)?;
        let subscriptions = self.permitted_subscriptions(kind, names)?;
        let filter = |subscription: &Subscription| Filter {
            filter: subscription.filter().clone(),
            options: QOS_0_WITHOUT_RETAINED,
            refused: None,
        };
        self.change_subscriptions(|outbound| {
            for subscription in &subscriptions {
                outbound.subscribe(subscription);
            }
            SessionRequest::Subscribe {
                packet_id: PACKET_ID,
                // The subscription has no MQTT subscription identifier.
                id: 0,
                filters: subscriptions.iter().map(filter).collect(),
            }
        });
        Ok(())
    }

    /// Checks the limits on subscriptions and patterns. The session has at most one filter per
    /// subscription, so the shard never refuses a subscription that passes this check.
    fn check_subscription_limits(
        &mut self,
        kind: Kind,
        names: &[Argument<'_>],
    ) -> Result<(), String> {
        let (total, patterns) = self.with_outbound(|outbound| {
            let current = outbound.subscriptions();
            let is_new = |name: &&Argument<'_>| !current.contains(kind, name);
            let added = names.iter().filter(is_new).count();
            (current.count() + added, current.patterns().len() + added)
        });
        let total_max = self.batch.node.settings.mqtt_subscriptions_max;
        let patterns_max = Subscriptions::PATTERNS_MAX;
        if kind == Kind::Pattern && patterns.max(names.len()) > patterns_max {
            Err(format!(
                "ERR too many patterns: the limit is {patterns_max}"
            ))
        } else if total > total_max {
            Err(format!(
                "ERR too many subscriptions: mqtt_subscriptions_max is {total_max}"
            ))
        } else {
            Ok(())
        }
    }

    fn unsubscribe(&mut self, remove: impl FnOnce(&mut Outbound) -> Vec<Bytes>) {
        self.change_subscriptions(|outbound| SessionRequest::Unsubscribe {
            packet_id: PACKET_ID,
            filters: remove(outbound),
        });
    }

    /// Changes the outbound and the session under one lock, so that no message comes in between.
    fn change_subscriptions(&mut self, change: impl FnOnce(&mut Outbound) -> SessionRequest) {
        let connection_id = self.batch.connection.id;
        // The batch keeps the shard locked after this call.
        self.batch.lock();
        let changed = self.with_outbound(|outbound| {
            let before = Arc::clone(outbound.subscriptions().patterns());
            let request = change(outbound);
            let after = outbound.subscriptions().patterns();
            // One command only adds or only removes, so an equal count means no change.
            let new_patterns = if before.len() == after.len() {
                None
            } else {
                Some(Arc::clone(after))
            };
            Some((request, new_patterns))
        });
        if let Some((batch, flush_list)) = self.batch.lock()
            && let Some((request, new_patterns)) = changed
        {
            if let Some(patterns) = new_patterns {
                batch.set_session_patterns(connection_id, patterns);
            }
            let command = menzil_core::Command::Session {
                connection: connection_id,
                request,
            };
            batch.execute(command, flush_list);
        }
    }

    /// Returns the `NOPERM` error, and logs a connection's first denial, subject to a rate limit.
    fn deny(&mut self, action: &str, name: &[u8], reason: &str) -> Stop {
        let channel = topic_to_channel(name);
        let client = &mut *self.client;
        let name = escape_for_display(&channel);
        let uptime_ms = self.batch.node.clock.uptime_ms();
        if !client.has_logged_denial && client.service.should_log_denial(uptime_ms) {
            client.has_logged_denial = true;
            let fields: [log::Field<'_>; 3] = [
                ("user", client.access.user()),
                ("topic", &name),
                ("why", &reason),
            ];
            let message =
                format!("{action} denied; further denials on this connection are not logged");
            log::warn(&message, &self.batch.connection.log_fields(&fields));
        }
        Stop::Error(format!(
            "NOPERM this user has no permissions to {action} to '{name}'"
        ))
    }

    fn reply(&mut self, reply: Reply<'_>) {
        self.batch
            .send(|outbound| outbound.resp().map(|resp| resp.reply(reply)));
    }

    fn with_outbound<T: Default>(&mut self, work: impl FnOnce(&mut Outbound) -> T) -> T {
        self.batch
            .with_outbound(|outbound| outbound.resp().map(work))
            .unwrap_or_default()
    }
}

/// A publish has QoS 1, so that the client gets its reply only after the message is committed.
fn to_publish<'a>(topic: &'a [u8], payload: &'a [u8]) -> TopicPublish<'a> {
    TopicPublish {
        packet_id: PACKET_ID,
        qos: 1,
        retain: false,
        topic,
        properties: &[],
        expiry: None,
        payload: Body::Whole(payload),
    }
}

/// The subscription options for QoS 0 with Retain Handling 2, which sends no retained messages
/// (MQTT 5.0 §3.8.3.1).
const QOS_0_WITHOUT_RETAINED: Options = Options(2 << 4);
