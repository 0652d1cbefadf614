//! The statements that read a collection's table.
//!
//! A key is the SQL value that stands for a document's field in an index (see the module `key`),
//! and a lookup is a search for some keys. Every statement returns one integer and one text column,
//! as the sink (the database) requires.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use menzil_model::CollectionName;
use sea_query::{Expr, ExprTrait, Order, Query, SelectStatement, UnionType};

use super::json::{Document, NeededFields};
use super::key::{self, IndexKey, fill_sql_template};
use super::keys::{ColumnRange, KeySet};
use super::path::Path;
use super::plan::IndexLookup;
use super::translate::{self, SqlFilter};
use super::value::Value;
use crate::Error;
use crate::sink::{Dialect, EachRow, Sink};

/// The time for one statement of a query that has no deadline.
const STATEMENT_TIME_MAX: Duration = Duration::from_hours(1);

#[derive(Clone, Copy)]
pub(super) struct Table<'a> {
    pub(super) sink: &'a dyn Sink,
    pub(super) name: &'a CollectionName,
    pub(super) deadline: Option<Instant>,
}

/// Documents that SQL has counted.
pub(super) struct MatchCounts {
    pub(super) matching: u64,
    /// Documents for which SQL cannot evaluate the filter, and which must be read and tested.
    pub(super) undecided: u64,
}

impl Table<'_> {
    pub(super) fn dialect(self) -> Dialect {
        self.sink.dialect()
    }

    /// Starts a `SELECT` from the table. The caller adds the columns.
    pub(super) fn statement(self) -> SelectStatement {
        let table = self.name.to_string();
        match self.sink.schema() {
            Some(schema) => Query::select().from((schema.to_owned(), table)).take(),
            None => Query::select().from(table).take(),
        }
    }

    /// The document as JSON.
    pub(super) fn document_text_sql(self) -> Expr {
        Expr::cust(match self.dialect() {
            Dialect::Sqlite => "json(doc)",
            Dialect::Postgres => "CAST(doc AS text)",
        })
    }

    pub(super) fn select(
        self,
        query: &SelectStatement,
        each: &mut EachRow<'_>,
    ) -> Result<(), Error> {
        let deadline = self
            .deadline
            .unwrap_or_else(|| Instant::now() + STATEMENT_TIME_MAX);
        self.sink.select(query, deadline, each)
    }

    /// Selects only the ids of a statement. The sink expects a second column, which stays empty.
    fn select_ids(self, query: &mut SelectStatement) -> Result<Vec<i64>, Error> {
        let mut ids = Vec::new();
        self.select(query.column("id").expr(Expr::cust("''")), &mut |id, _| {
            ids.push(id.cast_signed());
            ControlFlow::Continue(())
        })?;
        Ok(ids)
    }

    pub(super) fn last_id(self) -> Result<Option<i64>, Error> {
        let ids = self.select_ids(self.statement().order_by("id", Order::Desc).limit(1))?;
        Ok(ids.first().copied())
    }

    /// Returns the ids that a lookup finds, in any order, or `None` if there are more than `max`.
    pub(super) fn lookup_ids(
        self,
        lookup: &IndexLookup,
        ids: ColumnRange,
        max: u64,
    ) -> Result<Option<Vec<i64>>, Error> {
        let mut query = self.statement();
        query.and_where(translate::lookup_condition(self.dialect(), lookup));
        // Disable the index of `id`, so that the database uses the lookup's index.
        let use_id_index = false;
        query
            .and_where(id_range_condition(ids, use_id_index))
            .limit(max + 1);
        let found = self.select_ids(&mut query)?;
        Ok((found.len() as u64 <= max).then_some(found))
    }

    /// Finds the document at `offset` among `keys` in the index of a path, and returns its value at
    /// that path.
    pub(super) fn value_at(
        self,
        path: &Path,
        keys: &KeySet,
        descending: bool,
        offset: u64,
    ) -> Result<Option<Value>, Error> {
        let dialect = self.dialect();
        let mut id_query = self.statement();
        let mut query = self.statement();
        id_query
            .column("id")
            .and_where(translate::key_condition(dialect, path, keys));
        id_query.order_by_expr(
            translate::index_expression(dialect, path),
            sort_direction(descending),
        );
        query.column("id").expr(self.document_text_sql());
        query.and_where(Expr::col("id").eq(id_query.limit(1).offset(offset).take()));

        let mut document = None;
        self.select(&query, &mut |_, text| {
            document =
                Some(Document::Text(text.into()).into_value(&NeededFields::only(path.first())));
            ControlFlow::Continue(())
        })?;
        Ok(document
            .transpose()?
            .map(|document| path.value_in(&document).clone()))
    }

    /// Returns the first `limit` ids of the documents that have one of `keys` or an array at a
    /// path. An index has the ids of each key in order, so one subquery reads each key and a union
    /// merges them.
    pub(super) fn first_ids_for_keys(
        self,
        path: &Path,
        keys: &[IndexKey],
        ids: ColumnRange,
        descending: bool,
        limit: u64,
    ) -> Result<Vec<i64>, Error> {
        let dialect = self.dialect();
        let order = sort_direction(descending);
        let index_expression = key::path_key_sql(dialect, path);
        let subquery_for_key = |key: &IndexKey| {
            let mut query = self.statement();
            let key = key.to_sql(dialect);
            match dialect {
                Dialect::Sqlite => query.and_where(index_expression.clone().eq(key)),
                // Use BETWEEN instead of an equality. With an equality, the planner would drop the
                // key from ORDER BY and might scan the primary key.
                Dialect::Postgres => query
                    .and_where(index_expression.clone().between(key.clone(), key))
                    .order_by_expr(index_expression.clone(), order.clone()),
            };
            let use_id_index = true;
            query
                .column("id")
                .and_where(id_range_condition(ids, use_id_index));
            query.order_by("id", order.clone()).limit(limit);
            Query::select()
                .column("id")
                .from_subquery(query, "_key")
                .take()
        };

        // An index does not cover the elements of arrays, so any document with an array may match.
        let mut subqueries = subquery_for_key(&IndexKey::Array);
        subqueries.unions(
            keys.iter()
                .map(|key| (UnionType::Distinct, subquery_for_key(key))),
        );
        let mut query = Query::select();
        self.select_ids(
            query
                .from_subquery(subqueries, "_keys")
                .order_by("id", order)
                .limit(limit),
        )
    }

    /// Counts documents in the database. The filter's expression is NULL for a document that SQL
    /// cannot decide, and SQL's `count(expression)` omits those documents.
    pub(super) fn count(
        self,
        filter: &SqlFilter,
        lookup: Option<&IndexLookup>,
        ids: ColumnRange,
    ) -> Result<MatchCounts, Error> {
        let dialect = self.dialect();
        let mut query = self.statement();
        let decided = fill_sql_template(
            dialect,
            "CAST(count({}) AS text)",
            [filter.expression.clone()],
        );
        query
            .exprs([Expr::cust("count(*)"), decided])
            .and_where_option(lookup.map(|lookup| translate::lookup_condition(dialect, lookup)))
            .and_where(id_range_condition(ids, lookup.is_none()))
            .and_where(filter.candidate_condition(dialect));

        let mut candidates = 0;
        let mut matching = 0;
        self.select(&query, &mut |count, decided| {
            candidates = count;
            matching = decided.parse().unwrap_or(0);
            ControlFlow::Continue(())
        })?;
        Ok(MatchCounts {
            matching,
            undecided: candidates.saturating_sub(matching),
        })
    }
}

/// Returns a column. Without `use_index`, it returns `column + 0`, which has the same value but
/// keeps the database from using the column's index.
pub(super) fn column_sql(name: &'static str, use_index: bool) -> Expr {
    if use_index {
        Expr::col(name)
    } else {
        plus_zero(Expr::col(name))
    }
}

/// Restricts a column to a range. Each bound is written as `bound + 0`, which SQLite's planner
/// cannot evaluate in advance. The planner then always assumes a narrow range, so that statistics
/// do not change its estimate.
pub(super) fn range_condition(column: Expr, range: ColumnRange) -> Expr {
    column.between(
        plus_zero(Expr::val(range.first)),
        plus_zero(Expr::val(range.last)),
    )
}

pub(super) fn id_range_condition(ids: ColumnRange, use_index: bool) -> Expr {
    range_condition(column_sql("id", use_index), ids)
}

fn plus_zero(number: Expr) -> Expr {
    number.add(Expr::cust("0"))
}

pub(super) fn sort_direction(descending: bool) -> Order {
    if descending { Order::Desc } else { Order::Asc }
}
