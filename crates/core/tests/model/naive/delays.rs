//! What waits in exchanges, as one list.

use std::collections::BTreeSet;

use super::letter::Letter;
use super::{Host, Taken};
use crate::plan::{Exchange, Overflow, To};

/// A message that an exchange keeps until it is due. It is on disk, whatever it says.
#[derive(Clone, Debug)]
pub(super) struct Waiting {
    exchange: Exchange,
    due_at: u64,
    number: u64,
    letter: Letter,
    /// The numbers of the queues that are still to get it, once others have it.
    left: Option<Vec<u64>>,
    /// All refused it when it was due. When it is tried again is not said.
    is_overdue: bool,
    /// The queue that did, where it is one: what waits for the same keeps its order.
    line: Option<u8>,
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
    /// Whether it is to wait there.
    pub(super) fn waits_in(&self, exchange: Exchange) -> bool {
        Exchange::DELAYING.contains(&exchange) && self.delay.is_some_and(|delay| delay > 0)
    }
}

impl Host {
    pub(super) fn keep(&mut self, exchange: Exchange, letter: Letter) {
        let delay = u64::try_from(letter.delay.unwrap()).unwrap();
        self.keep_until(exchange, self.now + delay, letter, None);
    }

    fn keep_until(
        &mut self,
        exchange: Exchange,
        due_at: u64,
        letter: Letter,
        left: Option<Vec<u64>>,
    ) {
        let number = self.number();
        self.waiting.push(Waiting {
            exchange,
            due_at,
            number,
            letter,
            left,
            is_overdue: false,
            line: None,
        });
        self.waiting
            .sort_by_key(|one| (one.exchange, one.due_at, one.number));
    }

    /// Exchanges with something that is due.
    pub(super) fn due(&self) -> Vec<Exchange> {
        let is_due = |exchange: &Exchange| {
            let mut waiting = self.waiting.iter().filter(|one| !one.is_overdue);
            waiting.any(|one| one.exchange == *exchange && one.due_at <= self.now)
        };
        Exchange::DELAYING.into_iter().filter(is_due).collect()
    }

    /// The first one goes where a publish would go now.
    pub(super) fn send_due(&mut self, exchange: Exchange) {
        let is_it = |one: &Waiting| one.exchange == exchange && !one.is_overdue;
        let at = self.waiting.iter().position(is_it).unwrap();
        if self.can_go(&self.waiting[at]) {
            self.send_waiting(at);
        } else {
            let targets = self.targets_of(&self.waiting[at]);
            self.waiting[at].is_overdue = true;
            self.waiting[at].line = (targets.len() == 1).then_some(targets[0]);
        }
    }

    /// It goes to the queues that take it, and waits anew for the others.
    fn send_waiting(&mut self, at: usize) {
        let one = self.waiting.remove(at);
        let targets = self.targets_of(&one);
        let left = targets.iter().filter(|id| self.leaves(**id, &one.letter));
        let left: Vec<u64> = left.map(|id| self.queues[id].number).collect();
        let mut letter = one.letter.clone();
        letter.delay = letter.delay.map(|delay| -delay);
        self.put(&targets, &letter);
        if !left.is_empty() {
            self.keep_until(one.exchange, one.due_at, one.letter, Some(left));
        }
    }

    fn targets_of(&self, one: &Waiting) -> Vec<u8> {
        let Some(left) = &one.left else {
            return self.route(one.exchange, &one.letter.key);
        };
        let all = self.queues.keys().copied();
        all.filter(|id| left.contains(&self.queues[id].number))
            .collect()
    }

    /// Whether a queue takes it, or none is there to wait for.
    fn can_go(&self, one: &Waiting) -> bool {
        let targets = self.targets_of(one);
        targets.is_empty() || !targets.iter().all(|id| self.leaves(*id, &one.letter))
    }

    /// What may come of one more try of any that is overdue and the first of its line.
    pub(super) fn overdue_tried(&self) -> Vec<Self> {
        let (mut all, mut lines) = (Vec::new(), BTreeSet::new());
        for (at, one) in self.waiting.iter().enumerate() {
            let is_first = one
                .line
                .is_none_or(|line| lines.insert((one.exchange, line)));
            if one.is_overdue && is_first && self.can_go(one) {
                let mut next = self.clone();
                next.send_waiting(at);
                all.push(next);
            }
        }
        all
    }

    /// What is not for the queue of its line any more may have been put into any other.
    pub(super) fn leave_lines(&mut self) {
        for at in 0..self.waiting.len() {
            let one = &self.waiting[at];
            self.waiting[at].line = one.line.filter(|line| self.targets_of(one).contains(line));
        }
    }

    /// After a restart they are due as before.
    pub(super) fn forget_refusals(&mut self) {
        for one in &mut self.waiting {
            (one.is_overdue, one.line) = (false, None);
        }
    }

    pub(super) fn has_overdue(&self) -> bool {
        self.waiting.iter().any(|one| one.is_overdue)
    }

    /// Whether a queue refuses it, and it waits for that one.
    fn leaves(&self, queue: u8, letter: &Letter) -> bool {
        let settings = &self.queues[&queue].settings;
        let dies = settings.overflow == Overflow::RejectDead && settings.dead.is_some();
        !dies && matches!(self.verdict(queue, letter, &[]), Taken::Refused)
    }

    pub(super) fn cancel_delay(&mut self, nth: u64) {
        let at = nth % self.waiting.len() as u64;
        self.waiting.remove(at as usize);
    }

    /// When each exchange sends on what it keeps.
    pub(crate) fn waiting(&self) -> Vec<(Exchange, u64)> {
        let all = self.waiting.iter();
        all.map(|one| (one.exchange, one.due_at)).collect()
    }

    pub(super) fn waiting_texts(&self) -> Vec<(Exchange, u64, String)> {
        let all = self.waiting.iter();
        let text = |one: &Waiting| {
            format!(
                "{:?}",
                (one.letter.text(), &one.left, one.is_overdue, one.line)
            )
        };
        all.map(|one| (one.exchange, one.due_at, text(one)))
            .collect()
    }
}
