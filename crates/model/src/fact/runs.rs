//! Run-length encoding for a list of numbers, called a *column*.
//!
//! A *symbol* is one number of a column, and a *run* is a series of equal symbols. A long run is
//! encoded as a count and one symbol. The symbols of short runs are written individually, as
//! *literals*. The lowest bit of a group's header distinguishes the two forms.
//!
//! ```text
//! column := group*
//! group  := varint(count << 1)     varint(symbol)          the symbol, count times
//!         | varint(count << 1 | 1) varint(symbol) × count  one after the other
//! ```

use crate::wire::{Reader, Writer};
use smallvec::SmallVec;

/// The shortest run that is encoded as a repeat rather than as literals.
const RUN_LENGTH_MIN: u64 = 3;

/// A column under construction, as pairs of symbol and count.
#[derive(Debug, Default)]
pub(super) struct ColumnWriter(SmallVec<[(u64, u64); 4]>);

impl ColumnWriter {
    /// Adds a symbol.
    #[inline]
    pub(super) fn push(&mut self, symbol: u64) {
        match self.0.last_mut() {
            Some((last, times)) if *last == symbol => *times += 1,
            _ => self.0.push((symbol, 1)),
        }
    }

    /// Repeats the last symbol `times` more times, and returns that symbol. If the column is empty,
    /// it adds nothing and returns 0.
    pub(super) fn repeat(&mut self, times: u64) -> u64 {
        let Some((symbol, count)) = self.0.last_mut() else {
            return 0;
        };
        *count += times;
        *symbol
    }

    /// Appends the encoded column to `out`.
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        let runs = self.0.as_slice();
        // Adjacent short runs are written together, as one group of literals.
        let mut literals_start = 0;
        for (position, &(symbol, times)) in runs.iter().enumerate() {
            if times >= RUN_LENGTH_MIN {
                write_literals(runs.get(literals_start..position).unwrap_or_default(), out);
                out.put_varint(times << 1);
                out.put_varint(symbol);
                literals_start = position + 1;
            }
        }
        write_literals(runs.get(literals_start..).unwrap_or_default(), out);
    }
}

fn write_literals(runs: &[(u64, u64)], out: &mut Vec<u8>) {
    let count: u64 = runs.iter().map(|(_, times)| times).sum();
    if count == 0 {
        return;
    }
    out.put_varint(count << 1 | 1);
    for (symbol, times) in runs {
        for _ in 0..*times {
            out.put_varint(*symbol);
        }
    }
}

/// A cursor over an encoded column.
#[derive(Clone, Copy, Debug)]
pub(super) struct ColumnReader<'a> {
    reader: Reader<'a>,
    symbol: u64,
    /// The number of unread symbols in the current group.
    unread_count: u64,
    is_literal: bool,
}

impl<'a> ColumnReader<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self {
            reader: Reader::new(bytes),
            symbol: 0,
            unread_count: 0,
            is_literal: false,
        }
    }

    /// Returns the next symbol and its repeat count, which is 1 for a literal. Returns `None` at
    /// the end or on invalid input.
    #[inline]
    pub(super) fn next_run(&mut self) -> Option<(u64, u64)> {
        self.load_symbol()?;
        let count = if self.is_literal {
            1
        } else {
            self.unread_count
        };
        self.unread_count -= count;
        Some((self.symbol, count))
    }

    /// The next symbol.
    #[inline]
    pub(super) fn next_symbol(&mut self) -> Option<u64> {
        self.load_symbol()?;
        self.unread_count -= 1;
        Some(self.symbol)
    }

    /// Loads the next symbol, and reads a new group header first if needed. Returns `None` at the
    /// end of the column or on invalid input.
    #[inline]
    fn load_symbol(&mut self) -> Option<()> {
        if self.unread_count == 0 {
            let header = self.reader.varint().ok()?;
            self.unread_count = header >> 1;
            self.is_literal = header & 1 == 1;
            if self.unread_count == 0 {
                return None;
            }
            if !self.is_literal {
                self.symbol = self.reader.varint().ok()?;
            }
        }
        if self.is_literal {
            self.symbol = self.reader.varint().ok()?;
        }
        Some(())
    }

    /// Whether the whole column has been read.
    pub(super) fn is_at_end(&self) -> bool {
        self.unread_count == 0 && self.reader.is_empty()
    }
}

/// Encodes the signed difference `to - from` so that small magnitudes give small numbers.
#[inline]
pub(super) fn zigzag(from: u64, to: u64) -> u64 {
    let difference = to.wrapping_sub(from);
    // `sign` is all ones for a negative difference, so 0, -1, 1, -2 become 0, 1, 2, 3.
    let sign = (difference >> 63).wrapping_neg();
    (difference << 1) ^ sign
}

/// Decodes a [`zigzag`] difference and adds it to `from`.
#[inline]
pub(super) fn unzigzag(from: u64, symbol: u64) -> u64 {
    let sign = (symbol & 1).wrapping_neg();
    from.wrapping_add((symbol >> 1) ^ sign)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn symbol() -> impl Strategy<Value = u64> {
        prop_oneof![4 => 0..3_u64, 1 => any::<u64>()]
    }

    fn column(symbols: &[u64]) -> ColumnWriter {
        let mut runs = ColumnWriter::default();
        for symbol in symbols {
            runs.push(*symbol);
        }
        runs
    }

    proptest! {
        #[test]
        fn a_column_round_trips(symbols in prop::collection::vec(symbol(), 0..60)) {
            let mut bytes = Vec::new();
            column(&symbols).write(&mut bytes);
            let mut one_by_one = ColumnReader::new(&bytes);
            let read: Vec<u64> = std::iter::from_fn(|| one_by_one.next_symbol()).collect();
            prop_assert_eq!(&read, &symbols);
            prop_assert!(one_by_one.is_at_end());
            let mut by_runs = ColumnReader::new(&bytes);
            let runs = std::iter::from_fn(|| by_runs.next_run());
            let read: Vec<u64> = runs
                .flat_map(|(symbol, count)| std::iter::repeat_n(symbol, usize::try_from(count).unwrap()))
                .collect();
            prop_assert_eq!(read, symbols);
        }

        #[test]
        fn zigzag_round_trips(from: u64, to: u64) {
            prop_assert_eq!(unzigzag(from, zigzag(from, to)), to);
        }
    }

    #[test]
    fn equal_symbols_take_two_bytes() {
        let mut bytes = Vec::new();
        let mut runs = column(&[7; 50]);
        assert_eq!(runs.repeat(10), 7);
        runs.write(&mut bytes);
        assert_eq!(bytes, [120, 7]);
    }
}
