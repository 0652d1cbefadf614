//! Finds the readings whose documents no longer exist, and tells deleted documents from expired ones.

use std::collections::BTreeSet;

use super::silence::DOCUMENTS_PER_SELECT;
use super::table::sql_list;
use crate::Error;
use crate::series::tables::{self, Tables};

pub(super) struct MissingDocuments {
    ids: BTreeSet<i64>,
    first_kept_id: i64,
}

impl MissingDocuments {
    pub(super) fn among(tables: &mut Tables<'_>, mut ids: BTreeSet<i64>) -> Result<Self, Error> {
        for chunk in Vec::from_iter(ids.clone()).chunks(DOCUMENTS_PER_SELECT) {
            let select = format!(
                "SELECT id FROM {} WHERE id IN ({})",
                tables.db.table(tables.name.as_str()),
                sql_list(chunk.iter().copied())
            );
            tables.db.select(&select, None, &mut |row| {
                ids.remove(&row.integer(0)?);
                Ok(())
            })?;
        }
        let first_kept_id = if ids.is_empty() {
            i64::MAX
        } else {
            tables::first_id(tables)?
        };
        Ok(Self { ids, first_kept_id })
    }

    pub(super) fn contains(&self, id: i64) -> bool {
        self.ids.contains(&id)
    }

    /// Documents expire in the order of their ids, so a missing one behind a kept one was deleted.
    pub(super) fn is_deleted(&self, id: i64) -> bool {
        id > self.first_kept_id && self.contains(id)
    }
}
