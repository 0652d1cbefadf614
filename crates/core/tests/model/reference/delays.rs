//! The model of delayed exchanges, as one list.

use super::letter::Letter;
use super::{Admission, Host};
use crate::plan::{Exchange, Overflow, To};

/// A message that an exchange holds until it is due. It is durable whatever its delivery mode.
#[derive(Clone, Debug)]
pub(super) struct Waiting {
    exchange: Exchange,
    due_at: u64,
    number: u64,
    letter: Letter,
    /// The queues that still need the message, once others have accepted it.
    left: Option<Vec<u64>>,
    /// The queues that the due message is waiting for. Later messages for them wait behind it. The
    /// retry time is unspecified.
    lines: Vec<u64>,
}

impl Waiting {
    fn is_overdue(&self) -> bool {
        !self.lines.is_empty()
    }
}

impl Exchange {
    pub(super) fn of(to: To) -> Self {
        match to {
            To::Queue(_) => Self::Default,
            To::Fanout => Self::Fanout,
            To::Direct(_) => Self::Direct,
            To::Later(_) => Self::Later,
            To::Slow => Self::Slow,
        }
    }
}

impl Letter {
    /// Whether the exchange delays this message.
    pub(super) fn waits_in(&self, exchange: Exchange) -> bool {
        Exchange::DELAYING.contains(&exchange) && self.delay.is_some_and(|delay| delay > 0)
    }
}

impl Host {
    pub(super) fn keep(&mut self, exchange: Exchange, mut letter: Letter) {
        letter.is_stored = true;
        let delay = u64::try_from(letter.delay.unwrap()).unwrap();
        let number = self.number();
        self.waiting.push(Waiting {
            exchange,
            due_at: self.now + delay,
            number,
            letter,
            left: None,
            lines: Vec::new(),
        });
        self.waiting
            .sort_by_key(|one| (one.exchange, one.due_at, one.number));
    }

    /// Returns the exchanges that have a due message.
    pub(super) fn due(&self) -> Vec<Exchange> {
        let is_due = |exchange: &Exchange| {
            self.waiting
                .iter()
                .filter(|one| !one.is_overdue())
                .any(|one| one.exchange == *exchange && one.due_at <= self.now)
        };
        Exchange::DELAYING.into_iter().filter(is_due).collect()
    }

    /// Routes the exchange's first due message by the current bindings.
    pub(super) fn send_due(&mut self, exchange: Exchange) {
        let is_it = |one: &Waiting| one.exchange == exchange && !one.is_overdue();
        let at = self.waiting.iter().position(is_it).unwrap();
        self.try_waiting(at);
    }

    /// Enqueues a due message in the queues that accept it, and keeps it waiting for the others.
    fn try_waiting(&mut self, at: usize) {
        let one = self.waiting[at].clone();
        let targets = self.targets_of(&one);
        let number = |id: &u8| self.queues[id].number;
        let is_open = |id: &u8| !self.is_behind(at, number(id));
        let open: Vec<u8> = targets.iter().copied().filter(is_open).collect();
        let is_left = |id: &&u8| !open.contains(id) || self.leaves(**id, &one.letter);
        let left: Vec<u64> = targets.iter().filter(is_left).map(number).collect();
        self.waiting[at].lines.clone_from(&left);
        if left.is_empty() {
            self.waiting.remove(at);
        } else if left.len() == targets.len() {
            return;
        } else {
            self.waiting[at].left = Some(left);
        }
        let mut letter = one.letter;
        letter.delay = letter.delay.map(|delay| -delay);
        self.put(&open, &letter);
    }

    /// Whether an earlier message of its exchange waits for that queue.
    fn is_behind(&self, at: usize, queue: u64) -> bool {
        let exchange = self.waiting[at].exchange;
        self.waiting[..at]
            .iter()
            .any(|one| one.exchange == exchange && one.lines.contains(&queue))
    }

    fn targets_of(&self, one: &Waiting) -> Vec<u8> {
        if one.left.is_none() {
            let routed = self.route(one.exchange, &one.letter.key);
            if !routed.is_empty() {
                return routed;
            }
        }
        let left = one.left.as_ref().unwrap_or(&one.lines);
        self.queues
            .iter()
            .filter(|(_, queue)| left.contains(&queue.number))
            .map(|(id, _)| *id)
            .collect()
    }

    /// Returns the states that result from retrying any refused message that is next for a queue.
    pub(super) fn retry_overdue(&self) -> Vec<Self> {
        let is_first = |at: &usize| {
            self.waiting[*at]
                .lines
                .iter()
                .any(|queue| !self.is_behind(*at, *queue))
        };
        let tried = (0..self.waiting.len()).filter(is_first).map(|at| {
            let mut next = self.clone();
            next.try_waiting(at);
            next
        });
        let before = self.waiting_texts();
        tried
            .filter(|next| next.waiting_texts() != before)
            .collect()
    }

    /// Clears the refusals, because after a restart refused messages are simply due again.
    pub(super) fn forget_refusals(&mut self) {
        for one in &mut self.waiting {
            one.lines.clear();
        }
    }

    pub(super) fn has_overdue(&self) -> bool {
        self.waiting.iter().any(Waiting::is_overdue)
    }

    /// Whether the queue refuses the message and the message must wait for it.
    fn leaves(&self, queue: u8, letter: &Letter) -> bool {
        let settings = &self.queues[&queue].settings;
        let dies = settings.overflow == Overflow::RejectDead && settings.dead.is_some();
        !dies && matches!(self.verdict(queue, letter, &[]), Admission::Refused)
    }

    pub(super) fn cancel_delay(&mut self, nth: u64) {
        let at = nth % self.waiting.len() as u64;
        self.waiting.remove(at as usize);
    }

    /// Returns the exchange and due time of each delayed message.
    pub(crate) fn waiting(&self) -> Vec<(Exchange, u64)> {
        self.waiting
            .iter()
            .map(|one| (one.exchange, one.due_at))
            .collect()
    }

    pub(super) fn waiting_texts(&self) -> Vec<(Exchange, u64, String)> {
        let all = self.waiting.iter();
        let text = |one: &Waiting| format!("{:?}", (one.letter.text(), &one.left, &one.lines));
        all.map(|one| (one.exchange, one.due_at, text(one)))
            .collect()
    }
}
