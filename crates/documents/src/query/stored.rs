//! Runs a pipeline on a stored collection.
//!
//! The filter is translated to SQL (a `SqlFilter`), which discards documents that cannot match. The
//! remaining documents are tested again here, and are read in one of two ways. A `Walk` reads only
//! the needed part of an index, for a sort with a limit or for a group. A `Scan` serves all other
//! queries.

use std::ops::ControlFlow::Continue;

use sea_query::Expr;

use super::EachDocument;
use super::budget::QueryDeadline;
use super::json::{Document, NeededFields};
use super::key::fill_sql_template;
use super::keys::ColumnRange;
use super::pipeline::Pipeline;
use super::plan::Plan;
use super::scan::Scan;
use super::stage::{self, Stage};
use super::table::Table;
use super::translate::SqlFilter;
use super::walk::{Source, Walk};
use crate::Error;
use crate::sink::CollectionInfo;

pub(super) fn run(
    table: Table<'_>,
    stages: &[Stage],
    each: &mut EachDocument<'_>,
) -> Result<(), Error> {
    let collection = collection_info(table)?;
    let plan = Plan::new(stages, &collection.indexes);
    let mut pipeline = Pipeline::new(plan.remaining_stages, table.deadline, each);
    if plan.filter.is_none() && starts_with_count(&plan) {
        pipeline.add_count(collection.count);
    } else if let Some(last_id) = table.last_id()? {
        // Ignore documents that arrive during the query, so that it ends.
        let ids = ColumnRange {
            first: plan.ids.first,
            last: plan.ids.last.min(last_id),
        };
        feed(table, &collection, &plan, ids, &mut pipeline)?;
    }
    pipeline.finish()
}

pub(super) fn collection_info(table: Table<'_>) -> Result<CollectionInfo, Error> {
    table
        .sink
        .collections()?
        .into_iter()
        .find(|collection| collection.name == *table.name)
        .ok_or_else(|| Error::NotFound(format!("collection {} does not exist", table.name)))
}

fn starts_with_count(plan: &Plan<'_>) -> bool {
    matches!(plan.remaining_stages.first(), Some(Stage::Count { .. }))
}

/// Translates the plan's filter to SQL, and gives the pipeline the matching documents or their
/// count.
fn feed(
    table: Table<'_>,
    collection: &CollectionInfo,
    plan: &Plan<'_>,
    ids: ColumnRange,
    pipeline: &mut Pipeline<'_, '_>,
) -> Result<(), Error> {
    let dialect = table.dialect();
    let mut condition = None;
    if let Some(filter) = plan.filter {
        let sql_filter = SqlFilter::from_filter(dialect, filter);
        condition = Some(if sql_filter.is_exact && starts_with_count(plan) {
            // The database counts what it can decide, and only the other documents are read.
            let counts = table.count(&sql_filter, plan.lookups.first(), ids)?;
            pipeline.add_count(counts.matching);
            if counts.undecided == 0 {
                return Ok(());
            }
            let undecided = "CASE WHEN {} IS NULL THEN TRUE ELSE FALSE END";
            fill_sql_template(dialect, undecided, [sql_filter.expression])
        } else {
            sql_filter.candidate_condition(dialect)
        });
    }

    push_matching_documents(table, collection, plan, condition, ids, pipeline)
}

/// Reads the documents that SQL preselects, and pushes those that match into the pipeline.
fn push_matching_documents(
    table: Table<'_>,
    collection: &CollectionInfo,
    plan: &Plan<'_>,
    condition: Option<Expr>,
    ids: ColumnRange,
    pipeline: &mut Pipeline<'_, '_>,
) -> Result<(), Error> {
    let mut needed_fields = NeededFields::default();
    if let Some(filter) = plan.filter {
        filter.add_needed_fields(&mut needed_fields);
    }
    let deadline = QueryDeadline::new(table.deadline);
    let matches = |document: &Document<'_>| match plan.filter {
        Some(filter) if !filter.matches(&*document.parse_fields(&needed_fields)?, &deadline)? => {
            // A rejected document never reaches the pipeline, so check the time limit here.
            deadline.check().map(|()| false)
        }
        _ => Ok(true),
    };

    let source = Source {
        table,
        collection,
        plan,
        condition: condition.as_ref(),
        ids,
    };
    if let Some(walk) = Walk::new(source)? {
        pipeline.order_ties_by_id();
        return walk.run(&mut |document| {
            let is_match = matches(&document)?;
            if is_match {
                // The first stage is a sort or a group, which never ends the input.
                let _ = pipeline.push(document)?;
            }
            Ok(is_match)
        });
    }

    let order = plan.group_order();
    if order.is_some() {
        pipeline.skip_group_sort();
    }
    let mut each = |document: Document<'_>| {
        if matches(&document)? {
            pipeline.push(document)
        } else {
            Ok(Continue(()))
        }
    };
    let wanted = stage::input_limit(plan.remaining_stages);
    let order = order.unwrap_or(plan.order);
    let scan = Scan::new(table, order, condition, ids, wanted);
    scan.run(&plan.lookups, &mut each).map(drop)
}
