//! The stages of a pipeline, and their syntax.

use super::expression::Expression;
use super::filter::Filter;
use super::group::Group;
use super::json::NeededFields;
use super::projection::Projection;
use super::sort::Sort;
use super::syntax::{self, invalid_query, operand_error, unknown_name_error};
use super::unwind::Unwind;
use super::value::Value;
use crate::Error;

pub(super) enum Stage {
    Match(Filter, NeededFields),
    Sort(Sort),
    Skip(u64),
    Limit(u64),
    Project(Projection),
    Unwind(Unwind),
    Group(Group),
    Count {
        name: String,
        /// Whether a count of zero gives a document. It does for `count`, but not for `$count`.
        report_zero: bool,
    },
}

impl Stage {
    pub(super) fn parse_all(stages: &[Value]) -> Result<Vec<Self>, Error> {
        let mut parsed = Vec::new();
        for stage in stages {
            match syntax::single_field(stage) {
                Some(("$sortByCount", key)) => parsed.extend(Self::parse_sort_by_count(key)?),
                _ => parsed.push(Self::parse(stage)?),
            }
        }
        Ok(parsed)
    }

    fn parse_sort_by_count(key: &Value) -> Result<[Self; 2], Error> {
        let name = "$sortByCount";
        let is_path = key.as_str().is_some_and(|text| text.starts_with('$'));
        if !is_path && !syntax::is_operator(key) {
            return Err(operand_error(
                name,
                "a path such as \"$device\", or an operator",
            ));
        }
        let order = Value::Object(vec![("count".to_owned(), Value::Number((-1).into()))]);
        Ok([
            Self::Group(Group::counting(Expression::parse(key)?)?),
            Self::Sort(Sort::parse(name, &order)?),
        ])
    }

    fn parse(stage: &Value) -> Result<Self, Error> {
        let (name, operand) = syntax::single_field(stage).ok_or_else(|| {
            let form = "to be an object with one key, such as {\"$limit\": 10}";
            operand_error("each stage of the pipeline", form)
        })?;
        match name {
            "$match" => match Filter::parse(name, operand)? {
                filter if filter.near()?.is_none() => Ok(Self::from_filter(filter)),
                _ => Err(invalid_query(
                    "$match does not support $near; use find, or $geoWithin",
                )),
            },
            "$sort" => Sort::parse(name, operand).map(Self::Sort),
            "$skip" => syntax::parse_unsigned(name, operand).map(Self::Skip),
            "$limit" => match operand.as_u64() {
                Some(limit @ 1..) => Ok(Self::Limit(limit)),
                _ => Err(operand_error(name, "a positive whole number")),
            },
            "$project" => Projection::parse(name, operand).map(Self::Project),
            "$addFields" | "$set" => Projection::parse_add_fields(name, operand).map(Self::Project),
            "$unset" => Projection::parse_unset(operand).map(Self::Project),
            "$replaceRoot" => {
                syntax::check_options(name, operand, &["newRoot"])?;
                let root = Expression::parse_required(name, operand, "newRoot")?;
                Ok(Self::Project(Projection::replace_root(root)))
            }
            "$replaceWith" => {
                let root = Expression::parse(operand)?;
                Ok(Self::Project(Projection::replace_root(root)))
            }
            "$bucket" => Group::parse_buckets(operand).map(Self::Group),
            "$unwind" => Unwind::parse(operand).map(Self::Unwind),
            "$group" => Group::parse(operand).map(Self::Group),
            "$count" => {
                let field = operand
                    .as_str()
                    .ok_or_else(|| operand_error(name, "a field name"))?;
                Ok(Self::Count {
                    name: syntax::check_field_name(name, field)?,
                    report_zero: false,
                })
            }
            _ => {
                let known = "$match, $group, $bucket, $sort, $skip, $limit, $project, $addFields, \
                             $set, $unset, $replaceRoot, $replaceWith, $unwind, $count, \
                             $sortByCount";
                Err(unknown_name_error("stage", name, known))
            }
        }
    }

    pub(super) fn from_filter(filter: Filter) -> Self {
        let mut needed_fields = NeededFields::default();
        filter.add_needed_fields(&mut needed_fields);
        Self::Match(filter, needed_fields)
    }
}

/// Merges adjacent filters and moves them before sorts, so that the database can apply all leading
/// filters. Also merges a `$sort` into the `$group` after it, where that is possible.
pub(super) fn simplify(stages: Vec<Stage>) -> Vec<Stage> {
    let mut simplified = Vec::new();
    let mut conditions = Vec::new();
    let mut sorts = Vec::new();
    for mut stage in stages {
        if let Stage::Match(Filter::All(filters), _) = stage {
            conditions.extend(filters);
        } else if let Stage::Sort(sort) = stage {
            sorts.push(sort);
        } else {
            if let Stage::Group(group) = &mut stage
                && let Some(sort) = sorts.pop()
            {
                let unmerged_sort = group.try_merge_sort(sort);
                sorts.extend(unmerged_sort);
            }
            flush(&mut conditions, &mut sorts, &mut simplified);
            simplified.push(stage);
        }
    }
    flush(&mut conditions, &mut sorts, &mut simplified);
    simplified
}

/// Moves the pending conditions to `stages` as one filter, followed by the pending sorts.
fn flush(conditions: &mut Vec<Filter>, sorts: &mut Vec<Sort>, stages: &mut Vec<Stage>) {
    if !conditions.is_empty() {
        let filter = Filter::All(std::mem::take(conditions));
        stages.push(Stage::from_filter(filter));
    }
    stages.extend(sorts.drain(..).map(Stage::Sort));
}

/// How many documents `stages` read at most.
pub(super) fn input_limit(stages: &[Stage]) -> u64 {
    stages.iter().rfold(u64::MAX, |wanted, stage| match stage {
        Stage::Skip(skip) => wanted.saturating_add(*skip),
        Stage::Limit(limit) => wanted.min(*limit),
        Stage::Project(_) => wanted,
        Stage::Match(..)
        | Stage::Sort(_)
        | Stage::Unwind(_)
        | Stage::Group(_)
        | Stage::Count { .. } => u64::MAX,
    })
}
