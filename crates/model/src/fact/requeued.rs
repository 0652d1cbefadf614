//! The encoding of the fact (the content of a journal record) that lists requeued entries.
//!
//! An *entry* is a message's place in a queue, and its *sequence* is its number in the queue's
//! order. A [`Returned`] describes one requeued entry.
//!
//! When a consumer disconnects, all its unacknowledged entries are requeued at once. The journal
//! reserves no disk space for requeues, so the fact must be small. Entries that differ only in
//! their evenly spaced sequences can therefore be written as one *run*.
//!
//! The first byte of the fact, its *tag*, selects one of three layouts: a list of entries, a list
//! of entries with their message groups, or a list of runs.

use super::decode::decode_time;
use super::encode::encode_time;
use super::{FactError, Returned, tag};
use crate::wire::{Reader, Writer};
use crate::{QueueId, Sequence};

/// Maximum entries in a run-encoded fact, so that a few bytes cannot cause a large allocation.
const RUN_ENTRIES_MAX: usize = 1024;

/// Returns the tag of the layout in which to encode `entries`.
fn choose_tag(entries: &[Returned]) -> u8 {
    if entries.iter().any(|entry| entry.group.is_some()) {
        return tag::RETURNED_GROUPED;
    }
    if entries.len() > RUN_ENTRIES_MAX {
        return tag::RETURNED;
    }
    // A run has two extra fields, so runs are used only if they average more than two entries.
    if entries.len() > 2 * runs(entries).count() {
        tag::RETURNED_RUNS
    } else {
        tag::RETURNED
    }
}

/// Encodes the fact, starting with its tag.
pub(super) fn encode(queue: QueueId, entries: &[Returned], out: &mut Vec<u8>) {
    let fact_tag = choose_tag(entries);
    out.put_u8(fact_tag);
    out.put_varint(queue.0);
    out.put_varint(entries.len() as u64);
    if fact_tag == tag::RETURNED_RUNS {
        for run in runs(entries) {
            encode_entry(run.first, out);
            out.put_varint(run.following as u64);
            out.put_varint(run.step);
        }
        return;
    }

    for entry in entries {
        encode_entry(entry, out);
        if fact_tag == tag::RETURNED_GROUPED {
            // A message group is an optional number, so it has the same encoding as an optional
            // time.
            encode_time(entry.group, out);
        }
    }
}

/// Decodes the entries that follow the fact's tag and the queue id.
pub(super) fn decode(reader: &mut Reader<'_>, fact_tag: u8) -> Result<Vec<Returned>, FactError> {
    let count = reader.varint()?;
    let mut entries = Vec::new();
    while (entries.len() as u64) < count {
        let mut entry = decode_entry(reader)?;
        if fact_tag == tag::RETURNED_GROUPED {
            entry.group = decode_time(reader)?;
        }
        entries.push(entry);
        if fact_tag == tag::RETURNED_RUNS {
            let following = reader.varint()?;
            let step = reader.varint()?;
            let remaining = count - entries.len() as u64;
            if count > RUN_ENTRIES_MAX as u64 || following > remaining {
                return Err(FactError::Invalid("run length"));
            }
            entries.extend((1..=following).map(|nth| nth_in_run(&entry, nth, step)));
        }
    }
    Ok(entries)
}

/// Entries with equal state and evenly spaced sequences.
struct Run<'a> {
    first: &'a Returned,
    /// The number of entries after the first.
    following: usize,
    /// The difference between the sequences of adjacent entries.
    step: u64,
}

/// Splits entries into runs.
fn runs(mut entries: &[Returned]) -> impl Iterator<Item = Run<'_>> {
    std::iter::from_fn(move || {
        let (first, rest) = entries.split_first()?;
        let step = rest
            .first()
            .map_or(0, |next| next.sequence.0.wrapping_sub(first.sequence.0));
        let following = rest
            .iter()
            .zip(1..)
            .take_while(|(entry, nth)| **entry == nth_in_run(first, *nth, step))
            .count();
        entries = rest.get(following..)?;
        Some(Run {
            first,
            following,
            step,
        })
    })
}

fn nth_in_run(first: &Returned, nth: u64, step: u64) -> Returned {
    let sequence = Sequence(first.sequence.0.wrapping_add(nth.wrapping_mul(step)));
    Returned { sequence, ..*first }
}

fn encode_entry(entry: &Returned, out: &mut Vec<u8>) {
    out.put_varint(entry.sequence.0);
    out.put_varint(entry.failed.into());
    out.put_varint(entry.acquired.into());
    encode_time(entry.ready_at, out);
}

fn decode_entry(reader: &mut Reader<'_>) -> Result<Returned, FactError> {
    let delivery_count =
        |number| u16::try_from(number).map_err(|_| FactError::Invalid("delivery count"));
    Ok(Returned {
        sequence: Sequence(reader.varint()?),
        failed: delivery_count(reader.varint()?)?,
        acquired: delivery_count(reader.varint()?)?,
        ready_at: decode_time(reader)?,
        group: None,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::Fact;
    use crate::fact::Content;

    proptest! {
        #[test]
        fn runs_round_trip_and_encode_compactly(
            runs in prop::collection::vec((any::<u64>(), -3..4_i64, 1..300_u64, 0..2_u16), 0..6)
        ) {
            let mut entries = Vec::new();
            for &(mut at, step, count, failed) in &runs {
                for _ in 0..count {
                    entries.push(Returned {
                        sequence: Sequence(at),
                        failed,
                        acquired: 1,
                        ready_at: None,
                        group: None,
                    });
                    at = at.wrapping_add_signed(step);
                }
            }
            let is_short = entries.len() <= RUN_ENTRIES_MAX;
            let fact = Fact::Returned { queue: QueueId(1), entries };
            let mut bytes = Vec::new();
            fact.encode(&mut bytes);
            prop_assert!(!is_short || bytes.len() <= 8 + 32 * runs.len());
            prop_assert_eq!(Fact::decode(&bytes, Content::Keep), Ok(fact));
        }
    }

    #[test]
    fn a_run_longer_than_the_entry_count_is_refused() {
        let decoded = |following| {
            decode(
                &mut Reader::new(&[3, 7, 0, 1, 0, following, 1]),
                tag::RETURNED_RUNS,
            )
        };
        assert_eq!(decoded(2).map(|entries| entries.len()), Ok(3));
        assert_eq!(decoded(3), Err(FactError::Invalid("run length")));
    }
}
