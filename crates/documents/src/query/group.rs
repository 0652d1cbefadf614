//! The stages `$group` and `$bucket`, which return their groups in the order of their keys.
//!
//! A `$sort` directly before a `$group` can be merged into it. Each group then remembers only the
//! sort values of its first and last document, so the documents need not be buffered and sorted.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use super::accumulator::{Accumulator, GroupPosition};
use super::budget::{Budget, MemoryQuota};
use super::conversion::{Buckets, Function};
use super::expression::Expression;
use super::json::{Document, NeededFields};
use super::scope::Scope;
use super::sort::{self, Sort, SortValue};
use super::syntax::{self, operand_error};
use super::value::Value;
use crate::Error;

/// The memory that a `BTreeMap` needs for an entry, besides its contents.
const ENTRY_BYTES: usize = 96;
const MEMORY_ADVICE: &str =
    "narrow the $match, or use fewer groups, for example with a larger binSize";

/// A parsed `$group` or `$bucket` stage.
pub(super) struct Group {
    pub(super) key: Expression,
    /// The merged `$sort`, which `$first` and `$last` follow. Without it, they use the input order.
    pub(super) order: Option<Sort>,
    outputs: Vec<Output>,
    /// The top-level fields that must be parsed from each document.
    needed_fields: NeededFields,
}

/// The one document of each group that determines all outputs. There is such a document if the
/// accumulators are all `$first` or all `$last`.
#[derive(Clone, Copy)]
pub(super) enum DecidingDocument {
    First,
    Last,
}

/// One output field of a `$group`.
struct Output {
    name: String,
    argument: Expression,
    /// The `sortBy` of `$top` and `$bottom`.
    order: Option<Sort>,
    /// The empty accumulator with which each group starts.
    initial: Accumulator,
}

/// A `$group` in progress.
pub(super) struct Grouper<'a> {
    group: &'a Group,
    /// The state of each group, by the group's key.
    states: BTreeMap<Value, GroupState>,
    /// Whether `_id` orders documents with equal sort keys, instead of their arrival.
    pub(super) breaks_ties_by_id: bool,
    /// Whether the documents arrive in the order of the group's sort.
    pub(super) is_sorted: bool,
}

struct GroupState {
    accumulators: Box<[Accumulator]>,
    /// The sort values of the first and the last document.
    sort_bounds: Option<Box<[Vec<SortValue>; 2]>>,
}

impl Group {
    pub(super) fn parse(operand: &Value) -> Result<Self, Error> {
        let fields = syntax::require_object("$group", operand)?.iter();
        let key = operand
            .get("_id")
            .ok_or_else(|| operand_error("$group", "an _id, such as \"$device\" or null"))?;
        let outputs = fields.filter(|(name, _)| name != "_id");
        Self::new(Expression::parse(key)?, outputs)
    }

    pub(super) fn parse_buckets(operand: &Value) -> Result<Self, Error> {
        let keys = ["groupBy", "boundaries", "default", "output"];
        syntax::check_options("$bucket", operand, &keys)?;
        let value = Expression::parse_required("$bucket", operand, "groupBy")?;
        let key = value.with_conversion(Function::Bucket(Buckets::parse(operand)?));
        let Some(output) = operand.get("output") else {
            return Self::counting(key);
        };
        if output.get("_id").is_some() {
            return Err(operand_error("$bucket", "an output without _id"));
        }
        Self::new(
            key,
            syntax::require_object("the output of $bucket", output)?.iter(),
        )
    }

    /// Creates a group with the output `{"count": {"$sum": 1}}`.
    pub(super) fn counting(key: Expression) -> Result<Self, Error> {
        let sum = Value::Object(vec![("$sum".to_owned(), Value::Number(1.into()))]);
        Self::new(key, [("count".to_owned(), sum)].iter())
    }

    fn new<'a>(
        key: Expression,
        outputs: impl Iterator<Item = &'a (String, Value)>,
    ) -> Result<Self, Error> {
        let outputs: Vec<_> = outputs
            .map(|(name, value)| Output::parse(name, value))
            .collect::<Result<_, _>>()?;
        let mut needed_fields = NeededFields::default();
        for expression in outputs.iter().map(|output| &output.argument).chain([&key]) {
            expression.add_needed_fields(&mut needed_fields);
        }
        for order in outputs.iter().filter_map(|output| output.order.as_ref()) {
            order.add_needed_fields(&mut needed_fields);
        }
        Ok(Self {
            key,
            order: None,
            outputs,
            needed_fields,
        })
    }

    /// Merges the preceding `$sort` and returns `None`. If an output such as `$push` needs all
    /// documents in order, the sort is returned instead, and must run as a separate stage.
    pub(super) fn try_merge_sort(&mut self, sort: Sort) -> Option<Sort> {
        let needs_full_order = |output: &Output| {
            output.order.is_some() || matches!(output.initial, Accumulator::Push(..))
        };
        if self.outputs.iter().any(needs_full_order) {
            return Some(sort);
        }
        sort.add_needed_fields(&mut self.needed_fields);
        self.order = Some(sort);
        None
    }

    /// Returns the document of each group that determines the result, or `None` if all are needed.
    pub(super) fn deciding_document(&self) -> Option<DecidingDocument> {
        let outputs = &self.outputs;
        // Skipping documents would hide the errors that they cause.
        if outputs.iter().any(|output| output.argument.can_fail()) {
            None
        } else if outputs
            .iter()
            .all(|output| matches!(output.initial, Accumulator::First(_)))
        {
            Some(DecidingDocument::First)
        } else if outputs
            .iter()
            .all(|output| matches!(output.initial, Accumulator::Last(_)))
        {
            Some(DecidingDocument::Last)
        } else {
            None
        }
    }

    /// Evaluates the group's key. As in MongoDB, a missing value becomes null unless the key has
    /// several fields.
    fn evaluate_key(&self, scope: &mut Scope<'_>) -> Result<Value, Error> {
        if let Expression::Object(fields) = &self.key
            && let [(name, expression)] = fields.as_slice()
        {
            return Ok(Value::Object(vec![(
                name.clone(),
                scope.evaluate_or_null(expression)?,
            )]));
        }
        scope.evaluate_or_null(&self.key)
    }
}

impl Output {
    fn parse(name: &str, value: &Value) -> Result<Self, Error> {
        let (operator, operand) = syntax::single_field(value).ok_or_else(|| {
            let form = format!("one accumulator for {name:?}, such as {{\"$sum\": 1}}");
            operand_error("$group", &form)
        })?;
        let initial = Accumulator::parse(operator, operand)?;
        let (argument, order) = if matches!(initial, Accumulator::Top(_) | Accumulator::Bottom(_)) {
            syntax::check_options(operator, operand, &["sortBy", "output"])?;
            let keys = operand.get("sortBy").unwrap_or(&Value::Null);
            let order = Sort::parse(&format!("the sortBy of {operator}"), keys)?;
            (
                Expression::parse_required(operator, operand, "output")?,
                Some(order),
            )
        } else if matches!(initial, Accumulator::Percentiles(_)) {
            (
                Expression::parse_required(operator, operand, "input")?,
                None,
            )
        } else if operator == "$count" {
            if !matches!(operand.as_object(), Some([])) {
                return Err(operand_error(operator, "an empty object in $group"));
            }
            (Expression::Literal(Value::Number(1.into())), None)
        } else if operand.as_array().is_some() {
            return Err(operand_error(operator, "one expression, not an array"));
        } else {
            (Expression::parse(operand)?, None)
        };
        Ok(Self {
            name: syntax::check_field_name("$group", name)?,
            argument,
            order,
            initial,
        })
    }
}

impl GroupState {
    fn new(group: &Group) -> Self {
        let accumulators = group.outputs.iter().map(|output| output.initial.clone());
        Self {
            accumulators: accumulators.collect(),
            sort_bounds: None,
        }
    }

    /// Records a document's sort values, and returns whether it is now the group's first
    /// or last document. With equal keys, the document that arrived earlier comes first.
    fn update_sort_bounds(&mut self, sort_values: Vec<SortValue>) -> GroupPosition {
        let Some([first, last]) = self.sort_bounds.as_deref_mut() else {
            self.sort_bounds = Some(Box::new([sort_values.clone(), sort_values]));
            return GroupPosition {
                is_first: true,
                is_last: true,
            };
        };
        let is_first = sort_values < *first;
        let is_last = sort_values >= *last;
        if is_first {
            *first = sort_values;
        } else if is_last {
            *last = sort_values;
        }
        GroupPosition { is_first, is_last }
    }

    fn sort_bounds_bytes(&self) -> usize {
        self.sort_bounds
            .as_deref()
            .into_iter()
            .flatten()
            .map(|sort_values| size_of::<Vec<SortValue>>() + sort::sort_values_bytes(sort_values))
            .sum()
    }
}

impl<'a> Grouper<'a> {
    pub(super) fn new(group: &'a Group) -> Self {
        Self {
            group,
            states: BTreeMap::new(),
            breaks_ties_by_id: false,
            is_sorted: false,
        }
    }

    pub(super) fn push(
        &mut self,
        document: &Document<'_>,
        budget: &mut Budget,
    ) -> Result<(), Error> {
        let group = self.group;
        let fields = document.parse_fields(&self.group.needed_fields)?;
        let mut scope = Scope::new(&fields, &budget.deadline);
        let memory = &mut budget.stage_memory;

        let entry = self.states.entry(group.evaluate_key(&mut scope)?);
        // In input order, each new document is the last of its group so far.
        let mut position = GroupPosition {
            is_first: matches!(entry, Entry::Vacant(_)),
            is_last: true,
        };
        if position.is_first {
            memory.reserve(entry_bytes(entry.key(), group), "$group", MEMORY_ADVICE)?;
        }
        let state = entry.or_insert_with(|| GroupState::new(group));

        if !self.is_sorted
            && let Some(order) = &group.order
        {
            memory.release(state.sort_bounds_bytes());
            position = state.update_sort_bounds(order.sort_values(&fields, self.breaks_ties_by_id));
            memory.reserve(state.sort_bounds_bytes(), "$group", MEMORY_ADVICE)?;
        }

        for (accumulator, output) in state.accumulators.iter_mut().zip(&group.outputs) {
            let value = scope.evaluate(&output.argument)?;
            // `$top` and `$bottom` have their own sort keys.
            let ties_by_id = false;
            let sort_values = output
                .order
                .as_ref()
                .map(|order| order.sort_values(&fields, ties_by_id));
            // Charge the accumulator's new size in place of its old one.
            memory.release(accumulator.bytes());
            accumulator.add(value, position, sort_values.unwrap_or_default());
            memory.reserve(accumulator.bytes(), "$group", MEMORY_ADVICE)?;
        }
        Ok(())
    }

    /// Takes the next document of the result.
    pub(super) fn pop(&mut self, budget: &mut MemoryQuota) -> Option<Document<'static>> {
        let (key, state) = self.states.pop_first()?;
        budget.release(entry_bytes(&key, self.group) + state.sort_bounds_bytes());
        let mut fields = vec![("_id".to_owned(), key)];
        for (accumulator, output) in state.accumulators.into_iter().zip(&self.group.outputs) {
            budget.release(accumulator.bytes());
            fields.push((output.name.clone(), accumulator.result()));
        }
        Some(Document::Value(Value::Object(fields)))
    }
}

fn entry_bytes(key: &Value, group: &Group) -> usize {
    ENTRY_BYTES + key.memory_bytes() + group.outputs.len() * size_of::<Accumulator>()
}
