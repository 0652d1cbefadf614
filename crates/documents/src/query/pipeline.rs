//! Runs the stages of a query. Each document is pushed through as many stages as possible; only
//! sorts and groups hold documents back.

use std::ops::ControlFlow::{self, Break, Continue};
use std::time::Instant;

use super::EachDocument;
use super::budget::{Budget, MemoryQuota};
use super::filter::Filter;
use super::group::Grouper;
use super::json::{Document, NeededFields};
use super::projection::Projection;
use super::sort::Sorter;
use super::stage::{self, Stage};
use super::unwind::Unwind;
use super::value::Value;
use crate::Error;

/// Whether more documents are wanted.
pub(super) type Flow = Result<ControlFlow<()>, Error>;

pub(super) struct Pipeline<'a, 'b> {
    steps: Vec<Step<'a>>,
    shared: SharedState<'a, 'b>,
}

/// The state that all steps share: the query's limits, and the receiver of its results.
struct SharedState<'a, 'b> {
    budget: Budget,
    each: &'a mut EachDocument<'b>,
}

/// A stage with its state.
enum Step<'a> {
    Match(&'a Filter, &'a NeededFields),
    Sort(Sorter<'a>),
    Skip(u64),
    Limit(u64),
    Project(&'a Projection),
    Unwind(&'a Unwind),
    Group(Grouper<'a>),
    /// The field name, and the count if there is one to report.
    Count(&'a str, Option<u64>),
}

impl<'a, 'b> Pipeline<'a, 'b> {
    pub(super) fn new(
        mut stages: &'a [Stage],
        deadline: Option<Instant>,
        each: &'a mut EachDocument<'b>,
    ) -> Self {
        let mut steps = Vec::new();
        while let Some((stage, later)) = stages.split_first() {
            steps.push(Step::new(stage, later));
            stages = later;
        }
        let budget = Budget::new(deadline);
        let shared = SharedState { budget, each };
        Self { steps, shared }
    }

    pub(super) fn push(&mut self, document: Document<'_>) -> Flow {
        push(&mut self.steps, document, &mut self.shared)
    }

    /// If the first stage is a count, adds the documents that the database has counted.
    pub(super) fn add_count(&mut self, documents: u64) {
        if documents > 0
            && let Some(Step::Count(_, count)) = self.steps.first_mut()
        {
            *count.get_or_insert(0) += documents;
        }
    }

    /// Makes a leading sort or group break ties by `_id`, for documents that arrive in another
    /// order.
    pub(super) fn order_ties_by_id(&mut self) {
        match self.steps.first_mut() {
            Some(Step::Sort(sorter)) => sorter.breaks_ties_by_id = true,
            Some(Step::Group(grouper)) => grouper.breaks_ties_by_id = true,
            _ => {}
        }
    }

    /// Tells a leading group that its documents already arrive in the order of its sort.
    pub(super) fn skip_group_sort(&mut self) {
        if let Some(Step::Group(grouper)) = self.steps.first_mut() {
            grouper.is_sorted = true;
        }
    }

    /// Ends the input, and passes on what the stages hold.
    pub(super) fn finish(mut self) -> Result<(), Error> {
        let mut steps = self.steps.as_mut_slice();
        while let Some((step, later)) = steps.split_first_mut() {
            let mut wants_more = true;
            // Unwanted documents are taken too, which releases their memory for later stages.
            while let Some(document) = step.pop(&mut self.shared.budget.stage_memory) {
                if wants_more {
                    wants_more = push(later, document, &mut self.shared)?.is_continue();
                }
            }
            steps = later;
        }
        Ok(())
    }
}

/// Gives a document to the first of `steps`, or to the receiver if no step is left.
fn push(steps: &mut [Step<'_>], document: Document<'_>, shared: &mut SharedState<'_, '_>) -> Flow {
    let Some((step, later)) = steps.split_first_mut() else {
        return Ok((shared.each)(&document.text()));
    };
    shared.budget.deadline.check()?;
    match step {
        Step::Match(filter, needed_fields) => {
            if filter.matches(
                &*document.parse_fields(needed_fields)?,
                &shared.budget.deadline,
            )? {
                return push(later, document, shared);
            }
        }
        Step::Skip(0) => return push(later, document, shared),
        Step::Skip(remaining) => *remaining -= 1,
        Step::Limit(0) => return Ok(Break(())),
        Step::Limit(remaining) => {
            *remaining -= 1;
            if push(later, document, shared)?.is_break() || *remaining == 0 {
                return Ok(Break(()));
            }
        }
        Step::Project(projection) => {
            let document = projection.apply(document, &shared.budget.deadline)?;
            return push(later, Document::Value(document), shared);
        }
        Step::Unwind(unwind) => return push_unwound(unwind, later, document, shared),
        Step::Sort(sorter) => sorter.push(document, &mut shared.budget.stage_memory)?,
        Step::Group(grouper) => grouper.push(&document, &mut shared.budget)?,
        Step::Count(_, count) => *count.get_or_insert(0) += 1,
    }
    Ok(Continue(()))
}

/// Gives each document that `$unwind` produces to the `later` steps.
fn push_unwound(
    unwind: &Unwind,
    later: &mut [Step<'_>],
    document: Document<'_>,
    shared: &mut SharedState<'_, '_>,
) -> Flow {
    let document = document.into_value(&NeededFields::ALL)?;
    let bytes = unwind.held_bytes(&document);
    let advice = "remove large fields with $project first, or use fewer $unwind stages";
    shared
        .budget
        .unwind_memory
        .reserve(bytes, "$unwind", advice)?;
    let mut each = |document| push(later, Document::Value(document), shared);
    let flow = unwind.apply(document, &mut each);
    shared.budget.unwind_memory.release(bytes);
    flow
}

impl<'a> Step<'a> {
    fn new(stage: &'a Stage, later: &[Stage]) -> Self {
        match stage {
            Stage::Match(filter, needed_fields) => Self::Match(filter, needed_fields),
            Stage::Sort(sort) => Self::Sort(Sorter::new(sort, stage::input_limit(later))),
            Stage::Skip(skip) => Self::Skip(*skip),
            Stage::Limit(limit) => Self::Limit(*limit),
            Stage::Project(projection) => Self::Project(projection),
            Stage::Unwind(unwind) => Self::Unwind(unwind),
            Stage::Group(group) => Self::Group(Grouper::new(group)),
            Stage::Count { name, report_zero } => Self::Count(name, report_zero.then_some(0)),
        }
    }

    /// Takes the next document that the step has held back until the end of its input.
    fn pop(&mut self, budget: &mut MemoryQuota) -> Option<Document<'static>> {
        match self {
            Self::Sort(sorter) => sorter.pop(budget),
            Self::Group(grouper) => grouper.pop(budget),
            Self::Count(name, count) => {
                let field = ((*name).to_owned(), Value::Number(count.take()?.into()));
                Some(Document::Value(Value::Object(vec![field])))
            }
            Self::Match(..)
            | Self::Skip(_)
            | Self::Limit(_)
            | Self::Project(_)
            | Self::Unwind(_) => None,
        }
    }
}
