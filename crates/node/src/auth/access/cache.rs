//! A connection's cache of permission checks. A user with full access needs no cache.
//!
//! Invariants:
//! - The cache is trimmed only between two reads from the client's socket, so no request loses an
//!   answer that it waited for.
//! - A failure of the backend is not cached, so the permission stays unknown.
//!
//! A *lookup* asks a remote backend for an unknown answer. A *review* repeats the checks of a
//! connection's existing consumers, subscriptions and will message, with lookups in the background.
//! A *recheck* repeats the review of an MQTT session with denied filters, to confirm the denials
//! before messages are discarded.

use std::collections::{HashMap, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use menzil_base::login::LoginRefused;
use menzil_model::Name;
use menzil_model::wire::{Reader, Writer as _};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::backlog::BacklogAuthority;
use super::recheck::Recheck;
use super::review::{CheckKey, Review, ReviewEvent};
use super::{Authority, Identity, PermissionCheck, Right, Subject};
use crate::auth::users::Users;

/// A connection's cache of permission checks. It is replaced when the user's permissions change.
pub struct PermissionCache {
    authority: Arc<dyn Authority>,
    vhost: Name,
    client_id: Option<Bytes>,
    /// Cached answers, keyed by the encoding of [`encode_subject`].
    answers: HashMap<Box<[u8]>, bool>,
    /// For each exchange, whether the user may publish to it with any routing key.
    exchanges: HashMap<Name, bool>,
    /// The last exchange found to allow any routing key.
    last_unrestricted_exchange: Option<Name>,
    /// The approximate size of `answers` and `exchanges`.
    bytes: usize,
    /// When `trim` last cleared the cache, or else when the cache was created.
    cleared_at_ms: u64,
    /// Checks that need a lookup in the backend.
    pending_checks: VecDeque<CheckKey>,
    /// The task that looks up the first check in `pending_checks`.
    lookup: Option<JoinSet<Option<bool>>>,
    /// A reusable buffer for encoding a subject.
    scratch: Vec<u8>,
    /// The position in `pending_checks` at which the checks of a review begin. It is set only
    /// between `begin_review` and `end_review`.
    review_start: Option<usize>,
    /// The review that still waits for answers, if there is one.
    review: Option<Box<Review>>,
    /// The state of rechecks. It is present while a filter of the MQTT session is denied.
    recheck: Option<Box<Recheck>>,
}

impl PermissionCache {
    /// Creates the cache, or returns `None` if the user has full access to the virtual host.
    pub fn for_user(
        users: &Users,
        identity: &Identity,
        vhost: &Name,
        client_id: Option<Bytes>,
        now_ms: u64,
    ) -> Option<Box<Self>> {
        // An MQTT client cannot name a queue, and its subscriptions have their own checks.
        let authority: Arc<dyn Authority> = match client_id {
            Some(_) => Arc::clone(&identity.authority),
            None => Arc::new(BacklogAuthority::new(users, identity)),
        };
        if authority.allows_everything(vhost.as_bytes()) {
            return None;
        }
        Some(Box::new(Self {
            authority,
            vhost: vhost.clone(),
            client_id,
            answers: HashMap::new(),
            exchanges: HashMap::new(),
            last_unrestricted_exchange: None,
            bytes: 0,
            cleared_at_ms: now_ms,
            pending_checks: VecDeque::new(),
            lookup: None,
            scratch: Vec::new(),
            review_start: None,
            review: None,
            recheck: None,
        }))
    }

    /// Checks a permission. `None` means that [`PermissionCache::look_up`] must fetch the answer
    /// first.
    pub fn check(&mut self, subject: Subject<'_>) -> Option<bool> {
        encode_subject(subject, &mut self.scratch);
        if let Some(answer) = self.answers.get(self.scratch.as_slice()) {
            return Some(*answer);
        }
        // A review keeps its own answers, because the cache may be trimmed before it ends.
        if self.is_reviewing()
            && let Some(review) = &self.review
            && let Some(answer) = review.answers.get(self.scratch.as_slice())
        {
            return Some(*answer);
        }
        let key = self.scratch.as_slice().into();
        let answer = self.authority.try_check(self.check_for(subject));
        match answer {
            Some(answer) => self.store_answer(key, answer),
            None => self.pending_checks.push_back(key),
        }
        answer
    }

    /// Whether the user is known to be allowed to publish to the exchange with any routing key.
    #[inline]
    pub fn allows_any_routing_key(&mut self, exchange: &[u8]) -> bool {
        self.last_unrestricted_exchange
            .as_ref()
            .is_some_and(|last| last.as_bytes() == exchange)
            || self.check_exchange(exchange)
    }

    fn check_exchange(&mut self, exchange: &[u8]) -> bool {
        if let Some(is_unrestricted) = self.exchanges.get(exchange) {
            return *is_unrestricted;
        }
        // Returning false makes the caller check each message. That is needed for the exchange that
        // imports messages, whose permissions depend on the message. Nothing is cached during a
        // review, because its answers may be old.
        if exchange == menzil_core::import::EXCHANGE.as_bytes() || self.is_reviewing() {
            return false;
        }

        let Some(may_write) = self.check(Subject::exchange(exchange, Right::Write)) else {
            return false;
        };
        let is_unrestricted = may_write
            && self
                .authority
                .allows_every_topic(self.vhost.as_bytes(), exchange);
        let name = Name::truncated_from(exchange);
        if is_unrestricted {
            self.last_unrestricted_exchange = Some(name.clone());
        }
        self.exchanges.insert(name, is_unrestricted);
        is_unrestricted
    }

    /// Whether any check still needs a lookup.
    pub fn needs_lookup(&self) -> bool {
        !self.pending_checks.is_empty()
    }

    /// Fetches the missing answers from the backend. If that stays unavailable, the caller must
    /// end its request or connection with a temporary error.
    pub async fn look_up(&mut self) -> Result<(), LoginRefused> {
        poll_fn(|cx| self.poll_missing_answers(cx)).await
    }

    /// As [`Self::look_up`], for a caller that handles other events meanwhile.
    pub fn poll_missing_answers(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), LoginRefused>> {
        while let Some(key) = self.pending_checks.front().cloned() {
            if !self.answers.contains_key(&key) {
                let Some(answer) = ready!(self.poll_answer(cx, &key)) else {
                    self.lookup = None;
                    self.pending_checks.clear();
                    return Poll::Ready(Err(LoginRefused::Unreachable));
                };
                self.store_answer(key, answer);
            }
            self.lookup = None;
            self.pending_checks.pop_front();
        }
        Poll::Ready(Ok(()))
    }

    /// Starts or polls the lookup of one check. The result is `None` if the lookup failed.
    fn poll_answer(&mut self, cx: &mut Context<'_>, key: &CheckKey) -> Poll<Option<bool>> {
        let lookup = self.lookup.get_or_insert_with(JoinSet::new);
        if lookup.is_empty() {
            lookup.spawn(look_up_with_retries(
                Arc::clone(&self.authority),
                self.vhost.clone(),
                self.client_id.clone(),
                key.clone(),
            ));
        }
        lookup.poll_join_next(cx).map(|outcome| match outcome {
            Some(Ok(answer)) => answer,
            Some(Err(_)) | None => None,
        })
    }

    /// Begins a review, in which the connection repeats the checks of its consumers, subscriptions
    /// and will message.
    pub fn begin_review(&mut self) {
        self.review_start = Some(self.pending_checks.len());
    }

    fn is_reviewing(&self) -> bool {
        self.review_start.is_some()
    }

    /// Leaves the review's unanswered checks to [`Self::poll_review`]. Returns whether the review
    /// has waited for answers beyond its deadline.
    pub fn end_review(&mut self) -> bool {
        let start = self
            .review_start
            .take()
            .unwrap_or(self.pending_checks.len());
        if start >= self.pending_checks.len() {
            self.review = None;
            return false;
        }
        let review = self.review.get_or_insert_with(|| Box::new(Review::new()));
        review.pending_checks = self.pending_checks.drain(start..).collect();
        review.is_overdue
    }

    /// Moves the review's unanswered checks out of the background, so that [`Self::look_up`] waits
    /// for their answers.
    pub fn require_review_lookups(&mut self) {
        if let Some(review) = &mut self.review {
            self.pending_checks
                .extend(std::mem::take(&mut review.pending_checks));
        }
    }

    /// Keeps the deadline of an unfinished review, so that a reload does not extend it.
    pub fn inherit_review_deadline(&mut self, replaced: &Self) {
        // Input that waits for the backend continues only at the end of a lookup, so the new cache
        // repeats the lookup that was in progress.
        self.pending_checks
            .extend(replaced.pending_checks.front().cloned());
        self.review = replaced
            .review
            .as_ref()
            .map(|review| Box::new(review.without_answers()));
    }

    /// Records the denied filters of a complete review. Returns whether the session may discard
    /// their messages.
    pub(crate) fn confirm_denials(
        &mut self,
        denied: Vec<Bytes>,
        has_permitted_filter: bool,
    ) -> bool {
        if denied.is_empty() {
            self.recheck = None;
            return true;
        }
        let recheck = self.recheck.get_or_insert_default();
        recheck.confirm(denied, has_permitted_filter)
    }

    /// Forgets all answers if another review could confirm denials. Returns whether it did.
    pub fn begin_recheck(&mut self) -> bool {
        let Some(recheck) = self
            .recheck
            .as_mut()
            .filter(|recheck| recheck.can_confirm())
        else {
            return false;
        };
        recheck.begin();
        self.clear();
        true
    }

    /// Schedules an early check of unconfirmed denials, because the messages of a new subscription
    /// wait for it.
    pub(crate) fn expedite_recheck(&mut self) {
        if let Some(recheck) = &mut self.recheck {
            recheck.expedite();
        }
    }

    /// Runs the lookups of a review. It is ready when the connection must repeat the checks.
    #[inline]
    pub fn poll_review(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.review.is_some() {
            self.poll_review_lookups(cx)
        } else if let Some(recheck) = &mut self.recheck
            && self.pending_checks.is_empty()
        {
            ready!(recheck.poll(cx));
            self.clear();
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    fn poll_review_lookups(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while let Some(review) = &mut self.review {
            let look_up = |key: CheckKey| {
                let authority = Arc::clone(&self.authority);
                let vhost = self.vhost.clone();
                let client_id = self.client_id.clone();
                async move {
                    let check = PermissionCheck {
                        vhost: vhost.as_bytes(),
                        subject: decode_subject(&key)?,
                        client_id: client_id.as_deref(),
                    };
                    authority.look_up(check).await
                }
            };
            match ready!(review.poll(cx, look_up)) {
                ReviewEvent::Answer(key, is_allowed) => {
                    self.store_answer(key, is_allowed);
                    if !is_allowed {
                        // A denial takes effect at once, without waiting for the remaining answers.
                        break;
                    }
                }
                ReviewEvent::Changed => break,
            }
        }
        Poll::Ready(())
    }

    /// Clears the cache when it is too large or too old, because backends do not announce changes.
    /// Call it only between reads, so that no request loses the answers that it waited for.
    pub fn trim(&mut self, now_ms: u64) {
        if self.bytes > BYTES_MAX || now_ms >= self.cleared_at_ms + AGE_MS_MAX {
            self.clear();
            self.cleared_at_ms = now_ms;
        }
    }

    fn clear(&mut self) {
        self.answers = HashMap::new();
        self.exchanges = HashMap::new();
        self.last_unrestricted_exchange = None;
        self.bytes = 0;
    }

    fn store_answer(&mut self, key: Box<[u8]>, answer: bool) {
        if let Some(review) = &mut self.review
            && let Some(older) = review.answers.get_mut(&key)
        {
            *older = answer;
        }
        self.bytes += key.len() + ENTRY_OVERHEAD_BYTES;
        self.answers.insert(key, answer);
    }

    fn check_for<'a>(&'a self, subject: Subject<'a>) -> PermissionCheck<'a> {
        PermissionCheck {
            vhost: self.vhost.as_bytes(),
            subject,
            client_id: self.client_id.as_deref(),
        }
    }
}

/// Asks the backend for a permission, and retries after a failure. Returns `None` if the backend
/// stays unavailable.
async fn look_up_with_retries(
    authority: Arc<dyn Authority>,
    vhost: Name,
    client_id: Option<Bytes>,
    key: CheckKey,
) -> Option<bool> {
    let Some(subject) = decode_subject(&key) else {
        return Some(false);
    };
    let check = PermissionCheck {
        vhost: vhost.as_bytes(),
        subject,
        client_id: client_id.as_deref(),
    };

    let mut failed_at = None;
    loop {
        let answer = authority.look_up(check).await;
        if answer.is_some() {
            return answer;
        }
        let first_failure = failed_at.get_or_insert_with(Instant::now);
        if first_failure.elapsed() >= RETRY_PERIOD {
            return None;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Encodes a subject as a cache key, so that a cache hit needs no allocation.
fn encode_subject(subject: Subject<'_>, out: &mut Vec<u8>) {
    let (kind, right, name, key): (u8, _, &[u8], &[u8]) = match subject {
        Subject::VirtualHost => (b'v', Right::Read, &[], &[]),
        Subject::Queue(name, right) => (b'q', right, name, &[]),
        Subject::Exchange(name, right) => (b'e', right, name, &[]),
        Subject::Topic {
            exchange,
            key,
            right,
        } => (b't', right, exchange, key),
    };
    out.clear();
    out.put(&[kind, right as u8]);
    out.put_long_string(name);
    out.put(key);
}

fn decode_subject(bytes: &[u8]) -> Option<Subject<'_>> {
    let ([kind, number], rest) = bytes.split_first_chunk()?;
    let right = [Right::Configure, Right::Write, Right::Read]
        .into_iter()
        .find(|right| *right as u8 == *number)?;
    let mut reader = Reader::new(rest);
    let name = reader.long_string().ok()?;
    Some(match kind {
        b'v' => Subject::VirtualHost,
        b'q' => Subject::Queue(name, right),
        b'e' => Subject::Exchange(name, right),
        _ => Subject::Topic {
            exchange: name,
            key: reader.rest(),
            right,
        },
    })
}

const BYTES_MAX: usize = 128 << 10;
const ENTRY_OVERHEAD_BYTES: usize = 48;
const AGE_MS_MAX: u64 = 60_000;
const RETRY_PERIOD: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
