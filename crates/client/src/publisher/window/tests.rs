//! The window against a model, with a simulated broker that answers and fails at random.

use tokio::sync::oneshot;

use super::*;
use crate::publisher::outcome::Outcome;
use crate::{ErrorKind, FieldValue};

const RETRIES: u32 = 2;
const RETRY_DELAY: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Good,
    Unroutable,
    Bad,
}

struct Item {
    kind: Kind,
    message: Message,
    receiver: oneshot::Receiver<Outcome>,
    permits: u32,
    deadline: Instant,
    /// The state, or `None` once the message has its outcome.
    state: Option<MessageState>,
    sequence: u64,
    attempts: u32,
    nacks: u32,
    retry_at: Option<Instant>,
    /// Whether a queue has it although no ack has said so.
    is_stored: bool,
}

struct Model {
    window: Window,
    random: fastrand::Rng,
    now: Instant,
    items: Vec<Item>,
    sequence: u64,
    /// Sequence numbers and items that the broker has not read.
    unread: VecDeque<(u64, usize)>,
    /// Those that it has read and not confirmed.
    unconfirmed: Vec<(u64, usize)>,
    has_expired_pending: bool,
}

impl Model {
    fn new(seed: u64) -> Self {
        let options = PublisherOptions {
            retries: RETRIES,
            retry_delay: RETRY_DELAY,
            ..PublisherOptions::default()
        };
        Self {
            window: Window::new(&options),
            random: fastrand::Rng::with_seed(seed),
            now: Instant::now(),
            items: Vec::new(),
            sequence: 0,
            unread: VecDeque::new(),
            unconfirmed: Vec::new(),
            has_expired_pending: false,
        }
    }

    /// All messages have the same destination and body. Only those with an ID of their own expire.
    fn push(&mut self) {
        let kind = match self.random.u8(..10) {
            0 => Kind::Bad,
            1 | 2 => Kind::Unroutable,
            _ => Kind::Good,
        };
        let message = Message::new("", "", "body");
        let name = self.items.len().to_string();
        let (message, seconds) = match self.random.u8(..8) {
            0 => (message.with_header("name", name), 1 << 20),
            1 => (message.with_id("same").with_header("name", name), 1 << 20),
            2 => (
                message.with_header("BCC", vec![FieldValue::from(name)]),
                1 << 20,
            ),
            _ => (message.with_id(name), self.random.u64(1..60)),
        };
        let deadline = self.now + Duration::from_secs(seconds);
        let (sender, receiver) = oneshot::channel();
        let mut entry = Entry::new(&mut message.clone(), deadline, sender).unwrap();
        let permits = self.random.u32(1..1000);
        entry.permits = permits;
        self.window.push(entry);
        self.items.push(Item {
            kind,
            message,
            receiver,
            permits,
            deadline,
            state: Some(MessageState::Waiting),
            sequence: 0,
            attempts: 0,
            nacks: 0,
            retry_at: None,
            is_stored: false,
        });
    }

    fn pending(&self) -> Vec<usize> {
        let is_pending = |index: &usize| self.items[*index].state == Some(MessageState::Pending);
        (0..self.items.len()).filter(is_pending).collect()
    }

    fn send(&mut self) {
        let first = self.items.iter().position(|item| {
            item.retry_at.is_none()
                && item
                    .state
                    .is_some_and(|state| state != MessageState::Pending)
        });
        let Some(entry) = self.window.next_to_send(usize::MAX) else {
            assert!(first.is_none() || !self.pending().is_empty(), "stalled");
            return;
        };
        let index = first.unwrap();
        let item = &mut self.items[index];
        assert_eq!(entry.properties(), item.message.properties, "order");
        self.sequence += 1;
        item.attempts += 1;
        item.state = Some(MessageState::Pending);
        item.sequence = self.sequence;
        self.unread.push_back((self.sequence, index));
    }

    fn read(&mut self) {
        let Some((sequence, index)) = self.unread.pop_front() else {
            return;
        };
        self.unconfirmed.push((sequence, index));
        match self.items[index].kind {
            Kind::Good => self.items[index].is_stored = true,
            Kind::Bad => self.lose(Some(index)),
            Kind::Unroutable => {
                let mut message = self.items[index].message.clone();
                if let Some(headers) = &mut message.properties.headers {
                    headers.remove("BCC");
                    headers.insert("received", 1);
                }
                self.window
                    .handle_return(312, b"NO_ROUTE", &message)
                    .unwrap();
                self.end(index, Some(Failure::Returned));
            }
        }
    }

    fn confirm(&mut self, is_ack: bool) {
        let Some(&(last, _)) = self.random.choice(&self.unconfirmed) else {
            return;
        };
        let multiple = self.random.bool();
        self.window
            .confirm(last, multiple, is_ack, self.now)
            .unwrap();
        let covered: Vec<_> = self
            .unconfirmed
            .extract_if(.., |(sequence, _)| {
                *sequence == last || (multiple && *sequence < last)
            })
            .collect();
        for (_, index) in covered {
            let item = &mut self.items[index];
            if is_ack {
                self.end(index, None);
            } else if item.state.is_some() {
                item.nacks += 1;
                item.is_stored = false;
                item.state = Some(MessageState::Waiting);
                item.retry_at = Some(self.now + RETRY_DELAY);
                if item.nacks > RETRIES {
                    self.end(index, Some(Failure::Rejected));
                }
            }
        }
    }

    fn lose(&mut self, refused: Option<usize>) {
        let error = Error::reply(ErrorKind::ChannelClosed, 406, b"PRECONDITION_FAILED");
        let unknown = self.window.handle_channel_loss(refused.map(|_| &error));
        let pending = self.pending();
        let cause = refused.filter(|index| pending == [*index] && !self.has_expired_pending);
        if let Some(index) = cause {
            assert_eq!(unknown, 0);
            self.items[index].state = Some(MessageState::Waiting);
            if !self.items[index].receiver.is_empty() {
                assert!(self.items[index].attempts > 1);
                self.end(index, Some(Failure::Refused));
            }
        } else {
            assert_eq!(unknown, pending.len());
            for index in pending {
                self.items[index].state = Some(MessageState::Unknown);
            }
        }
        self.unread.clear();
        self.unconfirmed.clear();
        self.sequence = 0;
        self.has_expired_pending = false;
    }

    fn tick(&mut self) {
        self.now += Duration::from_secs(1);
        self.window.tick(self.now, String::new);
        for index in 0..self.items.len() {
            let item = &mut self.items[index];
            item.retry_at.take_if(|due| *due <= self.now);
            if item.deadline <= self.now {
                self.has_expired_pending |= item.state == Some(MessageState::Pending);
                self.end(index, Some(Failure::Expired));
            }
        }
    }

    /// The item must have this outcome now, unless it has had one before.
    fn end(&mut self, index: usize, failure: Option<Failure>) {
        let item = &mut self.items[index];
        let Some(state) = item.state.take() else {
            return;
        };
        match item.receiver.try_recv().expect("no outcome") {
            Ok(attempts) => assert_eq!((None, attempts), (failure, item.attempts)),
            Err(error) => {
                assert_eq!(
                    (Some(error.failure), &*error.message),
                    (failure, &item.message)
                );
                let is_unanswered =
                    failure == Some(Failure::Expired) && state != MessageState::Waiting;
                assert!(error.may_be_stored || !(item.is_stored || is_unanswered));
            }
        }
    }

    fn check(&mut self) {
        let (open, ended): (Vec<_>, Vec<_>) =
            self.items.iter().partition(|item| item.state.is_some());
        let describe = |item: &&Item| OpenMessage {
            message_id: item.message.properties.message_id.clone(),
            state: item.state.unwrap(),
            sequence: (item.attempts > 0).then_some(item.sequence),
            attempts: item.attempts,
        };
        assert_eq!(
            self.window.open_messages(),
            open.iter().map(describe).collect::<Vec<_>>()
        );
        assert_eq!(
            self.window.freed_permits,
            ended
                .iter()
                .map(|item| item.permits as usize)
                .sum::<usize>()
        );
        let count = |state| open.iter().filter(|item| item.state == Some(state)).count() as u64;
        let counts = self.window.counts();
        assert_eq!(
            [counts.waiting, counts.pending, counts.unknown],
            [
                MessageState::Waiting,
                MessageState::Pending,
                MessageState::Unknown
            ]
            .map(count)
        );
        assert_eq!(counts.confirmed + counts.failed(), ended.len() as u64);
        assert!(
            self.window
                .confirm(self.sequence + 1, true, true, self.now)
                .is_err()
        );
    }

    fn step(&mut self) {
        match self.random.u8(..40) {
            0..6 => self.push(),
            6..20 => self.send(),
            20..29 => self.read(),
            29..33 => self.confirm(true),
            33..36 => self.confirm(false),
            36..39 => self.tick(),
            _ => self.lose(None),
        }
        self.check();
    }

    /// With a healthy broker every message ends, after a few round trips for each.
    fn finish(&mut self) {
        (0..RETRY_DELAY.as_secs()).for_each(|_| self.tick());
        for _ in 0..4 * self.items.len() {
            (0..8).for_each(|_| self.send());
            while !(self.unread.is_empty() && self.unconfirmed.is_empty()) {
                self.read();
                self.confirm(true);
            }
        }
        self.check();
        assert!(self.window.is_empty());
    }
}

#[test]
fn the_window_agrees_with_the_model() {
    let only = std::env::var("SEED").map(|seed| seed.parse().unwrap());
    for seed in only.map_or(0..=399, |seed| seed..=seed) {
        let result = std::panic::catch_unwind(|| {
            let mut model = Model::new(seed);
            (0..300).for_each(|_| model.step());
            model.finish();
        });
        assert!(
            result.is_ok(),
            "repeat with: SEED={seed} cargo test -p menzil-client --lib window"
        );
    }
}

/// The worst broker stores the messages before a bad one, and confirms none of them.
#[test]
fn a_refusal_costs_few_copies_and_round_trips() {
    let mut window = Window::new(&PublisherOptions::default());
    let now = Instant::now();
    let bad = 1000;
    for _ in 0..2 * bad {
        let entry = Entry::new(&mut Message::new("", "", ""), now, oneshot::channel().0);
        window.push(entry.unwrap());
    }
    let error = Error::reply(ErrorKind::ChannelClosed, 406, b"");
    let mut copies = std::collections::HashMap::<u64, u32>::new();
    let mut round_trips = 0;
    while !window.is_empty() {
        let next = || window.next_to_send(usize::MAX).map(|entry| entry.number);
        let batch: Vec<_> = std::iter::from_fn(next).collect();
        for number in batch.iter().take_while(|number| **number != bad) {
            *copies.entry(*number).or_default() += 1;
        }
        if batch.contains(&bad) {
            window.handle_channel_loss(Some(&error));
        } else {
            window.confirm(0, true, true, now).unwrap();
        }
        round_trips += 1;
    }
    assert_eq!(
        (window.counts.confirmed, window.counts.refused),
        (2 * bad - 1, 1)
    );
    assert_eq!(copies.into_values().max(), Some(4));
    assert!(round_trips < 100, "{round_trips}");
}
