//! The message properties with which `--real-messages` imitates an application: IDs, a timestamp, a
//! content type and headers.
//!
//! The properties are encoded once, with zeros. The digits that differ between messages are then
//! overwritten in place, so a message costs a few random numbers and no encoding.

use crate::publisher::overwrite_at;
use crate::wire;
use std::time::{SystemTime, UNIX_EPOCH};

pub(crate) const CONTENT_TYPE: &str = "application/json";
const UUID: &str = "00000000-0000-0000-0000-000000000000";
/// W3C Trace Context: version, trace ID, parent ID and flags.
const TRACEPARENT: &str = "00-00000000000000000000000000000000-0000000000000000-01";
const TENANT: &str = "tenant-0000";

/// The offsets of the values that differ between messages.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ValueOffsets {
    traceparent: usize,
    tenant_digits: usize,
    correlation_id: usize,
    message_id: usize,
    timestamp: usize,
}

impl ValueOffsets {
    pub(crate) fn put_headers(&mut self, table: &mut Vec<u8>) {
        wire::put_text_entry(table, "traceparent", TRACEPARENT);
        self.traceparent = table.len() - TRACEPARENT.len();
        wire::put_text_entry(table, "tenant", TENANT);
        self.tenant_digits = table.len() - 4;
        wire::put_text_entry(table, "event-type", "com.example.order.created");
    }

    pub(crate) fn put_correlation_id(&mut self, out: &mut Vec<u8>) {
        wire::put_short_string(out, UUID);
        self.correlation_id = out.len() - UUID.len();
    }

    pub(crate) fn put_message_id_and_timestamp(&mut self, out: &mut Vec<u8>) {
        wire::put_short_string(out, UUID);
        self.message_id = out.len() - UUID.len();
        self.timestamp = out.len();
        out.extend_from_slice(&[0; 8]);
    }

    /// Gives each of the messages its own values.
    pub(crate) fn write_unique_values<'a>(&self, messages: impl Iterator<Item = &'a mut [u8]>) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let seconds = now.unwrap_or_default().as_secs().to_be_bytes();
        let mut random = fastrand::Rng::new();
        for message in messages {
            let mut digits = || hexadecimal(random.u64(..));
            // These are the two halves of the trace ID, and the parent ID.
            for offset in [3, 19, 36] {
                overwrite_at(message, self.traceparent + offset, &digits());
            }
            let [a, b, c, d, ..] = digits();
            overwrite_at(message, self.tenant_digits, &[a, b, c, d]);
            for id in [self.correlation_id, self.message_id] {
                // Three writes of 16 digits cover the UUID, whose hyphens are then restored.
                for offset in [0, 16, 20] {
                    overwrite_at(message, id + offset, &digits());
                }
                for offset in [8, 13, 18, 23] {
                    overwrite_at(message, id + offset, b"-");
                }
            }
            overwrite_at(message, self.timestamp, &seconds);
        }
    }
}

/// Converts each four bits to a hexadecimal digit, in no particular order. For speed, all digits
/// are computed at once, each in one byte of a `u128`.
fn hexadecimal(bits: u64) -> [u8; 16] {
    /// The value 1 in every byte.
    const ONES: u128 = u128::MAX / 0xFF;
    let values = ((u128::from(bits >> 4) << 64) | u128::from(bits)) & (ONES * 0x0F);
    // Adding 6 carries into the fifth bit exactly for the values 10 to 15.
    let letters = ((values + ONES * 6) >> 4) & ONES;
    let gap_before_letters = u128::from(b'a' - b'9' - 1);
    (values + ONES * u128::from(b'0') + letters * gap_before_letters).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_four_bits_become_one_digit() {
        let mut digits = hexadecimal(0x0123_4567_89AB_CDEF);
        digits.sort_unstable();
        assert_eq!(&digits, b"0123456789abcdef");
    }
}
