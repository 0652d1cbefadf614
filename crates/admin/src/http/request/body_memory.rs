//! Limits the memory used by request bodies, individually and in total.
//!
//! Memory is estimated as a body arrives, before it is parsed. Length alone is a poor estimate:
//! `{"":0},` is 7 bytes long and takes a hundred times as much once parsed.

use std::sync::Arc;

use axum::http::StatusCode;
use tokio::sync::Semaphore;

use crate::definitions::CONTENT_BYTES_MAX;
use crate::http::response::error::ApiError;
use crate::http::transport::quota::Quota;

/// Of the process, as memory is.
static BYTES: Semaphore = Semaphore::const_new(TOGETHER_BYTES_MAX);
/// Definitions may need more than that, and have their own: other users keep no import out.
static BYTES_OF_DEFINITIONS: Semaphore = Semaphore::const_new(TOGETHER_BYTES_MAX);

/// What one body has of the budget, until it is dropped.
pub(crate) struct Reservation {
    /// Its user's part of the budget. Definitions have none: only administrators send them.
    own: Option<Arc<Semaphore>>,
    together: &'static Semaphore,
    text_bytes: usize,
    tree_bytes: usize,
    within: Within,
    /// Of each of the two.
    taken_bytes: usize,
}

#[derive(Clone, Copy)]
enum Within {
    Structure,
    Text,
    Escape,
}

impl Reservation {
    /// For a body that may be so long.
    pub(crate) fn new(quota: &Quota, bytes_max: usize) -> Self {
        let (own, together) = if bytes_max == CONTENT_BYTES_MAX {
            (None, &BYTES_OF_DEFINITIONS)
        } else {
            (Some(Arc::clone(&quota.body_bytes)), &BYTES)
        };
        Self {
            own,
            together,
            text_bytes: 0,
            tree_bytes: 0,
            within: Within::Structure,
            taken_bytes: 0,
        }
    }

    /// More of the body: 413 where it is too much by itself, 503 where it is with the others.
    pub(crate) fn grow(&mut self, data: &[u8]) -> Result<(), ApiError> {
        self.weigh(data);
        let (most, earned) = if self.own.is_none() {
            (
                TOGETHER_BYTES_MAX,
                self.text_bytes.saturating_mul(TREE_PER_BYTE_OF_DEFINITIONS),
            )
        } else {
            (OF_A_USER_BYTES_MAX, 0)
        };
        if self.tree_bytes.saturating_sub(earned) > TREE_BYTES_MAX {
            return Err(ApiError::new(
                StatusCode::PAYLOAD_TOO_LARGE,
                "payload_too_large",
                "the request body has too many objects, arrays and values; split it into several requests",
            ));
        }
        let needed = self
            .tree_bytes
            .saturating_add(self.text_bytes * COPIES_OF_TEXT);
        // What is larger than the budget takes all of it, and is alone.
        let needed = needed.saturating_sub(FREE_BYTES).min(most);
        let more = u32::try_from(needed - self.taken_bytes).unwrap_or(u32::MAX);
        let busy =
            |_| ApiError::unavailable("too many large requests are in progress; try again later");
        let own = self
            .own
            .as_ref()
            .map(|own| own.try_acquire_many(more))
            .transpose()
            .map_err(busy)?;
        self.together.try_acquire_many(more).map_err(busy)?.forget();
        if let Some(own) = own {
            own.forget();
        }
        self.taken_bytes = needed;
        Ok(())
    }

    fn weigh(&mut self, data: &[u8]) {
        self.text_bytes += data.len();
        for byte in data {
            let (within, bytes) = match (self.within, byte) {
                // No text has a line end, so the head of a form hides nothing of its file.
                (_, b'\n') | (Within::Text, b'"') => (Within::Structure, 0),
                (Within::Text, b'\\') => (Within::Escape, 0),
                (Within::Text | Within::Escape, _) | (_, b'"') => (Within::Text, 0),
                (_, b'{') => (Within::Structure, OBJECT_BYTES),
                (_, b'[') => (Within::Structure, 2 * VALUE_BYTES),
                (_, b',') => (Within::Structure, VALUE_BYTES),
                _ => (Within::Structure, 0),
            };
            self.within = within;
            self.tree_bytes = self.tree_bytes.saturating_add(bytes);
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.together.add_permits(self.taken_bytes);
        if let Some(own) = &self.own {
            own.add_permits(self.taken_bytes);
        }
    }
}

/// A node of a `BTreeMap`, however empty.
const OBJECT_BYTES: usize = 640;
/// A place in a list that has just doubled.
const VALUE_BYTES: usize = 64;
/// As it came, parsed, and decoded.
const COPIES_OF_TEXT: usize = 3;
const TREE_BYTES_MAX: usize = 8 << 20;
/// An export without spaces is reckoned at about 15, and takes less: most of it is in structs.
const TREE_PER_BYTE_OF_DEFINITIONS: usize = 32;
const TOGETHER_BYTES_MAX: usize = 128 << 20;
/// The largest publish fits, and another user's beside it.
pub(crate) const OF_A_USER_BYTES_MAX: usize = TOGETHER_BYTES_MAX / 2;
/// Usual requests are never refused for others; the number of connections bounds them.
const FREE_BYTES: usize = 32 << 10;
