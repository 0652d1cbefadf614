//! Imports MQTT sessions and retained messages from another broker.
//!
//! Invariant: nothing is stored that the caller may not publish, that a session's owner may not
//! read, or that exceeds a limit. Every omitted item is reported, and the outcome is returned only
//! after the imported items are committed.
//!
//! The *caller* is the user who runs the import, and an [`Owner`] checks that user's permissions. A
//! session's *owner* is the user whose client will resume the session.

mod owner;
mod request;

use std::time::{Duration, Instant};

use bytes::Bytes;
use menzil_base::config::Listener;
use menzil_core::matches;
use menzil_core::mqtt_import::{FinalSessionState, Refusal, Step};
use menzil_model::QueueId;
use menzil_model::fact::Subscription;
use serde::Serialize;

use self::owner::SessionAccess;
pub use self::request::Request;
use self::request::{Message, Session, remaining_ms};
use super::bridges::Bridges;
use super::review::review_session;
use crate::auth::access::{Denial, Owner, Right, Subject};
use crate::driver::Node;
use crate::driver::shard_driver::ShardDriver;
use crate::storage::commit_log::NotLeader;

/// How long one step waits for the disk to catch up.
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// What a request has imported.
#[derive(Default, Serialize)]
pub struct Outcome {
    pub retained: u64,
    pub sessions: u64,
    pub subscriptions: u64,
    pub messages: u64,
    /// The identifier of the last session, if the request announced more messages for it. The next
    /// request passes it as `continues`.
    pub unfinished: Option<u64>,
    left_out: Vec<LeftOut>,
}

/// Items that were not imported, with the reason.
#[derive(Serialize)]
struct LeftOut {
    reason: Reason,
    kind: &'static str,
    /// The topic of a retained message, or the client identifier.
    name: String,
    /// The topic filter, if the item is a subscription.
    filter: Option<String>,
    count: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Reason {
    Exists,
    Expired,
    /// No listener would admit the session's client.
    Owner,
    /// Several listeners would admit the client, as different users or with different rules.
    Listener,
    Denied,
    /// The publisher of a retained message may no longer publish it.
    Publisher,
    Limit,
    Invalid,
    Qos0,
    /// A message under `$SYS`.
    System,
}

/// Why a request was not completed. Repeating the import is safe.
pub enum ImportError {
    Denied(Denial),
    Unavailable(String),
}

/// Why one item was not imported. `LeftOut` skips the item, and `Stop` ends the request.
enum Failure {
    LeftOut(Reason),
    Stop(ImportError),
}

struct Import<'a> {
    node: &'a Node,
    shard: &'a ShardDriver,
    caller: &'a Owner,
    listeners: Vec<Listener>,
    bridges: Bridges<'a>,
    outcome: Outcome,
}

/// Imports one request into the virtual host. It blocks.
pub fn import(
    node: &Node,
    shard: &ShardDriver,
    caller: &Owner,
    request: &Request,
) -> Result<Outcome, ImportError> {
    let exchange = Subject::exchange(node.settings.mqtt_exchange.as_bytes(), Right::Write);
    caller
        .check(shard.name.as_bytes(), exchange)
        .map_err(ImportError::Denied)?;
    let mut import = Import {
        node,
        shard,
        caller,
        listeners: owner::listeners_for_vhost(node, &shard.name),
        bridges: Bridges::from_settings(node, shard),
        outcome: Outcome::default(),
    };

    for message in &request.retained {
        let result = import.import_retained(message);
        import.outcome.retained +=
            import.record_result(result, "retained", &message.topic, None)?;
    }

    for session in &request.sessions {
        let result = import.import_session(session);
        let count = import.record_result(result, "session", &session.client.client_id, None)?;
        if !session.more {
            import.outcome.sessions += count;
        }
    }
    node.log.sync_blocking(&shard.commit_progress)?;
    Ok(import.outcome)
}

impl Import<'_> {
    /// Validates and stores one retained message.
    fn import_retained(&self, message: &Message) -> Result<(), Failure> {
        let content = message.check(&self.node.settings)?;
        require(!message.payload.is_empty(), Reason::Invalid)?;
        self.check_caller_may_publish(&message.topic)?;
        let source = match &message.publisher {
            Some(client) if !client.bridge => Some(owner::find_source(
                self.node,
                &self.listeners,
                client,
                message,
            )?),
            Some(_) | None => None,
        };
        self.execute_step(Step::Retain(content.to_publish(), source))
            .map(drop)
    }

    /// Imports a session, or the part of it that this request contains.
    fn import_session(&mut self, session: &Session) -> Result<(), Failure> {
        let node = self.node;
        let name = &session.client.client_id;
        session.check(&node.settings)?;
        let mut access = if session.client.bridge || self.bridges.contains(name) {
            require(!self.bridges.has_session(name), Reason::Exists)?;
            SessionAccess::for_bridge()
        } else {
            SessionAccess::for_client(node, &self.shard.name, &self.listeners, session)?
        };

        let id = match session.continues {
            Some(id) => QueueId(id),
            None => self.create_session(name)?,
        };

        // Subscriptions are checked first, because they decide which messages are readable. They
        // are added only with the last part of the session.
        let check = |requested: &request::Subscription| {
            let subscription = requested.check(&node.settings)?;
            require(access.may_subscribe(&subscription.filter), Reason::Denied)?;
            Ok::<_, Failure>(subscription)
        };

        let subscriptions: Vec<_> = session.subscriptions.iter().map(check).collect();
        for message in &session.messages {
            let result = self.enqueue(id, message, &mut access, &subscriptions);
            self.outcome.messages += self.record_result(result, "message", name, None)?;
        }
        if session.more {
            self.outcome.unfinished = Some(id.0);
            return Ok(());
        }
        for (requested, checked) in session.subscriptions.iter().zip(subscriptions) {
            let result = checked.and_then(|subscription| {
                self.execute_step(Step::Subscribe(id, subscription))
                    .map(drop)
            });

            self.outcome.subscriptions +=
                self.record_result(result, "subscription", name, Some(&requested.filter))?;
        }
        self.finish_session(id, session, access)
    }

    fn finish_session(
        &self,
        id: QueueId,
        session: &Session,
        access: SessionAccess,
    ) -> Result<(), Failure> {
        let final_state = FinalSessionState {
            user: access.owner,
            exchange: access.exchange,
            expiry: session.expiry(),
            remaining_ms: session.expires_at.map(remaining_ms),
            awaiting_pubrel: session.received.clone(),
        };
        self.execute_step(Step::Finish(id, final_state))?;
        self.apply_topic_rules(id);
        Ok(())
    }

    /// Creates the session, and returns the identifier of its queue.
    fn create_session(&self, client_id: &str) -> Result<QueueId, Failure> {
        let sessions_max = self.node.settings.mqtt_sessions_max;
        // A limit of 0 means no limit, and an existing session does not add to the count.
        let is_within_limit = self.shard.inspect(|shard| {
            sessions_max == 0
                || shard.session_count() < sessions_max
                || shard.session_id(client_id.as_bytes()).is_some()
        });
        require(is_within_limit, Reason::Limit)?;
        self.execute_step(Step::Begin(Bytes::copy_from_slice(client_id.as_bytes())))?
            .ok_or(Failure::LeftOut(Reason::Exists))
    }

    fn enqueue(
        &self,
        id: QueueId,
        message: &Message,
        access: &mut SessionAccess,
        subscriptions: &[Result<Subscription, Failure>],
    ) -> Result<(), Failure> {
        let content = message.check(&self.node.settings)?;
        self.check_caller_may_publish(&message.topic)?;
        let topic = message.topic.as_bytes();
        let mut filters = subscriptions
            .iter()
            .flatten()
            .map(|subscription| &subscription.filter);
        let is_readable = access.may_receive(topic)
            && (access.may_subscribe(topic) || filters.any(|filter| matches(filter, topic)));
        require(is_readable, Reason::Denied)?;
        self.execute_step(Step::Enqueue(id, content.to_publish(), message.stage()))
            .map(drop)
    }

    /// Gives a complete session the topic rules of its owner, which are kept in memory.
    fn apply_topic_rules(&self, id: QueueId) {
        let node = self.node;
        let vhost = &self.shard.name;
        self.shard.with_batch(node, |batch, flush_list| {
            let rules = node.topic_rules.lock().clone();
            let client = batch.shard().session_client(id);
            if let Some(client) = client.filter(|client| client.connection.is_none()) {
                review_session(node, vhost, &client, rules.as_deref(), batch, flush_list);
            }
        });
    }

    /// Checks that the user who runs the import may publish to the topic.
    fn check_caller_may_publish(&self, topic: &str) -> Result<(), Failure> {
        let settings = &self.node.settings;
        let mut key = Vec::new();
        settings
            .topic_translation()
            .write_key(topic.as_bytes(), &mut key);
        let subject = Subject::Topic {
            exchange: settings.mqtt_exchange.as_bytes(),
            key: &key,
            right: Right::Write,
        };
        self.caller
            .check(self.shard.name.as_bytes(), subject)
            .map_err(|denial| Failure::Stop(ImportError::Denied(denial)))
    }

    /// Waits until the journal can take more. Fails if publishers are blocked.
    fn wait_for_journal(&self) -> Result<(), Failure> {
        let node = self.node;
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if *node.stopping.borrow() || node.refuses_in_process_clients() {
                return Err(unavailable("the node is stopping or in maintenance mode"));
            } else if let Some(reason) = node.blocked_reason() {
                return Err(unavailable(&format!("publishing is blocked: {reason}")));
            } else if !node.is_journal_behind() {
                return Ok(());
            } else if Instant::now() > deadline {
                return Err(unavailable("the disk is behind"));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Executes one step of the import on the shard. For `Step::Begin`, it returns the new
    /// session's identifier.
    fn execute_step(&self, step: Step<'_>) -> Result<Option<QueueId>, Failure> {
        self.wait_for_journal()?;
        let result = self.shard.with_batch(self.node, |batch, flush_list| {
            batch.import_mqtt(step, flush_list)
        });
        result.map_err(|refusal| match refusal {
            Refusal::Exists => Failure::LeftOut(Reason::Exists),
            Refusal::Limit => Failure::LeftOut(Reason::Limit),
            Refusal::Qos0 => Failure::LeftOut(Reason::Qos0),
            Refusal::Replaced => {
                unavailable("a client or another import has replaced a session meanwhile")
            }
            Refusal::DiskFull => unavailable("the disk is full"),
        })
    }

    /// Records the result of one item, and returns the number of imported items: 1 or 0. It fails
    /// if the result ends the whole request.
    fn record_result(
        &mut self,
        result: Result<(), Failure>,
        kind: &'static str,
        name: &str,
        filter: Option<&str>,
    ) -> Result<u64, ImportError> {
        let reason = match result {
            Ok(()) => return Ok(1),
            Err(Failure::Stop(error)) => return Err(error),
            Err(Failure::LeftOut(reason)) => reason,
        };

        let left_out = &mut self.outcome.left_out;
        let mut same_item = left_out.iter_mut().rev().take_while(|item| {
            item.kind == kind && item.name == name && item.filter.as_deref() == filter
        });
        match same_item.find(|item| item.reason == reason) {
            Some(known) => known.count += 1,
            None => left_out.push(LeftOut {
                reason,
                kind,
                name: name.to_owned(),
                filter: filter.map(str::to_owned),
                count: 1,
            }),
        }
        Ok(0)
    }
}

fn unavailable(reason: &str) -> Failure {
    Failure::Stop(ImportError::Unavailable(reason.to_owned()))
}

fn require(condition: bool, otherwise: Reason) -> Result<(), Failure> {
    if condition {
        Ok(())
    } else {
        Err(Failure::LeftOut(otherwise))
    }
}

impl From<NotLeader> for ImportError {
    fn from(error: NotLeader) -> Self {
        Self::Unavailable(error.to_string())
    }
}

impl From<ImportError> for Failure {
    fn from(error: ImportError) -> Self {
        Self::Stop(error)
    }
}
