//! A line of styled text.

use std::fmt;

use crossterm::style::{StyledContent, Stylize as _};

use super::cell::width;

pub(super) type Span = StyledContent<String>;

#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Line(pub(super) Vec<Span>);

impl Line {
    /// With escape sequences, and cut or padded to that many cells.
    pub(super) fn render(&self, mut cells: usize) -> String {
        let mut rendered = String::new();
        let mut is_full = false;
        for span in &self.0 {
            let fits = |character: &char| {
                let left = cells.checked_sub(width(character.encode_utf8(&mut [0; 4])));
                is_full |= left.is_none();
                cells = left.filter(|_| !is_full).unwrap_or(cells);
                !is_full
            };
            let text: String = span.content().chars().take_while(fits).collect();
            rendered += &span.style().apply(text).to_string();
        }
        rendered + &" ".repeat(cells)
    }
}

impl From<Span> for Line {
    fn from(span: Span) -> Self {
        Self(vec![span])
    }
}

impl From<String> for Line {
    fn from(text: String) -> Self {
        text.stylize().into()
    }
}

/// Without styles.
impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0
            .iter()
            .try_for_each(|span| f.write_str(span.content()))
    }
}
