//! The keys of a writer's objects. They sort in the order in which they were written.
//!
//! `ID` identifies the *writer*, which is the data directory that is backed up. A *base* is a full
//! copy, whose data is in *blocks*, and the *log* holds the later changes. A log object's number is
//! split into `THOUSANDS` and `REST`, which limits the size of each directory.
//!
//! ```text
//! ID/base/NUMBER-GENERATION-FIRST_LOG-TIME-RUN
//! ID/block/NUMBER-HASH
//! ID/log/GENERATION-THOUSANDS/REST-TIME-RUN
//! ID/log/GENERATION-THOUSANDS/REST-TIME-RUN-PART
//! ```
//! Invariant: a key belongs to a backup only if it has exactly one of these forms.

use menzil_base::entropy::entropy;
use serde::{Deserialize, Serialize};

const HASH_DIGITS: usize = 32;
const WRITER_ID_DIGITS: usize = 16;

/// The fields in the key of a base's *manifest*, which is the object that lists its blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BaseName {
    pub(crate) number: u64,
    /// The generation of the log that continues this base. A new generation begins after each gap
    /// in the log.
    pub(crate) generation: u64,
    /// The number of the first log object that is needed in addition to this base.
    pub(crate) first_log: u64,
    pub(crate) time_ms: u64,
    /// The random number that identifies the process that wrote the object.
    pub(crate) run: u64,
}

/// The fields in the key of a log object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogName {
    pub(crate) generation: u64,
    pub(crate) number: u64,
    /// See [`crate::format::State::time_ms`].
    pub(crate) time_ms: u64,
    pub(crate) run: u64,
}

/// Only a writer's first generation can continue another writer.
pub(crate) const LOG_START: LogPosition = LogPosition {
    generation: 1,
    number: 0,
};

/// The position of an object in a writer's log. Positions sort in the order of the log.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct LogPosition {
    pub(crate) generation: u64,
    pub(crate) number: u64,
}

impl LogPosition {
    /// Returns the position of a generation's first object.
    pub(crate) fn generation_start(generation: u64) -> Self {
        Self {
            generation,
            number: 0,
        }
    }

    pub(crate) fn next(self) -> Self {
        Self {
            number: self.number + 1,
            ..self
        }
    }

    /// Returns the previous position in the generation, or this one if it is the first.
    pub(crate) fn saturating_previous(self) -> Self {
        Self {
            number: self.number.saturating_sub(1),
            ..self
        }
    }
}

impl BaseName {
    /// Returns the position of the first log object that a restore from this base needs.
    pub(crate) fn log_start(&self) -> LogPosition {
        LogPosition {
            generation: self.generation,
            number: self.first_log,
        }
    }

    pub(crate) fn key(&self, id: &str) -> String {
        format!(
            "{id}/base/{:010}-{:08}-{:012}-{:013}-{:010}",
            self.number, self.generation, self.first_log, self.time_ms, self.run
        )
    }

    pub(crate) fn parse(id: &str, key: &str) -> Option<Self> {
        let [number, generation, first_log, time_ms, run] = parse_numbers(id, key)?;
        let name = Self {
            number,
            generation,
            first_log,
            time_ms,
            run,
        };
        // Formatting the key again rejects other kinds of objects and other spellings of numbers.
        (name.key(id) == key).then_some(name)
    }
}

impl LogName {
    /// Returns the common prefix of the keys at `position`, which sorts just before them.
    pub(crate) fn key_prefix(id: &str, position: LogPosition) -> String {
        let LogPosition { generation, number } = position;
        let thousands = number / 1000;
        let rest = number % 1000;
        format!("{id}/log/{generation:08}-{thousands:09}/{rest:03}")
    }

    pub(crate) fn position(&self) -> LogPosition {
        LogPosition {
            generation: self.generation,
            number: self.number,
        }
    }

    pub(crate) fn key(&self, id: &str) -> String {
        let stem = Self::key_prefix(id, self.position());
        format!("{stem}-{:013}-{:010}", self.time_ms, self.run)
    }

    pub(crate) fn parse(id: &str, key: &str) -> Option<Self> {
        let [generation, thousands, rest, time_ms, run] = parse_numbers(id, key)?;
        let name = Self {
            generation,
            number: thousands.checked_mul(1000)?.checked_add(rest)?,
            time_ms,
            run,
        };
        (name.key(id) == key).then_some(name)
    }

    /// Returns the log object of which `key` names a part.
    pub(crate) fn parse_part(id: &str, key: &str) -> Option<Self> {
        let (object, index) = key.rsplit_once('-')?;
        let name = Self::parse(id, object)?;
        (part_key(object, index.parse().ok()?) == key).then_some(name)
    }
}

/// Returns the key of a part of the log object `key`. The parts sort directly after the object.
pub(crate) fn part_key(key: &str, index: u8) -> String {
    format!("{key}-{index}")
}

/// The name of a block that the base with this number uploads.
pub(crate) fn block_name(base: u64, hash: &str) -> String {
    format!("{base:010}-{hash}")
}

pub(crate) fn block_key(id: &str, name: &str) -> String {
    format!("{id}/block/{name}")
}

/// Splits a block's name into the number of its base and its hash.
pub(crate) fn parse_block_name(name: &str) -> Option<(u64, &str)> {
    let (base, hash) = name.split_once('-')?;
    let base = base.parse().ok()?;
    (is_hex(hash, HASH_DIGITS) && block_name(base, hash) == name).then_some((base, hash))
}

pub(crate) fn new_writer_id() -> String {
    let random_64_bits = entropy() >> 64;
    format!("{random_64_bits:0WRITER_ID_DIGITS$x}")
}

/// Returns a random number for this process, which fits into the ten digits of `RUN`.
pub(crate) fn new_run_id() -> u64 {
    u64::try_from(entropy() % 10_000_000_000).unwrap_or_default()
}

pub(crate) fn is_writer_id(text: &str) -> bool {
    is_hex(text, WRITER_ID_DIGITS)
}

fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits
        && text
            .bytes()
            .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// Parses the `N` numbers that follow `ID/KIND/` in a key.
fn parse_numbers<const N: usize>(id: &str, key: &str) -> Option<[u64; N]> {
    let numbers: Option<Vec<u64>> = key
        .strip_prefix(id)?
        .split(['/', '-'])
        // Skip the empty part before the first slash, and `KIND`.
        .skip(2)
        .map(|part| part.parse().ok())
        .collect();
    numbers?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_sort_in_log_order_and_only_exact_ones_are_ours() {
        let positions = [(1, 0), (1, 999), (1, 1000), (1, 20_000), (2, 0), (10, 0)];
        let names = positions.map(|(generation, number)| LogName {
            generation,
            number,
            time_ms: 5,
            run: 9,
        });
        let keys = names.map(|name| name.key("id"));
        assert!(keys.is_sorted());
        for (name, key) in names.iter().zip(&keys) {
            assert_eq!(LogName::parse("id", key), Some(*name));
            assert!(LogName::key_prefix("id", name.position()) < *key);
            assert_eq!(BaseName::parse("id", key), None);
            for other in [
                format!("{key}.bak"),
                format!("{key}0"),
                key.replace("/log", "/old"),
            ] {
                assert_eq!(LogName::parse("id", &other), None, "{other}");
            }
        }
    }
}
