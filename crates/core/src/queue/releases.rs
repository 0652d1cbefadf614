//! References of removed entries that are not yet released in the journal or the pager. A late
//! release only costs disk space for a while, so large removals (a purge or a queue deletion) are
//! released in slices between other work.

use std::collections::VecDeque;

use menzil_model::fact::{Origin, StoredEntry};

use super::{Item, PackedPage, Page, PageForm, RemovalSink, records_of};
use crate::api::{Log, is_paged};
use crate::memory::PageBudget;

/// The maximum number of pages released in one call.
const PAGES_AT_ONCE: usize = 512;

/// Paged messages after which no further page is opened in one call.
const PAGED_AT_ONCE: usize = 16_384;

/// Pending releases of journal records and paged messages.
#[derive(Debug, Default)]
pub(crate) struct Releases {
    /// The shard is in service. Before that, journal records are not released.
    active: bool,
    /// Runs of consecutive records that each lose one reference: the first index and the count.
    runs: Vec<(u64, u64)>,
    pages: VecDeque<PackedPage>,
    /// Paged messages that each lose one reference.
    paged: Vec<Origin>,
}

impl Releases {
    /// Starts releasing journal records.
    pub(crate) fn start(&mut self) {
        self.active = true;
    }

    /// Schedules the release of one reference to each of these records.
    fn add(&mut self, first: u64, count: u64) {
        match self.runs.last_mut() {
            Some(last) if last.0 + last.1 == first => last.1 += count,
            _ => self.runs.push((first, count)),
        }
    }

    /// Schedules the release of a removed entry's references.
    #[inline]
    pub(crate) fn entry(&mut self, item: &Item) {
        if !item.is_stored() {
            return;
        }
        if item.is_paged() {
            self.paged.push(item.origin);
        } else if self.active {
            records_of(item, &mut |first, count| self.add(first, count));
        }
    }

    fn page(&mut self, page: Page) {
        match page.form {
            PageForm::Packed(page) if self.active => self.pages.push_back(page),
            PageForm::Packed(_) => {}
            PageForm::Plain(entries) => entries.iter().for_each(|loaded| self.entry(&loaded.item)),
        }
    }

    /// Whether releases remain for a later call.
    pub(crate) fn has_pending(&self) -> bool {
        !self.pages.is_empty()
    }

    /// Passes the next slice of releases to the journal and the pager.
    pub(crate) fn write(&mut self, log: &mut dyn Log, page_budget: &PageBudget) {
        let mut release = |first, count| match count {
            1 => log.release(first, 1),
            _ => log.release_run(first, count),
        };
        for (first, count) in self.runs.drain(..) {
            release(first, count);
        }
        for _ in 0..PAGES_AT_ONCE {
            let Some(page) = self.pages.pop_front() else {
                break;
            };
            if page.referenced_records(&mut release) {
                page.for_each(|StoredEntry { origin, .. }| {
                    self.paged.extend(is_paged(origin.index).then_some(origin));
                });
                if self.paged.len() >= PAGED_AT_ONCE {
                    break;
                }
            }
        }
        if !self.paged.is_empty()
            && let Some(pager) = page_budget.pager()
        {
            pager.release(&std::mem::take(&mut self.paged));
        }
        if self.pages.is_empty() && self.pages.capacity() > PAGES_AT_ONCE {
            self.pages = VecDeque::new();
        }
    }
}

/// Counts the entries removed from one queue and schedules their release.
pub(crate) struct RemovalCounter<'a> {
    pub(crate) count: u64,
    pub(crate) releases: &'a mut Releases,
}

impl RemovalSink for RemovalCounter<'_> {
    fn entry(&mut self, item: &Item) {
        self.count += 1;
        self.releases.entry(item);
    }

    fn page(&mut self, page: Page) {
        self.count += page.count;
        self.releases.page(page);
    }
}
