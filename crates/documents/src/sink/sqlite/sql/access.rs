//! Decides what a user's SQL statement may read.
//!
//! SQLite's authorizer refuses everything but reading. It is not told of columns that appear only
//! in `USING` or `NATURAL JOIN`, so the tables that the compiled statement opens are checked too.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, OnceLock};

use menzil_model::CollectionName;
use rusqlite::Connection;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};

use super::statement_error;
use crate::Error;
use crate::sink::names;
use crate::sink::sqlite::read;

const TABLE_FUNCTIONS: [&str; 4] = ["json_each", "json_tree", "jsonb_each", "jsonb_tree"];

/// Functions that can load code, or access memory or tables other than their arguments.
const FORBIDDEN_FUNCTIONS: [&str; 3] = ["load_extension", "fts3_tokenizer", "rtreecheck"];

/// One statement's permissions. Names are in lower case, since SQL ignores case.
#[derive(Clone)]
pub(super) struct Access {
    readable: HashSet<String>,
    /// All tables, views and virtual table modules.
    existing: HashSet<String>,
    /// The table that each B-tree belongs to, by root page.
    tables_by_root_page: HashMap<i64, String>,
    /// The error for the first action that the authorizer refused.
    refusal: Arc<OnceLock<Error>>,
}

impl Access {
    pub(super) fn new(
        db: &Connection,
        may_read: &dyn Fn(&CollectionName) -> bool,
    ) -> Result<Self, Error> {
        let mut readable = HashSet::from(TABLE_FUNCTIONS.map(str::to_owned));
        let mut existing = HashSet::new();
        let mut tables_by_root_page = HashMap::new();
        let mut select = db.prepare(
            "SELECT coalesce(rootpage, 0), lower(tbl_name) FROM sqlite_schema \
             UNION ALL SELECT 0, lower(name) FROM pragma_module_list",
        )?;
        for row in select.query_map([], |row| <(i64, String)>::try_from(row))? {
            let (page, table) = row?;
            existing.insert(table.clone());
            tables_by_root_page.insert(page, table);
        }

        for collection in read::collections(db)? {
            let table = collection.name.as_str().to_ascii_lowercase();
            if may_read(&collection.name) {
                readable.insert(table);
                let series = names::all_series_tables(&collection.name);
                readable.extend(series.map(|table| table.to_ascii_lowercase()));
            } else {
                // A collection can have the name of a table function, and then hides it.
                readable.remove(&table);
            }
        }
        Ok(Self {
            readable,
            existing,
            tables_by_root_page,
            refusal: Arc::default(),
        })
    }

    /// Installs these permissions as the connection's authorizer.
    pub(super) fn install_authorizer(&self, db: &mut Connection) -> Result<(), Error> {
        let access = self.clone();
        let authorize = move |context: AuthContext<'_>| match access.check_action(&context.action) {
            Ok(()) => Authorization::Allow,
            Err(error) => {
                access.refusal.get_or_init(|| error);
                Authorization::Deny
            }
        };
        Ok(db.authorizer(Some(authorize))?)
    }

    pub(super) fn refusal(&self) -> Option<Error> {
        self.refusal.get().cloned()
    }

    /// Checks the tables and indexes that a valid statement opens, and counts its function calls.
    pub(super) fn check_program(&self, db: &Connection, query: &str) -> Result<i64, Error> {
        let mut explain = db
            .prepare(&format!("EXPLAIN {query}"))
            .map_err(statement_error)?;
        let mut instructions = explain.raw_query();
        let mut calls = 0;
        while let Some(instruction) = instructions.next().map_err(statement_error)? {
            let opcode: String = instruction.get("opcode")?;
            if matches!(opcode.as_str(), "Function" | "PureFunc") {
                calls += 1;
            }
            if matches!(opcode.as_str(), "OpenRead" | "ReopenIdx") {
                // The operand `p2` is the root page of the B-tree.
                let table = self.tables_by_root_page.get(&instruction.get("p2")?);
                self.check_table(table.map_or("sqlite_schema", String::as_str))?;
            }
        }
        Ok(calls)
    }

    pub(super) fn can_read(&self, table: &str) -> bool {
        self.readable.contains(table)
    }

    fn check_action(&self, action: &AuthAction<'_>) -> Result<(), Error> {
        if let AuthAction::Read {
            table_name,
            column_name,
        } = action
        {
            let table = table_name.to_ascii_lowercase();
            // `count(*)` of a common table expression is reported as a read without a column.
            let is_common_table_expression = column_name.is_empty()
                && !self.existing.contains(&table)
                && !table.starts_with("sqlite_")
                && !table.starts_with("pragma_");
            return if is_common_table_expression {
                Ok(())
            } else {
                self.check_table(&table)
            };
        }
        if let AuthAction::Function { function_name } = action
            && FORBIDDEN_FUNCTIONS.contains(function_name)
        {
            return Err(Error::Invalid(format!(
                "the function {function_name} is not allowed"
            )));
        }
        let is_read = matches!(
            action,
            AuthAction::Select | AuthAction::Recursive | AuthAction::Function { .. }
        );
        if is_read { Ok(()) } else { Err(not_a_select()) }
    }

    fn check_table(&self, table: &str) -> Result<(), Error> {
        if self.can_read(table) {
            return Ok(());
        }
        // `dbstat` is a valid collection name, but is SQLite's own virtual table.
        let could_be_collection = table != "dbstat" && table.parse::<CollectionName>().is_ok();
        if could_be_collection {
            Err(access_denied(table))
        } else {
            Err(Error::Invalid(format!(
                "{table} is not a collection: SQL can read only collections, and the series of those that \
                 the user may read"
            )))
        }
    }
}

pub(super) fn access_denied(table: &str) -> Error {
    Error::Denied(format!("no read permission on collection {table}"))
}

pub(super) fn not_a_select() -> Error {
    Error::Invalid("the query must be exactly one read-only SELECT statement".to_owned())
}
