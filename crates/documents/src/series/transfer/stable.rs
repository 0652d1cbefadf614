//! Regroups a complete transfer of series, so that a page changes only if its own rows do.
//!
//! The state of the series changes with every document. A receiver needs it only in the last page,
//! so that page has the state and no rows.

use super::{Page, Position, State, Summary};
use crate::cutter::Cutter;

/// The approximate size of a serialized summary.
const SUMMARY_BYTES: usize = 128;

/// Converts the pages of a transfer into those of a backup.
#[derive(Default)]
pub struct StablePages {
    cutter: Cutter<(String, String, Summary)>,
}

impl StablePages {
    /// Takes the next page of the transfer, and returns the pages that it completes.
    pub fn push(&mut self, mut page: Page) -> Vec<Page> {
        let table = page.position.table;
        let resolution = page.position.resolution();
        let mut parts = Vec::new();
        for row in std::mem::take(&mut page.rows) {
            let (topic, field, summary) = &row;
            let period = resolution.map_or(0, |resolution| resolution.period_start(summary.time()));
            let key = (checksum(topic) << 32) ^ checksum(field) ^ period.cast_unsigned();
            let bytes = topic.len() + field.len() + SUMMARY_BYTES;
            parts.extend(self.cutter.push(key, bytes, row));
        }
        if page.next.is_none_or(|next| next.table != table) {
            parts.extend(self.cutter.end_part());
        }

        let mut pages: Vec<_> = parts.into_iter().map(|rows| page_of(table, rows)).collect();
        if page.next.is_none() {
            pages.push(page);
        }
        pages
    }
}

fn checksum(name: &str) -> u64 {
    crc_fast::crc32_iscsi(name.as_bytes()).into()
}

fn page_of(table: usize, rows: Vec<(String, String, Summary)>) -> Page {
    let last_id = rows.iter().map(|(_, _, summary)| summary.max_id).max();
    let position = Position {
        table,
        ..Position::default()
    };
    Page {
        source: State {
            replay_id: last_id.unwrap_or(0).cast_unsigned(),
            ..State::default()
        },
        position,
        rows,
        next: Some(position),
        alerts: None,
    }
}
