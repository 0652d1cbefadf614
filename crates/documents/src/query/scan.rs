//! Reads the documents that may match a filter from the database, one page per SQL statement.
//!
//! Invariant: no statement is running while a document is passed on, and memory holds one page.
//!
//! A *lookup* searches one index for some field values, called *keys*, and yields document ids. It
//! is read in one of two ways:
//!
//! - *Probing* fetches all of the ids, up to a limit, and sorts them in memory.
//! - *Merging* has the database combine the ordered ids of a few keys, one batch at a time.
//!
//! If neither applies, the table is scanned.

use std::borrow::Cow;
use std::ops::ControlFlow::{Break, Continue};

use sea_query::{Expr, ExprTrait, SelectStatement};

use super::json::{Document, NeededFields};
use super::key::IndexKey;
use super::keys::{ColumnRange, KeySet};
use super::path::Path;
use super::pipeline::Flow;
use super::plan::{IndexLookup, IndexOrder};
use super::table::{Table, column_sql, id_range_condition, range_condition, sort_direction};
use super::translate;
use super::value::Value;
use crate::Error;
use crate::control::MemoryReservation;

const FIRST_PAGE_ROWS_MAX: u64 = 256;
const PAGE_ROWS_MAX: u64 = 8192;
/// A page ends with the document that takes it above this size.
const PAGE_BYTES_MAX: usize = 2 << 20;
/// The most ids that one statement lists.
const BATCH_IDS_MAX: usize = 1000;
/// The most keys that a lookup may have to be merged.
const MERGED_KEYS_MAX: usize = 8;
/// A lookup with at most this many ids is probed even if it could be merged, because PostgreSQL
/// takes 2 ms to plan a merge.
const UNMERGED_IDS_MAX: u64 = 32;
/// The most ids that a probe fetches for a lookup that cannot be merged.
const PROBED_IDS_MAX: u64 = 250_000;

type OnDocument<'a> = dyn FnMut(Document<'_>) -> Flow + 'a;

pub(super) struct Scan<'a> {
    table: Table<'a>,
    order: IndexOrder,
    /// The SQL condition that discards the documents that cannot match.
    condition: Option<Expr>,
    /// The first and last id that remain to be read.
    ids: ColumnRange,
    /// In a scan by time, the values of `received_at` that remain to be read.
    times: ColumnRange,
    /// In a scan by time, the last document that was read.
    position: Option<Position>,
    /// The row limit of the next statement, which adapts to the size of the documents.
    page_rows: u64,
}

#[derive(Clone, Copy)]
struct Position {
    received_at: i64,
    id: i64,
}

impl<'a> Scan<'a> {
    pub(super) fn new(
        table: Table<'a>,
        order: IndexOrder,
        condition: Option<Expr>,
        ids: ColumnRange,
        documents_wanted: u64,
    ) -> Self {
        Self {
            table,
            order,
            condition,
            ids,
            times: ColumnRange::ALL,
            position: None,
            page_rows: documents_wanted.clamp(1, FIRST_PAGE_ROWS_MAX),
        }
    }

    /// Passes the documents to `each` in order, using the first lookup that is selective enough.
    pub(super) fn run(mut self, lookups: &[IndexLookup], each: &mut OnDocument<'_>) -> Flow {
        if self.order.time_descending.is_some() {
            return self.read_by_time(lookups, each);
        }
        for lookup in lookups {
            let mergeable_keys = mergeable_keys(lookup);
            let ids_max = if mergeable_keys.is_some() {
                UNMERGED_IDS_MAX
            } else {
                PROBED_IDS_MAX
            };
            if let Some(mut ids) = self.table.lookup_ids(lookup, self.ids, ids_max)? {
                ids.sort_unstable();
                if self.order.id_descending {
                    ids.reverse();
                }
                return self.read_ids(&ids, each);
            }
            if let Some(keys) = mergeable_keys {
                return self.read_merged(&lookup.path, keys, each);
            }
        }
        self.read_pages(None, each)
    }

    /// Reads in the order of `received_at`. If a lookup finds few ids, the database sorts only
    /// those documents. Otherwise it follows the index of `received_at`.
    fn read_by_time(&mut self, lookups: &[IndexLookup], each: &mut OnDocument<'_>) -> Flow {
        for lookup in lookups {
            if lookup.path.is_field("_received_at") {
                self.times = lookup.keys.column_range();
            } else if let Some(ids) =
                self.table
                    .lookup_ids(lookup, self.ids, BATCH_IDS_MAX as u64)?
            {
                if ids.is_empty() {
                    return Ok(Continue(()));
                }
                return self.read_pages(Some(&Expr::col("id").is_in(ids)), each);
            }
        }
        self.read_pages(None, each)
    }

    /// Reads the documents with one of a few keys, by merging their ids from the index.
    fn read_merged(&mut self, path: &Path, keys: &[IndexKey], each: &mut OnDocument<'_>) -> Flow {
        let descending = self.order.id_descending;
        let mut limit = self.page_rows;
        loop {
            let ids = self
                .table
                .first_ids_for_keys(path, keys, self.ids, descending, limit)?;
            let flow = self.read_ids(&ids, each)?;
            match ids.last() {
                Some(last) if flow.is_continue() && ids.len() as u64 == limit => {
                    self.skip_past(*last);
                }
                _ => return Ok(flow),
            }
            limit = BATCH_IDS_MAX as u64;
        }
    }

    fn read_ids(&mut self, ids: &[i64], each: &mut OnDocument<'_>) -> Flow {
        for batch in ids.chunks(BATCH_IDS_MAX) {
            let listed = Expr::col("id").is_in(batch.iter().copied());
            if self.read_pages(Some(&listed), each)?.is_break() {
                return Ok(Break(()));
            }
        }
        Ok(Continue(()))
    }

    /// Reads all remaining pages. `id_filter`, if given, restricts them to a list of ids.
    fn read_pages(&mut self, id_filter: Option<&Expr>, each: &mut OnDocument<'_>) -> Flow {
        loop {
            let (page, has_more) = self.fetch_page(id_filter)?;
            // A document is in memory three times: as text, parsed, and in the result.
            let mut memory = MemoryReservation::new();
            memory.grow(3 * page.iter().map(String::len).sum::<usize>())?;
            for text in page {
                if each(Document::Text(Cow::Owned(text)))?.is_break() {
                    return Ok(Break(()));
                }
            }
            if !has_more {
                return Ok(Continue(()));
            }
        }
    }

    /// The next documents, and whether more may follow.
    fn fetch_page(&mut self, id_filter: Option<&Expr>) -> Result<(Vec<String>, bool), Error> {
        let mut page = Vec::new();
        let mut bytes = 0;
        let mut last_id = 0;
        self.table
            .select(&self.statement(id_filter), &mut |id, text| {
                page.push(text.to_owned());
                bytes += text.len();
                last_id = id.cast_signed();
                if bytes > PAGE_BYTES_MAX {
                    Break(())
                } else {
                    Continue(())
                }
            })?;

        let has_more = bytes > PAGE_BYTES_MAX || page.len() as u64 == self.page_rows;
        if let Some(last) = page.last() {
            self.advance_past_page(last_id, last)?;
            self.adapt_page_rows(page.len(), bytes);
        }
        Ok((page, has_more))
    }

    /// Makes the next page start after the last document of the current page.
    fn advance_past_page(&mut self, last_id: i64, last_document: &str) -> Result<(), Error> {
        if let Some(descending) = self.order.time_descending {
            let time = received_at(last_document)?;
            if descending {
                self.times.last = time;
            } else {
                self.times.first = time;
            }
            self.position = Some(Position {
                received_at: time,
                id: last_id,
            });
        } else {
            self.skip_past(last_id);
        }
        Ok(())
    }

    /// Sets the next row limit from the size of the last page. If a page reaches its byte limit
    /// early, PostgreSQL still transfers the remaining rows. To avoid that waste, the row limit
    /// assumes that the next documents are a quarter larger.
    fn adapt_page_rows(&mut self, rows: usize, bytes: usize) {
        const GROWTH_FACTOR_MAX: u64 = 8;
        // Adding 1 prevents a division by zero.
        let bytes_with_margin = 1 + bytes + bytes / 4;
        let fitting_rows = PAGE_BYTES_MAX * rows / bytes_with_margin;
        let rows_max = Ord::min(PAGE_ROWS_MAX, self.page_rows * GROWTH_FACTOR_MAX);
        self.page_rows = (fitting_rows as u64).clamp(1, rows_max);
    }

    /// Continues after an id.
    fn skip_past(&mut self, id: i64) {
        if self.order.id_descending {
            self.ids.last = id - 1;
        } else {
            self.ids.first = id + 1;
        }
    }

    /// Builds the statement for the next page.
    fn statement(&self, id_filter: Option<&Expr>) -> SelectStatement {
        let use_id_index = id_filter.is_none() && self.order.time_descending.is_none();
        let mut query = self.table.statement();
        query.column("id").expr(self.table.document_text_sql());
        query.and_where(id_range_condition(self.ids, use_id_index));
        query.and_where_option(id_filter.cloned());
        if let Some(descending) = self.order.time_descending {
            let use_time_index = id_filter.is_none();
            let time = column_sql("received_at", use_time_index);
            query.and_where(range_condition(time.clone(), self.times));
            query.and_where_option(
                self.position
                    .map(|position| self.unread_condition(position)),
            );
            query.order_by_expr(time, sort_direction(descending));
        }
        query.and_where_option(self.condition.clone());
        query.order_by("id", sort_direction(self.order.id_descending));
        query.limit(self.page_rows).take()
    }

    /// Excludes the documents of the position's millisecond that have already been read.
    fn unread_condition(&self, position: Position) -> Expr {
        // Disable the index of `id`, so that the database keeps following `received_at`.
        let use_index = false;
        let column = column_sql("id", use_index);
        let beyond = if self.order.id_descending {
            column.lt(position.id)
        } else {
            column.gt(position.id)
        };
        Expr::col("received_at").ne(position.received_at).or(beyond)
    }
}

/// Returns the keys of a lookup that can be merged. Merging applies only to the index of a JSON
/// path, and not to the index of a table column.
fn mergeable_keys(lookup: &IndexLookup) -> Option<&[IndexKey]> {
    let KeySet::Points(keys) = &lookup.keys else {
        return None;
    };
    let is_column = translate::column_for_path(&lookup.path).is_some();
    (keys.len() <= MERGED_KEYS_MAX && !is_column).then_some(keys)
}

fn received_at(text: &str) -> Result<i64, Error> {
    let document = Document::Text(text.into()).into_value(&NeededFields::only("_received_at"))?;
    document
        .get("_received_at")
        .and_then(Value::as_i64)
        .ok_or_else(|| Error::Unavailable("a stored document has no _received_at".to_owned()))
}
