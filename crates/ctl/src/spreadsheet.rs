//! Writes CSV. Invariant: no text that a client chose starts a formula in a spreadsheet.

use std::io::{self, Write};

use csv::{QuoteStyle, WriterBuilder};

const FORMULA_STARTS: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];
/// A spreadsheet that expects another separator starts a cell after these, even within quotes.
const SEPARATORS: [char; 4] = [';', '\t', '\r', '\n'];

pub(crate) struct CsvWriter<W: Write>(csv::Writer<W>);

/// A value that is safe to write.
pub(crate) struct Cell(String);

impl<W: Write> CsvWriter<W> {
    pub(crate) fn new(output: W, quotes: QuoteStyle) -> Self {
        Self(WriterBuilder::new().quote_style(quotes).from_writer(output))
    }

    pub(crate) fn write_row(&mut self, cells: impl Iterator<Item = Cell>) -> csv::Result<()> {
        self.0.write_record(cells.map(|cell| cell.0))
    }

    pub(crate) fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

impl Cell {
    /// Creates a cell for a number, which is not escaped, so that -5 stays a number.
    pub(crate) fn number(digits: &str) -> Self {
        Self(digits.to_owned())
    }

    /// Creates a text cell, with an apostrophe wherever a formula could start.
    pub(crate) fn text(text: &str) -> Self {
        // Scan backwards, so that each separator needs no search for the text that follows it.
        // `is_formula` tells whether that text starts a formula, ignoring spaces and quotes.
        let mut reversed = Vec::with_capacity(text.len());
        let mut is_formula = false;
        for character in text.chars().rev() {
            if is_formula && SEPARATORS.contains(&character) {
                reversed.push('\'');
            }
            reversed.push(character);
            if !character.is_whitespace() && character != '"' {
                is_formula = FORMULA_STARTS.contains(&character);
            }
        }
        if is_formula || text.starts_with(char::is_control) {
            reversed.push('\'');
        }
        Self(reversed.into_iter().rev().collect())
    }
}
