//! Repeats the review of a session with denied filters, because backends do not announce changes.
//!
//! A backend answers one check at a time, so one review can mix answers from before and after a
//! change. Invariant: denials are confirmed only if two reviews that share no answer agree on them.
//!
//! A *review* checks the subscriptions of an MQTT session against the user's permissions. The
//! session discards the messages of denied filters only after the denials are *confirmed*.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Sleep, sleep};

const INTERVAL: Duration = Duration::from_mins(1);
const CONFIRMATION_DELAY: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Recheck {
    /// The denied filters of the latest complete review, or an empty list if that review permitted
    /// no subscription.
    latest_denials: Vec<Bytes>,
    /// The value of `latest_denials` when the last recheck began, unless a review has differed
    /// since.
    previous_denials: Vec<Bytes>,
    /// Whether the next review begins after `CONFIRMATION_DELAY` instead of `INTERVAL`.
    is_urgent: bool,
    timer: Option<Pin<Box<Sleep>>>,
}

impl Recheck {
    /// Records a complete review with denials. Returns whether they are confirmed. Denials are
    /// never confirmed while the session has no permitted filter.
    pub(super) fn confirm(&mut self, denied: Vec<Bytes>, has_permitted_filter: bool) -> bool {
        let is_confirmed = has_permitted_filter && denied == self.previous_denials;
        if !is_confirmed {
            self.previous_denials.clear();
            if has_permitted_filter {
                self.expedite();
            }
        }
        self.latest_denials = if has_permitted_filter {
            denied
        } else {
            Vec::new()
        };
        is_confirmed
    }

    /// Shortens the wait for the next review, unless the denials are confirmed.
    pub(super) fn expedite(&mut self) {
        let are_denials_confirmed = !self.previous_denials.is_empty();
        if !are_denials_confirmed && !self.is_urgent {
            self.is_urgent = true;
            self.timer = None;
        }
    }

    /// Waits for the time of the next review. When this is ready, the caller must forget all
    /// answers and review the session.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let delay = if self.is_urgent {
            CONFIRMATION_DELAY
        } else {
            INTERVAL
        };
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(delay)));
        ready!(timer.as_mut().poll(cx));
        self.begin();
        Poll::Ready(())
    }

    /// Whether the latest review has denials that another one can confirm.
    pub(super) fn can_confirm(&self) -> bool {
        !self.latest_denials.is_empty()
    }

    /// Begins the next review. The caller must forget all answers.
    pub(super) fn begin(&mut self) {
        *self = Self {
            previous_denials: std::mem::take(&mut self.latest_denials),
            ..Self::default()
        };
    }
}
