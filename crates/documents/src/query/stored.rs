//! Runs a pipeline on a stored collection.
//!
//! The filter is translated to SQL (a `SqlFilter`), which discards documents that cannot match. The
//! others are tested again here. A `Walk` reads only the start of an index for a limited sort or a
//! group, and a `Scan` serves all other queries.

use std::ops::ControlFlow::Continue;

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

/// Reads the documents that match the plan's filter, and pushes them into the pipeline.
fn feed(
    table: Table<'_>,
    collection: &CollectionInfo,
    plan: &Plan<'_>,
    ids: ColumnRange,
    pipeline: &mut Pipeline<'_, '_>,
) -> Result<(), Error> {
    let dialect = table.dialect();
    let mut needs = NeededFields::default();
    let mut condition = None;
    if let Some(filter) = plan.filter {
        filter.add_needed_fields(&mut needs);
        let verdict = SqlFilter::from_filter(dialect, filter);
        condition = Some(if verdict.is_exact && starts_with_count(plan) {
            // The database counts what it can decide, and only the other documents are read.
            let tally = table.count(&verdict, plan.lookups.first(), ids)?;
            pipeline.add_count(tally.matching);
            if tally.undecided == 0 {
                return Ok(());
            }
            let undecided = "CASE WHEN {} IS NULL THEN TRUE ELSE FALSE END";
            fill_sql_template(dialect, undecided, [verdict.expression])
        } else {
            verdict.candidate_condition(dialect)
        });
    }

    let clock = QueryDeadline::new(table.deadline);
    let matches = |document: &Document<'_>| match plan.filter {
        Some(filter) if !filter.matches(&*document.parse_fields(&needs)?, &clock)? => {
            // A rejected document never reaches the pipeline, so check the time limit here.
            clock.check().map(|()| false)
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
    let scan = Scan::new(table, order.unwrap_or(plan.order), condition, ids, wanted);
    scan.run(&plan.lookups, &mut each).map(drop)
}
