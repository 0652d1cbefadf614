//! The payload of a checkpoint.
//!
//! ```text
//! payload := (length:u32be fact)*
//! ```

use menzil_model::Fact;

/// Appends one fact of a checkpoint to its payload.
pub fn write_checkpoint_fact(fact: &Fact, payload: &mut Vec<u8>) {
    let start = payload.len();
    payload.extend_from_slice(&[0; 4]);
    fact.encode(payload);
    let length = u32::try_from(payload.len() - start - 4).unwrap_or(u32::MAX);
    if let Some(place) = payload.get_mut(start..start + 4) {
        place.copy_from_slice(&length.to_be_bytes());
    }
}
