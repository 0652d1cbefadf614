//! A line of styled text.

use std::fmt;

use crossterm::style::{StyledContent, Stylize as _};

use super::cell::display_width;

pub(super) type Span = StyledContent<String>;

#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Line(pub(super) Vec<Span>);

impl Line {
    /// Renders the line with its escape sequences, truncated or padded to `width` terminal cells.
    pub(super) fn render(&self, width: usize) -> String {
        let mut free_cells = width;
        let mut rendered = String::new();
        let mut is_full = false;
        for span in &self.0 {
            let mut text = String::new();
            for character in span.content().chars() {
                let needed = display_width(character.encode_utf8(&mut [0; 4]));
                if is_full || needed > free_cells {
                    is_full = true;
                    break;
                }
                free_cells -= needed;
                text.push(character);
            }
            rendered += &span.style().apply(text).to_string();
        }
        rendered + &" ".repeat(free_cells)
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

/// Writes the text of the line without its styles.
impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0
            .iter()
            .try_for_each(|span| f.write_str(span.content()))
    }
}
