//! What `menzil top` shows, and how keys change it.

use crossterm::event::KeyCode;

use super::columns::{Column, Tab};
use super::fetch::Snapshot;
use crate::error::Error;

/// The largest page size that the API accepts.
const PAGE_SIZE_MAX: usize = 500;
const FILTER_BYTES_MAX: usize = 255;

/// One page of one list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PageQuery {
    pub(super) tab: Tab,
    pub(super) sort: &'static Column,
    pub(super) is_descending: bool,
    pub(super) filter: String,
    /// The index of the page, starting at 0.
    pub(super) page: usize,
    pub(super) page_size: usize,
}

impl PageQuery {
    pub(super) fn new(tab: Tab, page_size: usize) -> Self {
        Self {
            tab,
            sort: tab.default_sort(),
            is_descending: true,
            filter: String::new(),
            page: 0,
            page_size,
        }
    }

    /// Whether the list omits streams. Streams are meant to grow, so they are omitted when an
    /// unfiltered list is sorted by length or growth.
    pub(super) fn excludes_streams(&self) -> bool {
        let is_by_length = matches!(self.sort.field, "messages_ready" | "messages_details.rate");
        is_by_length && self.filter.is_empty()
    }

    /// Sorts by a column: numbers in descending order, and text in ascending order.
    pub(super) fn sort_by(&mut self, column: &'static Column) {
        self.sort = column;
        self.is_descending = column.format.is_number();
        self.page = 0;
    }
}

pub(super) struct View {
    /// What the user has asked for. The snapshot follows once the server responds.
    pub(super) query: PageQuery,
    pub(super) snapshot: Snapshot,
    /// Why the last update failed.
    pub(super) error: Option<Error>,
    pub(super) is_paused: bool,
    pub(super) is_editing_filter: bool,
}

impl View {
    pub(super) fn new(snapshot: Snapshot) -> Self {
        Self {
            query: snapshot.query.clone(),
            snapshot,
            error: None,
            is_paused: false,
            is_editing_filter: false,
        }
    }

    /// Takes the result of the request for `requested`.
    pub(super) fn update(&mut self, requested: &PageQuery, result: Result<Snapshot, Error>) {
        match result {
            // The user paused while this update was in flight, so the old rows stay on screen.
            Ok(snapshot)
                if self.is_paused
                    && snapshot.query == self.snapshot.query
                    && self.query == snapshot.query =>
            {
                self.error = None;
            }
            Ok(snapshot) => {
                self.snapshot = snapshot;
                self.error = None;
                // The list may have shrunk. Correct the page, unless the user has changed the
                // selection since the request.
                if self.query == *requested {
                    self.query.page = self.snapshot.query.page.min(self.last_page());
                }
            }
            Err(error) => self.error = Some(error),
        }
    }

    /// Changes the page size to `rows`, and selects the page that contains the former top row.
    pub(super) fn resize(&mut self, rows: usize) {
        let selection = &mut self.query;
        let page_size = rows.clamp(1, PAGE_SIZE_MAX);
        selection.page = selection.page * selection.page_size / page_size;
        selection.page_size = page_size;
    }

    /// Handles a key. Returns false if the key ends the program.
    pub(super) fn handle_key(&mut self, key: KeyCode) -> bool {
        if self.is_editing_filter {
            self.edit_filter(key);
            return true;
        }
        let page = self.query.page;
        let last_page = self.last_page();
        #[expect(clippy::wildcard_enum_match_arm, reason = "other keys do nothing")]
        match key {
            KeyCode::Char('q') => return false,
            KeyCode::Char(' ') => self.is_paused = !self.is_paused,
            KeyCode::Char('/') => self.is_editing_filter = true,
            KeyCode::Esc => self.edit_filter(key),
            KeyCode::Char('1') => self.show(Tab::Queues),
            KeyCode::Char('2') => self.show(Tab::Connections),
            KeyCode::Char('3') => self.show(Tab::Exchanges),
            KeyCode::Tab | KeyCode::Right => self.show(self.query.tab.next()),
            // There are three tabs, so two steps forward select the previous one.
            KeyCode::BackTab | KeyCode::Left => self.show(self.query.tab.next().next()),
            KeyCode::Down | KeyCode::PageDown => self.query.page = last_page.min(page + 1),
            KeyCode::Up | KeyCode::PageUp => self.query.page = page.saturating_sub(1),
            KeyCode::Home => self.query.page = 0,
            KeyCode::End => self.query.page = last_page,
            KeyCode::Char(letter) => self.sort(letter.to_ascii_uppercase()),
            _ => {}
        }
        true
    }

    fn last_page(&self) -> usize {
        self.snapshot.total_rows.saturating_sub(1) / self.query.page_size
    }

    fn show(&mut self, tab: Tab) {
        if tab != self.query.tab {
            self.query = PageQuery::new(tab, self.query.page_size);
        }
    }

    /// Sorts by the column whose title starts with `letter`, or reverses the order if the list is
    /// already sorted by it.
    fn sort(&mut self, letter: char) {
        let selection = &mut self.query;
        let mut columns = selection.tab.columns().iter();
        match columns.find(|column| column.title.starts_with(letter)) {
            Some(column) if column == selection.sort => {
                selection.is_descending = !selection.is_descending;
                selection.page = 0;
            }
            Some(column) => selection.sort_by(column),
            None => {}
        }
    }

    fn edit_filter(&mut self, key: KeyCode) {
        let filter = &mut self.query.filter;
        #[expect(clippy::wildcard_enum_match_arm, reason = "other keys do nothing")]
        match key {
            KeyCode::Char(character) if filter.len() < FILTER_BYTES_MAX => filter.push(character),
            KeyCode::Backspace => {
                filter.pop();
            }
            KeyCode::Esc => filter.clear(),
            _ => {}
        }
        self.is_editing_filter = !matches!(key, KeyCode::Enter | KeyCode::Esc);
        self.query.page = 0;
    }
}
