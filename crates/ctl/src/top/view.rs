//! The state of the `menzil top` screen, and the keys that change it.

use std::ops::ControlFlow;

use crossterm::event::KeyCode;

use super::columns::{Column, Tab};
use super::fetch::Snapshot;
use crate::error::Error;

/// The largest page size that the API accepts.
const PAGE_SIZE_MAX: usize = 500;
const FILTER_BYTES_MAX: usize = 255;

/// The parameters of a request for one page of a list.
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
    /// The page that the user has selected.
    pub(super) query: PageQuery,
    /// The data on screen. It belongs to an earlier query until the server responds.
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
            Ok(snapshot) if self.is_paused && self.is_refresh(&snapshot) => {
                self.error = None;
            }
            Ok(snapshot) => {
                self.snapshot = snapshot;
                self.error = None;
                // The list may have shrunk. Correct the page, unless the user has changed the
                // query since the request.
                if self.query == *requested {
                    self.query.page = self.snapshot.query.page.min(self.last_page());
                }
            }
            Err(error) => self.error = Some(error),
        }
    }

    /// Whether `snapshot` is for the page that is both on screen and still selected.
    fn is_refresh(&self, snapshot: &Snapshot) -> bool {
        snapshot.query == self.snapshot.query && snapshot.query == self.query
    }

    /// Changes the page size to `rows`, and selects the page that contains the former top row.
    pub(super) fn resize(&mut self, rows: usize) {
        let query = &mut self.query;
        let page_size = rows.clamp(1, PAGE_SIZE_MAX);
        query.page = query.page * query.page_size / page_size;
        query.page_size = page_size;
    }

    /// Handles a key. Returns `Break` if the key ends the program.
    pub(super) fn handle_key(&mut self, key: KeyCode) -> ControlFlow<()> {
        if self.is_editing_filter {
            self.edit_filter(key);
            return ControlFlow::Continue(());
        }
        let page = self.query.page;
        let last_page = self.last_page();
        #[expect(clippy::wildcard_enum_match_arm, reason = "other keys do nothing")]
        match key {
            KeyCode::Char('q') => return ControlFlow::Break(()),
            KeyCode::Char(' ') => self.is_paused = !self.is_paused,
            KeyCode::Char('/') => self.is_editing_filter = true,
            KeyCode::Esc => self.edit_filter(key),
            KeyCode::Char('1') => self.select_tab(Tab::Queues),
            KeyCode::Char('2') => self.select_tab(Tab::Connections),
            KeyCode::Char('3') => self.select_tab(Tab::Exchanges),
            KeyCode::Tab | KeyCode::Right => self.select_tab(self.query.tab.next()),
            // There are three tabs, so two steps forward select the previous one.
            KeyCode::BackTab | KeyCode::Left => self.select_tab(self.query.tab.next().next()),
            KeyCode::Down | KeyCode::PageDown => self.query.page = last_page.min(page + 1),
            KeyCode::Up | KeyCode::PageUp => self.query.page = page.saturating_sub(1),
            KeyCode::Home => self.query.page = 0,
            KeyCode::End => self.query.page = last_page,
            KeyCode::Char(letter) => self.sort_by_initial(letter.to_ascii_uppercase()),
            _ => {}
        }
        ControlFlow::Continue(())
    }

    fn last_page(&self) -> usize {
        self.snapshot.total_rows.saturating_sub(1) / self.query.page_size
    }

    fn select_tab(&mut self, tab: Tab) {
        if tab != self.query.tab {
            self.query = PageQuery::new(tab, self.query.page_size);
        }
    }

    /// Sorts by the column whose title starts with `letter`, or reverses the order if the list is
    /// already sorted by it.
    fn sort_by_initial(&mut self, letter: char) {
        let query = &mut self.query;
        let mut columns = query.tab.columns().iter();
        match columns.find(|column| column.title.starts_with(letter)) {
            Some(column) if column == query.sort => {
                query.is_descending = !query.is_descending;
                query.page = 0;
            }
            Some(column) => query.sort_by(column),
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
