//! A message and its dead-letter history.

use crate::plan::{Input, To};

/// A published or dead-lettered message.
#[derive(Clone, Debug)]
pub(super) struct Letter {
    pub(super) input: Input,
    pub(super) body: String,
    pub(super) key: String,
    /// The `x-delay` header, negated once the delay has passed.
    pub(super) delay: Option<i64>,
    pub(super) deaths: Vec<Death>,
    /// Whether the last queue or exchange that held the message stored it on disk.
    pub(super) is_stored: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Death {
    queue: u8,
    reason: Reason,
    count: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    Expired,
    Rejected,
    MaxLength,
    DeliveryLimit,
}

impl Letter {
    pub(super) fn new(input: &Input, body: &str) -> Self {
        let key = match input.to {
            To::Queue(queue) => format!("q{queue}"),
            To::Fanout | To::Slow => String::new(),
            To::Direct(key) | To::Later(key) => key.to_string(),
        };
        Self {
            input: *input,
            body: body.to_owned(),
            key,
            delay: input.delay.map(i64::from),
            deaths: Vec::new(),
            is_stored: false,
        }
    }

    /// Whether a durable queue stores the message on disk.
    pub(super) fn persists(&self) -> bool {
        self.input.persistent || self.is_stored
    }

    /// Records a dead-lettering from `queue` in the history.
    pub(super) fn record_death(&mut self, queue: u8, reason: Reason) {
        let same = self
            .deaths
            .iter()
            .position(|death| (death.queue, death.reason) == (queue, reason));
        let before = same.map_or(0, |at| self.deaths.remove(at).count);
        self.deaths.insert(
            0,
            Death {
                queue,
                reason,
                count: before + 1,
            },
        );
    }

    /// Whether routing to `queue` would complete a dead-letter cycle without a rejection.
    pub(super) fn is_cycle(&self, queue: u8) -> bool {
        let Some(at) = self.deaths.iter().position(|death| death.queue == queue) else {
            return false;
        };
        self.deaths[0].reason != Reason::Rejected
            && self.deaths[..=at]
                .iter()
                .all(|death| death.reason != Reason::Rejected)
    }

    /// Formats the body with its `x-delay` and `x-death` headers.
    pub(super) fn text(&self) -> String {
        let word = |reason| match reason {
            Reason::Expired => "expired",
            Reason::Rejected => "rejected",
            Reason::MaxLength => "maxlen",
            Reason::DeliveryLimit => "delivery_limit",
        };
        let deaths = self
            .deaths
            .iter()
            .map(|one| format!(" q{} {} {}", one.queue, word(one.reason), one.count));
        let delay = self.delay.map(|delay| format!(" delay {delay}"));
        self.body.clone() + &delay.unwrap_or_default() + &deaths.collect::<String>()
    }
}
