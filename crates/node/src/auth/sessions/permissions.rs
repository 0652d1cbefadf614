//! Maps MQTT topics and filters to the permissions that RabbitMQ requires of an MQTT client.

use menzil_base::login::LoginRefused;
use menzil_core::{Shard, Translation, plain_filter};
use menzil_model::Name;

use crate::auth::access::{PermissionCache, Right, Subject};

/// The permission checks of an MQTT client that lacks full access.
pub struct Permissions {
    pub cache: Box<PermissionCache>,
    exchange: Name,
    translation: Translation,
    /// The queues that RabbitMQ would create for the client's subscriptions.
    queues: [Vec<u8>; 2],
    /// A reusable buffer for the routing key or binding key of a check.
    key: Vec<u8>,
}

impl Permissions {
    pub fn new(
        cache: Box<PermissionCache>,
        exchange: Name,
        translation: Translation,
        client_id: &[u8],
    ) -> Self {
        let queues = [b"qos1", b"qos0"].map(|qos| [b"mqtt-subscription-", client_id, qos].concat());
        Self {
            cache,
            exchange,
            translation,
            queues,
            key: Vec::new(),
        }
    }

    /// Whether the client may write to a topic or read a filter. Returns `None`
    /// if the backend must be asked first.
    pub fn check_topic(&mut self, right: Right, mut topic_or_filter: &[u8]) -> Option<bool> {
        // A subscription also needs permissions on a queue.
        if right == Right::Read {
            topic_or_filter = plain_filter(topic_or_filter);
            if !self.may_have_queue()? {
                return Some(false);
            }
        } else if self.cache.allows_any_routing_key(self.exchange.as_bytes()) {
            return Some(true);
        }
        self.key.clear();
        self.translation.write_key(topic_or_filter, &mut self.key);
        let exchange = self.exchange.as_bytes();
        let key = self.key.as_slice();
        if !self.cache.check(Subject::exchange(exchange, right))? {
            return Some(false);
        }
        self.cache.check(Subject::Topic {
            exchange,
            key,
            right,
        })
    }

    /// Describes the permission that a denied subscription or publish lacks.
    pub fn missing_permission(&mut self, right: Right) -> String {
        if right == Right::Read && self.may_have_queue() != Some(true) {
            return "configure, write and read on the queue mqtt-subscription-CLIENTIDqos1"
                .to_owned();
        }
        let exchange = Subject::exchange(self.exchange.as_bytes(), right);
        if self.cache.check(exchange) == Some(true) {
            format!("the topic permission {}", right.name())
        } else {
            format!("{} on the exchange that mqtt_exchange names", right.name())
        }
    }

    /// Whether the client may receive the messages queued in its session.
    pub async fn may_consume(&mut self) -> Result<bool, LoginRefused> {
        loop {
            match self.try_check_consume() {
                Some(answer) => return Ok(answer),
                None => self.cache.look_up().await?,
            }
        }
    }

    /// Whether a CONNECT that resumes the client's session is known to be refused.
    pub fn forbids_resuming(&mut self, shard: &Shard, client_id: &[u8]) -> bool {
        Self::are_needed_to_resume(shard, client_id) && self.try_check_consume() == Some(false)
    }

    /// Whether resuming the session requires the read permission, which is so if it has messages or
    /// subscriptions.
    pub fn are_needed_to_resume(shard: &Shard, client_id: &[u8]) -> bool {
        let session = shard.view_session(client_id);
        session.is_some_and(|session| session.subscriptions + session.ready + session.in_flight > 0)
    }

    /// Whether the client is known to have the read permission on its session.
    pub fn allows_resuming(&mut self) -> bool {
        self.try_check_consume() == Some(true)
    }

    fn try_check_consume(&mut self) -> Option<bool> {
        for queue in &self.queues {
            if self.cache.check(Subject::Queue(queue, Right::Read))? {
                return Some(true);
            }
        }
        Some(false)
    }

    /// Whether the client may configure, write and read one of its queues. A session is one queue
    /// here, so permission on either name is enough.
    fn may_have_queue(&mut self) -> Option<bool> {
        for queue in &self.queues {
            let mut has_right = |right| self.cache.check(Subject::Queue(queue, right));
            if has_right(Right::Configure)? && has_right(Right::Write)? && has_right(Right::Read)? {
                return Some(true);
            }
        }
        Some(false)
    }
}
