//! A connection's cache of permission checks. A user with full access needs none.
//!
//! Invariants: it is trimmed only between reads, so a request never loses an answer it waited for.
//! A failure of the backend is not an answer, so the permission stays unknown.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use menzil_base::login::LoginRefused;
use menzil_model::Name;
use menzil_model::wire::{Reader, Writer as _};
use tokio::time::{Instant, sleep};

use super::backlog::BacklogAuthority;
use super::{Authority, Identity, PermissionCheck, Right, Subject};
use crate::users::Users;

/// A connection's cache of permission checks. It is replaced when the user's permissions change.
pub struct PermissionCache {
    authority: Arc<dyn Authority>,
    vhost: Name,
    client_id: Option<Bytes>,
    /// Cached answers, keyed by the encoding of [`write_subject`].
    answers: HashMap<Box<[u8]>, bool>,
    /// For each exchange, whether the user may publish to it with any routing key.
    exchanges: HashMap<Name, bool>,
    /// The last exchange found to allow any routing key.
    last_open: Option<Name>,
    /// The approximate size of both maps, and when they were last cleared.
    bytes: usize,
    since_ms: u64,
    /// Checks that need a lookup in the backend.
    unknown: Vec<Box<[u8]>>,
    scratch: Vec<u8>,
}

impl PermissionCache {
    /// Creates the cache, or returns `None` if the user has full access to the virtual host.
    pub fn of(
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
        (!authority.allows_everything(vhost.as_bytes())).then(|| {
            Box::new(Self {
                authority,
                vhost: vhost.clone(),
                client_id,
                answers: HashMap::new(),
                exchanges: HashMap::new(),
                last_open: None,
                bytes: 0,
                since_ms: now_ms,
                unknown: Vec::new(),
                scratch: Vec::new(),
            })
        })
    }

    /// Checks a permission. `None` means that [`PermissionCache::look_up`] must fetch the answer first.
    pub fn may(&mut self, subject: Subject<'_>) -> Option<bool> {
        write_subject(subject, &mut self.scratch);
        if let Some(answer) = self.answers.get(self.scratch.as_slice()) {
            return Some(*answer);
        }
        let (key, answer) = (
            self.scratch.as_slice().into(),
            self.authority.answer(self.ask(subject)),
        );
        match answer {
            Some(answer) => self.remember(key, answer),
            None => self.unknown.push(key),
        }
        answer
    }

    /// Whether the user is known to be allowed to publish to the exchange with any routing key.
    #[inline]
    pub fn is_open(&mut self, exchange: &[u8]) -> bool {
        self.last_open
            .as_ref()
            .is_some_and(|last| last.as_bytes() == exchange)
            || self.is_other_open(exchange)
    }

    fn is_other_open(&mut self, exchange: &[u8]) -> bool {
        if let Some(is_open) = self.exchanges.get(exchange) {
            return *is_open;
        }
        // The permissions of an import depend on its message.
        if exchange == menzil_core::import::EXCHANGE.as_bytes() {
            return false;
        }
        let Some(may_write) = self.may(Subject::exchange(exchange, Right::Write)) else {
            return false;
        };
        let is_open = may_write
            && self
                .authority
                .allows_every_topic(self.vhost.as_bytes(), exchange);
        let name = Name::cut(exchange);
        if is_open {
            self.last_open = Some(name.clone());
        }
        self.exchanges.insert(name, is_open);
        is_open
    }

    /// Whether any check still needs a lookup.
    pub fn has_unknown(&self) -> bool {
        !self.unknown.is_empty()
    }

    /// Fetches the missing answers from the backend. If that stays unavailable, the caller must
    /// end its request or connection with a temporary error.
    pub async fn look_up(&mut self) -> Result<(), LoginRefused> {
        let retry_until = Instant::now() + RETRY_PERIOD;
        for key in std::mem::take(&mut self.unknown) {
            while !self.answers.contains_key(&key) {
                let answer = match read_subject(&key) {
                    Some(subject) => self.authority.look_up(self.ask(subject)).await,
                    None => Some(false),
                };
                match answer {
                    Some(answer) => self.remember(key.clone(), answer),
                    None if Instant::now() < retry_until => sleep(RETRY_INTERVAL).await,
                    None => return Err(LoginRefused::Unreachable),
                }
            }
        }
        Ok(())
    }

    /// Clears the cache when it is too large or too old, because backends do not announce changes.
    /// Call it only between reads, so that no request loses the answers that it waited for.
    pub fn trim(&mut self, now_ms: u64) {
        if self.bytes > BYTES_MAX || now_ms >= self.since_ms + AGE_MS_MAX {
            (self.answers, self.exchanges, self.last_open) = Default::default();
            (self.bytes, self.since_ms) = (0, now_ms);
        }
    }

    fn remember(&mut self, key: Box<[u8]>, answer: bool) {
        self.bytes += key.len() + ENTRY_BYTES;
        self.answers.insert(key, answer);
    }

    fn ask<'a>(&'a self, subject: Subject<'a>) -> PermissionCheck<'a> {
        PermissionCheck {
            vhost: self.vhost.as_bytes(),
            subject,
            client_id: self.client_id.as_deref(),
        }
    }
}

/// Encodes a subject as a cache key, so that a lookup needs no allocation.
fn write_subject(subject: Subject<'_>, out: &mut Vec<u8>) {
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

fn read_subject(bytes: &[u8]) -> Option<Subject<'_>> {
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
const ENTRY_BYTES: usize = 48;
const AGE_MS_MAX: u64 = 60_000;
const RETRY_PERIOD: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
