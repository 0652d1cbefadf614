//! Unroutable messages by the exchange that they were published to: counts, frequent routing keys
//! and samples. The table is kept in memory only.
//!
//! MQTT publishes are left out, because a topic without a subscriber is normal. As in the
//! exchange's own counters, a publish in a transaction is counted when it is routed.

use menzil_model::{ConnectionId, ExchangeId, Map, Message, Name};

use super::Shard;
use super::frequent::{FrequentUnroutableKeys, UnroutableKey};
use super::sample::{UnroutableSample, UnroutableSamples};
use crate::api::{Body, ChannelKey, PublishRef};
use crate::delivery::RoutedPublish;
use crate::shard::ShardSettings;
use crate::shard::clients::Clients;
use crate::shard::monitoring::Monitoring;
use crate::topology::Topology;

/// The name prefix of capture queues, which collect unroutable messages for inspection.
pub const CAPTURE_PREFIX: &str = "menzil.unroutable.";
/// The most exchanges whose unroutable messages are tracked in one virtual host. A new one replaces
/// the least recently used.
const EXCHANGES_MAX: usize = 256;
/// The shortest time between two replacements of a tracked exchange, which limits their cost during
/// a flood.
const REPLACEMENT_INTERVAL_MS: u64 = 100;
/// The period that [`UnroutableExchange::recent`] covers.
pub const UNROUTABLE_WINDOW_MS: u64 = 5000;

/// What happened to an unroutable message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnroutableFate {
    /// The message was discarded.
    Dropped,
    /// The message was mandatory, and was returned to its publisher.
    Returned,
    /// The message went to a queue that collects unroutable messages; see [`CAPTURE_PREFIX`].
    Captured,
}

/// Unroutable messages by [`UnroutableFate`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnroutableCounts {
    /// Unroutable messages that were discarded.
    pub dropped: u64,
    /// Returned to the publisher.
    pub returned: u64,
    /// Sent to a queue that collects unroutable messages.
    pub captured: u64,
}

impl UnroutableCounts {
    /// The number of unroutable messages, whether dropped, returned or captured.
    pub fn total(&self) -> u64 {
        self.dropped + self.returned + self.captured
    }

    pub(super) fn count_message(&mut self, fate: UnroutableFate) {
        match fate {
            UnroutableFate::Dropped => self.dropped += 1,
            UnroutableFate::Returned => self.returned += 1,
            UnroutableFate::Captured => self.captured += 1,
        }
    }
}

/// The unroutable messages of one exchange.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnroutableExchange {
    /// The exchange that the messages were published to.
    pub exchange: Name,
    /// All unroutable messages since `first_at`, including those whose keys are no longer in
    /// `keys`.
    pub counts: UnroutableCounts,
    /// An estimate of the unroutable messages in the last [`UNROUTABLE_WINDOW_MS`].
    pub recent: UnroutableCounts,
    /// When the first unroutable message was routed, in milliseconds since 1970.
    pub first_at: u64,
    /// When the last unroutable message was routed, in milliseconds since 1970.
    pub last_at: u64,
    /// The most frequent routing keys, the highest count first.
    pub keys: Vec<UnroutableKey>,
}

/// One unroutable message.
pub(super) struct UnroutableMessage<'a> {
    exchange: &'a [u8],
    pub(super) key: &'a [u8],
    pub(super) properties: &'a [u8],
    pub(super) body_head: &'a [u8],
    pub(super) body_bytes: u64,
    pub(super) fate: UnroutableFate,
}

impl<'a> UnroutableMessage<'a> {
    fn from_message(message: &'a Message, fate: UnroutableFate) -> Self {
        let first_chunk = message.chunks().first().map(|chunk| &**chunk);
        Self {
            exchange: message.exchange(),
            key: message.routing_key(),
            properties: message.properties(),
            body_head: first_chunk.unwrap_or_else(|| message.inline_body()),
            body_bytes: message.body_bytes(),
            fate,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct UnroutableTracker {
    exchanges: Map<Name, ExchangeUnroutableStats>,
    last_replacement_at: u64,
}

#[derive(Debug)]
struct ExchangeUnroutableStats {
    id: ExchangeId,
    counts: UnroutableCounts,
    /// The counts as of `last_at`.
    windows: WindowCounts,
    first_at: u64,
    last_at: u64,
    keys: FrequentUnroutableKeys,
    samples: UnroutableSamples,
}

/// The counts in two consecutive periods of `UNROUTABLE_WINDOW_MS`.
#[derive(Clone, Copy, Debug, Default)]
struct WindowCounts {
    current: UnroutableCounts,
    previous: UnroutableCounts,
}

impl UnroutableTracker {
    pub(super) fn remove_exchange(&mut self, id: ExchangeId) {
        self.exchanges.retain(|_, stats| stats.id != id);
    }

    /// Starts tracking an exchange's unroutable messages. At the limit it replaces the least
    /// recently used exchange, or returns `None` if the last replacement was too recent.
    fn start_tracking_exchange(
        &mut self,
        name: &Name,
        id: ExchangeId,
        at: u64,
    ) -> Option<&mut ExchangeUnroutableStats> {
        if self.exchanges.len() >= EXCHANGES_MAX {
            if at < self.last_replacement_at + REPLACEMENT_INTERVAL_MS {
                return None;
            }
            self.last_replacement_at = at;
            let oldest = self.exchanges.values().min_by_key(|stats| stats.last_at)?;
            self.remove_exchange(oldest.id);
        }
        Some(
            self.exchanges
                .entry(name.clone())
                .or_insert_with(|| ExchangeUnroutableStats {
                    id,
                    counts: UnroutableCounts::default(),
                    windows: WindowCounts::default(),
                    first_at: at,
                    last_at: at,
                    keys: FrequentUnroutableKeys::default(),
                    samples: UnroutableSamples::default(),
                }),
        )
    }
}

impl ExchangeUnroutableStats {
    /// Returns the counts in the period of `UNROUTABLE_WINDOW_MS` that contains the time `at`, and
    /// in the period before it.
    fn counts_in_time_windows(&self, at: u64) -> WindowCounts {
        let elapsed_periods =
            (at / UNROUTABLE_WINDOW_MS).saturating_sub(self.last_at / UNROUTABLE_WINDOW_MS);
        match elapsed_periods {
            0 => self.windows,
            1 => WindowCounts {
                current: UnroutableCounts::default(),
                previous: self.windows.current,
            },
            _ => WindowCounts::default(),
        }
    }

    fn count_message(&mut self, unroutable: &UnroutableMessage<'_>, at: u64) {
        self.windows = self.counts_in_time_windows(at);
        self.windows.current.count_message(unroutable.fate);
        self.last_at = at;
        self.counts.count_message(unroutable.fate);
        self.keys.count_key(unroutable.key, unroutable.fate, at);
    }

    fn to_report(&self, exchange: &Name, at: u64) -> UnroutableExchange {
        let WindowCounts { current, previous } = self.counts_in_time_windows(at);
        // The previous period counts in proportion to its overlap with the window that ends now.
        let overlap_ms = UNROUTABLE_WINDOW_MS - at % UNROUTABLE_WINDOW_MS;
        let prorate = |count: u64| (count * overlap_ms).div_ceil(UNROUTABLE_WINDOW_MS);
        UnroutableExchange {
            exchange: exchange.clone(),
            counts: self.counts,
            recent: UnroutableCounts {
                dropped: current.dropped + prorate(previous.dropped),
                returned: current.returned + prorate(previous.returned),
                captured: current.captured + prorate(previous.captured),
            },
            first_at: self.first_at,
            last_at: self.last_at,
            keys: self.keys.keys_by_count(),
        }
    }
}

impl Shard {
    /// The exchanges that had unroutable messages since the process started; at most 256, in no
    /// particular order.
    pub fn unroutable(&self, now: u64) -> Vec<UnroutableExchange> {
        let at = self.settings.to_wall_clock(now);
        self.monitoring
            .unroutable
            .exchanges
            .iter()
            .map(|(name, stats)| stats.to_report(name, at))
            .collect()
    }

    /// As [`Shard::unroutable`], for one exchange.
    pub fn unroutable_of(&self, now: u64, exchange: &[u8]) -> Option<UnroutableExchange> {
        let (name, stats) = self
            .monitoring
            .unroutable
            .exchanges
            .get_key_value(exchange)?;
        Some(stats.to_report(name, self.settings.to_wall_clock(now)))
    }

    /// The last unroutable messages of an exchange; at most 10, the newest first.
    pub fn unroutable_samples(&self, exchange: &[u8]) -> Vec<UnroutableSample> {
        let stats = self.monitoring.unroutable.exchanges.get(exchange);
        stats.map_or_else(Vec::new, |stats| stats.samples.to_vec())
    }

    /// Records a message as unroutable if it reaches only a queue that collects such messages
    /// (`CAPTURE_PREFIX`). Routes to such a queue do not take the fast path.
    #[inline]
    pub(crate) fn record_if_captured(
        &mut self,
        now: u64,
        from: Option<ConnectionId>,
        publish: &RoutedPublish,
    ) {
        if self.reaches_only_capture_queue(publish) {
            let unroutable =
                UnroutableMessage::from_message(&publish.message, UnroutableFate::Captured);
            self.monitoring.record_unroutable_message(
                &self.clients,
                &self.topology,
                self.settings.to_wall_clock(now),
                from,
                &unroutable,
            );
        }
    }

    #[inline]
    fn reaches_only_capture_queue(&self, publish: &RoutedPublish) -> bool {
        // An exchange's internal queues of delayed or retained messages do not count as recipients.
        let mut queues = publish.targets.iter().filter(|id| !id.is_store());
        let Some(id) = queues.next() else {
            return false;
        };
        if queues.next().is_some() {
            return false;
        }
        let Some(queue) = self.queues.by_id.get(id) else {
            return false;
        };
        let name = queue.definition.name.as_bytes();
        if !name.starts_with(CAPTURE_PREFIX.as_bytes()) {
            return false;
        }

        let has_mqtt_recipients = !publish.sessions.is_empty() || !publish.shared_queues.is_empty();
        // A publish to the default exchange addresses the queue by name, so it is not a capture.
        let uses_default_exchange = publish.message.exchange().is_empty();
        !has_mqtt_recipients && !uses_default_exchange
    }
}

impl Monitoring {
    /// Records an unroutable publish that is dropped or returned.
    #[cold]
    pub(crate) fn record_unroutable(
        &mut self,
        clients: &Clients,
        topology: &Topology,
        settings: &ShardSettings,
        now: u64,
        key: ChannelKey,
        publish: &PublishRef<'_>,
    ) {
        let from = key.connection;
        // Only shovels and federation links attach identifiers to their publishes.
        let is_link = clients
            .channels
            .get(&key)
            .is_some_and(|channel| channel.publish_ids.is_some());
        // An HTTP publish uses an in-process connection. It only reports `routed: false` and
        // discards the returned message, so the message counts as dropped. A link can be
        // in-process too, but does receive returns.
        let receives_returns = is_link || !from.is_in_process();

        let unroutable = UnroutableMessage {
            exchange: publish.exchange,
            key: publish.routing_key,
            properties: publish.properties,
            body_head: match publish.body {
                Body::Whole(body) => body,
                Body::Parts(parts) => parts.first().map_or_default(|part| &**part),
            },
            body_bytes: publish.body_bytes(),
            fate: if publish.mandatory && receives_returns {
                UnroutableFate::Returned
            } else {
                UnroutableFate::Dropped
            },
        };
        self.record_unroutable_message(
            clients,
            topology,
            settings.to_wall_clock(now),
            Some(from),
            &unroutable,
        );
    }

    /// Records a delayed message that is unroutable in `exchange` when it is due.
    pub(crate) fn record_unroutable_delayed(
        &mut self,
        clients: &Clients,
        topology: &Topology,
        settings: &ShardSettings,
        now: u64,
        exchange: &Name,
        message: &Message,
    ) {
        let mut unroutable = UnroutableMessage::from_message(message, UnroutableFate::Dropped);
        unroutable.exchange = exchange.as_bytes();
        self.record_unroutable_message(
            clients,
            topology,
            settings.to_wall_clock(now),
            None,
            &unroutable,
        );
    }

    #[cold]
    fn record_unroutable_message(
        &mut self,
        clients: &Clients,
        topology: &Topology,
        at: u64,
        from: Option<ConnectionId>,
        unroutable: &UnroutableMessage<'_>,
    ) {
        let tracker = &mut self.unroutable;
        let stats = match tracker.exchanges.get_mut(unroutable.exchange) {
            Some(stats) => Some(stats),
            None => topology.exchange(unroutable.exchange).and_then(|exchange| {
                tracker.start_tracking_exchange(&exchange.name, exchange.id, at)
            }),
        };
        let Some(stats) = stats else { return };
        stats.count_message(unroutable, at);
        let connections = &clients.connections;
        let publisher = || from.and_then(|id| Some((id, connections.get(&id)?.user.clone())));
        stats.samples.add_rate_limited(unroutable, at, publisher);
    }
}
