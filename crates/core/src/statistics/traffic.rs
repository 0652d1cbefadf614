//! Message counters for each exchange, queue and channel.
//!
//! Ordinary deliveries, to consumers that acknowledge, are not counted separately. Their number is
//! derived from the total, so that they cost nothing extra.

/// Publishes of clients to an exchange, or on a channel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Publishes {
    /// The total number of publishes.
    pub published: u64,
    /// The total number of queues and sessions that the publishes were routed to.
    pub copies: u64,
    /// Unroutable publishes that were dropped.
    pub dropped: u64,
    /// Unroutable publishes that were returned.
    pub returned: u64,
}

impl Publishes {
    /// Counts a publish that was routed to `copies` recipients.
    #[inline]
    pub(crate) fn count_publish(&mut self, copies: usize, mandatory: bool) {
        self.published += 1;
        match (copies, mandatory) {
            (0, false) => self.dropped += 1,
            (0, true) => self.returned += 1,
            _ => self.copies += copies as u64,
        }
    }
}

/// Counters of special deliveries: `no-ack`, redelivered and `basic.get`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeliveryCounters {
    pub(crate) no_ack: u64,
    pub(crate) redelivered: u64,
    pub(crate) get: u64,
    pub(crate) get_no_ack: u64,
    pub(crate) get_empty: u64,
}

impl DeliveryCounters {
    /// Derives the counts by kind from the totals of deliveries and acknowledgements, including
    /// automatic ones.
    pub(crate) fn counts_by_kind(&self, delivered: u64, acknowledged: u64) -> Consumed {
        let automatic = self.no_ack + self.get_no_ack;
        Consumed {
            deliver: delivered.saturating_sub(automatic + self.get),
            deliver_no_ack: self.no_ack,
            get: self.get,
            get_no_ack: self.get_no_ack,
            get_empty: self.get_empty,
            redeliver: self.redelivered,
            ack: acknowledged.saturating_sub(automatic),
        }
    }
}

/// Delivery and acknowledgement counts, with RabbitMQ's names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Consumed {
    /// Deliveries to consumers that acknowledge.
    pub deliver: u64,
    /// Deliveries to `no-ack` consumers.
    pub deliver_no_ack: u64,
    /// Messages fetched by `basic.get` without `no-ack`.
    pub get: u64,
    /// Messages fetched by `basic.get` with `no-ack`.
    pub get_no_ack: u64,
    /// `basic.get` that found nothing.
    pub get_empty: u64,
    /// Deliveries of all these kinds that were marked as redelivered.
    pub redeliver: u64,
    /// Deliveries that a client acknowledged.
    pub ack: u64,
}

impl Consumed {
    /// Deliveries of all kinds.
    pub fn deliver_get(&self) -> u64 {
        self.deliver + self.deliver_no_ack + self.get + self.get_no_ack
    }
}

/// Counters of queues, exchanges and channels, summed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Messages that entered queues.
    pub enqueued: u64,
    /// Deliveries from queues.
    pub queue_deliveries: Consumed,
    /// Publishes to exchanges.
    pub exchange_publishes: Publishes,
    /// Publishes on channels.
    pub channel_publishes: Publishes,
    /// Deliveries on channels.
    pub channel_deliveries: Consumed,
}

crate::add_by_field!(Publishes: published copies dropped returned);
crate::add_by_field!(DeliveryCounters: no_ack redelivered get get_no_ack get_empty);
crate::add_by_field!(Consumed: deliver deliver_no_ack get get_no_ack get_empty redeliver ack);
crate::add_by_field!(Traffic:
    enqueued queue_deliveries exchange_publishes channel_publishes channel_deliveries);
