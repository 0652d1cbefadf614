//! Checks that a queue's length limits allow a message that an operator moves into it, counting the
//! other messages that will enter the queue first. Also checks that a message fits in a database
//! document.

use menzil_model::Message;

use crate::api::TransferError;
use crate::publish_rules as rules;
use crate::queue::Queue;

/// The maximum size of a payload in a database collection, which truncates larger ones. It must
/// equal the limit in the `menzil-documents` crate.
const DOCUMENT_BYTES_MAX: u64 = 16 << 20;

/// The length of `\u0000`, the longest escape of one byte in a JSON string.
const UNICODE_ESCAPE_BYTES: u64 = 6;

/// Messages that may enter a queue before the one that is checked.
#[derive(Clone, Copy, Default)]
pub(super) struct EarlierMessages {
    pub(super) count: u64,
    pub(super) body_bytes: u64,
    pub(super) total_bytes: u64,
}

impl EarlierMessages {
    /// Counts the messages of a queue that are ready or wait for a retry delay.
    fn stored_in(queue: &Queue) -> Self {
        let index = &queue.index;
        Self {
            count: index.ready_count() + index.delayed_count(),
            body_bytes: index.ready_bytes() + index.delayed_body_bytes(),
            total_bytes: index.ready_total_bytes() + index.delayed_body_bytes(),
        }
    }

    /// Counts the messages that a queue has yet to dead-letter. `growth_bytes` is the size of the
    /// headers that dead-lettering adds to each.
    pub(super) fn from_pending_dead_letters(queue: &Queue, growth_bytes: u64, now: u64) -> Self {
        let index = &queue.index;
        let mut waiting = Self::default();
        // If any message is due to expire, assume the worst case, in which all of them are.
        let has_due_expiry = queue.settings.message_ttl == Some(0)
            || queue.next_expiry().is_some_and(|at| at <= now);
        if has_due_expiry {
            waiting = Self::stored_in(queue);
        }

        let dead_letters = queue
            .pending_dead_letters
            .iter()
            .flat_map(|pending| {
                pending
                    .journaled_entries()
                    .chain(pending.unjournaled_entries())
            })
            .filter_map(|(sequence, _)| index.unacked_item(sequence));
        for item in dead_letters {
            waiting.count += 1;
            waiting.body_bytes += item.extent.body_bytes;
            waiting.total_bytes += item.extent.total_bytes;
        }
        waiting.total_bytes += waiting.count * growth_bytes;
        waiting
    }
}

/// Checks that the queue stays within its limits with the earlier messages and this one.
/// `is_delivered` says whether a consumer is certain to take the message at once.
///
/// The error is `TooLarge` if the message alone exceeds the limit, `TargetBusy` if consumers may
/// soon free enough space, and otherwise `TargetFull`.
pub(super) fn check_capacity(
    queue: &Queue,
    message: &Message,
    earlier: EarlierMessages,
    is_delivered: bool,
) -> Result<(), TransferError> {
    let settings = &queue.settings;
    let size = queue.message_size_for_limit(message);
    // A `drop-head` queue may drop a message when it is requeued, so even a delivered message must
    // fit. This rule does not apply to a queue that cannot hold one message of one byte, because
    // such a queue is meant to keep nothing.
    let drops_on_requeue = queue.drops_head_on_overflow() && !settings.exceeds_length_limit(1, 1);
    let must_fit = drops_on_requeue || !is_delivered;
    if must_fit && settings.bytes_max.is_some_and(|limit| size > limit) {
        return Err(TransferError::TooLarge);
    }
    if !is_delivered && rules::exceeds_limit(queue, rules::PendingTotals::NONE, size) {
        // The queue may be full only until a disk read lets its consumers take the ready messages.
        if queue.index.is_reading_from_disk() && !queue.consumers.has_no_consumers() {
            return Err(TransferError::TargetBusy);
        }
        return Err(TransferError::TargetFull);
    }

    // Check the limit again, this time including the messages that will enter the queue first.
    let mut count = earlier.count;
    let mut bytes = queue.size_for_byte_limit(earlier.body_bytes, earlier.total_bytes);
    if drops_on_requeue {
        count += queue.index.delayed_count();
        bytes += queue.index.delayed_body_bytes();
    }
    if count == 0 || !rules::exceeds_limit(queue, rules::PendingTotals { count, bytes }, size) {
        Ok(())
    } else if queue.has_consumer_or_mqtt_client() {
        Err(TransferError::TargetBusy)
    } else {
        Err(TransferError::TargetFull)
    }
}

/// Whether the body fits into a document both as base64 and as a JSON string.
pub(super) fn fits_in_document(message: &Message) -> bool {
    let bytes = message.body_bytes();
    // A small body fits even if every byte needs the longest escape.
    if bytes < DOCUMENT_BYTES_MAX / UNICODE_ESCAPE_BYTES {
        return true;
    }
    // Base64 encodes three bytes as four.
    bytes <= DOCUMENT_BYTES_MAX / 4 * 3 && json_string_bytes(message) <= DOCUMENT_BYTES_MAX
}

/// Returns the size of the body as a JSON string, including its two quotation marks.
fn json_string_bytes(message: &Message) -> u64 {
    let mut total = 2;
    for part in message.body_parts() {
        for byte in &part {
            total += match byte {
                b'"' | b'\\' => 2,
                0..0x20 => UNICODE_ESCAPE_BYTES,
                _ => 1,
            };
        }
    }
    total
}
