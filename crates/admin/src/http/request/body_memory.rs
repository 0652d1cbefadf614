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

/// The budget that all request bodies in the process share.
static SHARED_BUDGET: Semaphore = Semaphore::const_new(TOTAL_BYTES_MAX);
/// Imports of definitions have a separate budget, because they can be large and other users must
/// not block an import.
static DEFINITIONS_BUDGET: Semaphore = Semaphore::const_new(TOTAL_BYTES_MAX);

/// The memory reserved for one body. Dropping the reservation releases it.
pub(crate) struct Reservation {
    /// The user's share of the budget. It is `None` for definitions, which only administrators
    /// send.
    user_budget: Option<Arc<Semaphore>>,
    total_budget: &'static Semaphore,
    text_bytes: usize,
    /// The estimated size of the parsed objects, arrays and values.
    parsed_bytes: usize,
    state: ScanState,
    /// The amount that is reserved in each of the two budgets.
    reserved_bytes: usize,
}

/// The position of the scanner in the JSON text.
#[derive(Clone, Copy)]
enum ScanState {
    OutsideString,
    InString,
    AfterBackslash,
}

impl Reservation {
    /// Creates an empty reservation. `bytes_max` is the route's limit on a body. The limit
    /// `CONTENT_BYTES_MAX`, which imports of definitions have, selects their separate budget.
    pub(crate) fn new(quota: &Quota, bytes_max: usize) -> Self {
        let (user_budget, total_budget) = if bytes_max == CONTENT_BYTES_MAX {
            (None, &DEFINITIONS_BUDGET)
        } else {
            (Some(Arc::clone(&quota.body_bytes)), &SHARED_BUDGET)
        };
        Self {
            user_budget,
            total_budget,
            text_bytes: 0,
            parsed_bytes: 0,
            state: ScanState::OutsideString,
            reserved_bytes: 0,
        }
    }

    /// Reserves memory for the next part of the body. Fails with 413 if the body alone is too
    /// complex, and with 503 if other requests have used up the budget.
    pub(crate) fn grow(&mut self, data: &[u8]) -> Result<(), ApiError> {
        self.estimate(data);
        // A file of definitions may have more objects, in proportion to its length.
        let is_definitions = self.user_budget.is_none();
        let (budget_bytes, extra_parsed_bytes) = if is_definitions {
            (
                TOTAL_BYTES_MAX,
                self.text_bytes.saturating_mul(DEFINITIONS_EXPANSION_MAX),
            )
        } else {
            (USER_BYTES_MAX, 0)
        };
        if self.parsed_bytes.saturating_sub(extra_parsed_bytes) > PARSED_BYTES_MAX {
            return Err(ApiError::new(
                StatusCode::PAYLOAD_TOO_LARGE,
                "payload_too_large",
                "the request body has too many objects, arrays and values; split it into several requests",
            ));
        }

        let needed = self
            .parsed_bytes
            .saturating_add(self.text_bytes * COPIES_OF_TEXT);
        // A body that exceeds the budget reserves all of it, and so runs alone.
        let needed = needed.saturating_sub(UNCOUNTED_BYTES).min(budget_bytes);
        self.reserve(needed)
    }

    /// Raises the reservation to `needed` bytes in both budgets, or in neither.
    fn reserve(&mut self, needed: usize) -> Result<(), ApiError> {
        let additional = u32::try_from(needed - self.reserved_bytes).unwrap_or(u32::MAX);
        let busy =
            |_| ApiError::unavailable("too many large requests are in progress; try again later");
        let user_permit = self
            .user_budget
            .as_ref()
            .map(|budget| budget.try_acquire_many(additional))
            .transpose()
            .map_err(busy)?;
        // Once both budgets have granted the memory, the permits are forgotten. `drop` returns
        // them.
        self.total_budget
            .try_acquire_many(additional)
            .map_err(busy)?
            .forget();
        if let Some(user_permit) = user_permit {
            user_permit.forget();
        }
        self.reserved_bytes = needed;
        Ok(())
    }

    /// Scans the next bytes of the body, and adds the memory that their JSON values will need.
    fn estimate(&mut self, data: &[u8]) {
        self.text_bytes += data.len();
        for byte in data {
            let (state, bytes) = match (self.state, byte) {
                // A JSON string contains no line break, so one always ends the string. Otherwise an
                // unpaired quote in the headers of a multipart form could hide the JSON of its
                // file.
                (_, b'\n') | (ScanState::InString, b'"') => (ScanState::OutsideString, 0),
                (ScanState::InString, b'\\') => (ScanState::AfterBackslash, 0),
                (ScanState::InString | ScanState::AfterBackslash, _) | (_, b'"') => {
                    (ScanState::InString, 0)
                }
                (_, b'{') => (ScanState::OutsideString, OBJECT_BYTES),
                (_, b'[') => (ScanState::OutsideString, ARRAY_BYTES),
                (_, b',') => (ScanState::OutsideString, VALUE_BYTES),
                _ => (ScanState::OutsideString, 0),
            };
            self.state = state;
            self.parsed_bytes = self.parsed_bytes.saturating_add(bytes);
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.total_budget.add_permits(self.reserved_bytes);
        if let Some(user_budget) = &self.user_budget {
            user_budget.add_permits(self.reserved_bytes);
        }
    }
}

/// The size of a `BTreeMap` node, even if it is nearly empty.
const OBJECT_BYTES: usize = 640;
/// The size of an element in a vector whose capacity has just doubled.
const VALUE_BYTES: usize = 64;
/// The estimated size of an array before its first comma.
const ARRAY_BYTES: usize = 2 * VALUE_BYTES;
/// Text is held in its received, parsed and decoded forms.
const COPIES_OF_TEXT: usize = 3;
/// The maximum estimated size of one body's parsed values.
const PARSED_BYTES_MAX: usize = 8 << 20;
/// The bytes of parsed values that a definitions file may have for each byte of its text, in
/// addition to [`PARSED_BYTES_MAX`]. The estimated ratio for a compact export is about 15. The real
/// ratio is lower, because most of the file is parsed into structs.
const DEFINITIONS_EXPANSION_MAX: usize = 32;
const TOTAL_BYTES_MAX: usize = 128 << 20;
/// One user's share of the budget, which lets two users make the largest publish at once.
pub(crate) const USER_BYTES_MAX: usize = TOTAL_BYTES_MAX / 2;
/// The part of each body that needs no reservation, so that small requests are never refused
/// because of others. The connection limit bounds this memory.
const UNCOUNTED_BYTES: usize = 32 << 10;
