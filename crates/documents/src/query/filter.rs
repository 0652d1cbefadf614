//! Parses MongoDB's query filters. The module `matching` evaluates them, and `translate` turns them
//! into SQL.
//!
//! The *time fields* are `_received_at` and `_time`, in which the broker stores a message's arrival
//! time and the time that its payload reports, in milliseconds since 1970.

use std::cmp::Ordering;

use super::date;
use super::expression::Expression;
use super::geo::{DistanceSort, Shape};
use super::json::NeededFields;
use super::path::Path;
use super::pattern::Pattern;
use super::syntax::{self, invalid_query, operand_error, unknown_name_error};
use super::topic::TopicFilter;
use super::types;
use super::value::Value;
use crate::Error;

const IN_VALUES_MAX: usize = 10_000;

/// A condition on a document.
pub(super) type Filter = LogicTree<Condition>;

/// Conditions that are combined by `$and`, `$or` and negation.
pub(super) enum LogicTree<T> {
    All(Vec<Self>),
    Any(Vec<Self>),
    Not(Box<Self>),
    /// A single condition.
    Leaf(T),
}

pub(super) enum Condition {
    Field(Path, Predicate),
    /// `$geoWithin` or `$near` on the field at a path. If there is no path, or the document lacks
    /// that field, the top-level fields `lat` and `lon` are tested.
    Within(Option<Path>, Shape),
    Expression(Expression),
}

/// A condition on the values at a path. Objects in operands are sorted by field name.
pub(super) enum Predicate {
    /// Equality with one of these values, which are sorted.
    In(Vec<Value>),
    Compare {
        operand: Value,
        /// How a value must compare with the operand: `Greater` for `$gt`, and `Less` for `$lt`.
        side: Ordering,
        or_equal: bool,
    },
    /// A comparison of a time field with an ISO string: one test for numbers, and one for strings.
    Time(Box<Self>, Box<Self>),
    Exists,
    /// `$type`, with the names of the types that match.
    Type(Vec<&'static str>),
    Regex(Pattern),
    Topic(TopicFilter),
    Size(u64),
    /// `$elemMatch` with a filter on the fields of an element.
    ElementFields(Box<Filter>),
    /// `$elemMatch` with operators on the element itself.
    Element(Box<LogicTree<Self>>),
    Within(Shape),
}

impl<T> LogicTree<T> {
    /// Evaluates the combination, with `test` for each condition.
    ///
    /// An error counts only if the result depends on it. So it makes no difference in which order
    /// the conditions are tested, or whether the database has already tested some.
    pub(super) fn evaluate(&self, test: &dyn Fn(&T) -> Result<bool, Error>) -> Result<bool, Error> {
        // One false part decides `$and`, and one true part decides `$or`.
        let (parts, deciding_result) = match self {
            Self::All(parts) => (parts, false),
            Self::Any(parts) => (parts, true),
            Self::Not(part) => return part.evaluate(test).map(|is_met| !is_met),
            Self::Leaf(condition) => return test(condition),
        };
        let mut result = Ok(!deciding_result);
        for part in parts {
            match part.evaluate(test) {
                Ok(is_met) if is_met == deciding_result => return Ok(deciding_result),
                // Keep the first error, in case no later part decides the result.
                other => result = result.and(other),
            }
        }
        result
    }

    fn conditions(&self) -> Vec<&T> {
        match self {
            Self::All(parts) | Self::Any(parts) => {
                parts.iter().flat_map(Self::conditions).collect()
            }
            Self::Not(part) => part.conditions(),
            Self::Leaf(condition) => vec![condition],
        }
    }

    /// Conditions that every match must meet.
    pub(super) fn required_conditions(&self) -> Vec<&T> {
        match self {
            Self::All(parts) => parts.iter().flat_map(Self::required_conditions).collect(),
            Self::Any(_) | Self::Not(_) => Vec::new(),
            Self::Leaf(condition) => vec![condition],
        }
    }

    fn negated(self) -> Self {
        Self::Not(Box::new(self))
    }

    fn map<U>(self, change: &dyn Fn(T) -> U) -> LogicTree<U> {
        let map_parts = |parts: Vec<Self>| parts.into_iter().map(|part| part.map(change)).collect();
        match self {
            Self::All(parts) => LogicTree::All(map_parts(parts)),
            Self::Any(parts) => LogicTree::Any(map_parts(parts)),
            Self::Not(part) => part.map(change).negated(),
            Self::Leaf(condition) => LogicTree::Leaf(change(condition)),
        }
    }
}

impl Filter {
    /// Parses a filter. `operator` names its place in the query, for error messages.
    pub(super) fn parse(operator: &str, filter: &Value) -> Result<Self, Error> {
        let parts = syntax::require_object(operator, filter)?
            .iter()
            .map(|(key, operand)| Self::parse_clause(key, operand));
        Ok(Self::All(parts.collect::<Result<_, _>>()?))
    }

    fn parse_clause(key: &str, operand: &Value) -> Result<Self, Error> {
        match key {
            "$and" => Ok(Self::All(Self::parse_list(key, operand)?)),
            "$or" => Ok(Self::Any(Self::parse_list(key, operand)?)),
            "$nor" => Ok(Self::Any(Self::parse_list(key, operand)?).negated()),
            "$expr" => Ok(Self::Leaf(Condition::Expression(Expression::parse(
                operand,
            )?))),
            "$geoWithin" | "$near" | "$nearSphere" => Ok(Self::Leaf(Condition::Within(
                None,
                Shape::parse(key, operand)?,
            ))),
            _ if key.starts_with('$') => Err(unknown_name_error(
                "top-level operator",
                key,
                "$and, $or, $nor, $expr, $geoWithin, $near, or a field, as in \
                 {\"temp\": {\"$gt\": 8}}",
            )),
            _ => Self::parse_field(&Path::parse(key)?, operand),
        }
    }

    fn parse_list(operator: &str, operand: &Value) -> Result<Vec<Self>, Error> {
        let filters = operand
            .as_array()
            .filter(|filters| !filters.is_empty())
            .ok_or_else(|| operand_error(operator, "an array of one or more filters"))?;
        let context = format!("each element of {operator}");
        filters
            .iter()
            .map(|filter| Self::parse(&context, filter))
            .collect()
    }

    /// Parses the conditions on one field. Only `_time` and `_received_at` accept dates.
    fn parse_field(path: &Path, operand: &Value) -> Result<Self, Error> {
        let is_time = date::is_time_field(path);
        let converted = if is_time {
            Some(dates_to_numbers(operand)?)
        } else {
            None
        };
        let operand = converted.as_ref().unwrap_or(operand);
        let predicates = if syntax::is_operator(operand) {
            Predicate::parse_all(operand)?
        } else {
            Predicate::equals(operand)
        };
        Ok(predicates.map(&|predicate| {
            if let Predicate::Within(shape) = predicate {
                Condition::Within(Some(path.clone()), shape)
            } else if is_time {
                Condition::Field(path.clone(), predicate.with_numeric_times())
            } else {
                Condition::Field(path.clone(), predicate)
            }
        }))
    }

    /// Adds the top-level fields that the filter reads, so that others need not be parsed.
    pub(super) fn add_needed_fields(&self, needed_fields: &mut NeededFields) {
        for condition in self.conditions() {
            match condition {
                Condition::Field(path, _) => needed_fields.add(path.first()),
                Condition::Within(path, _) => {
                    for name in path.iter().map(Path::first).chain(["lat", "lon"]) {
                        needed_fields.add(name);
                    }
                }
                Condition::Expression(expression) => expression.add_needed_fields(needed_fields),
            }
        }
    }

    pub(super) fn has_expression(&self) -> bool {
        self.conditions()
            .into_iter()
            .any(|condition| matches!(condition, Condition::Expression(_)))
    }

    /// Returns the sort order of the filter's `$near`, if it has one.
    pub(super) fn near(&self) -> Result<Option<DistanceSort>, Error> {
        let near = |condition: &Condition| {
            let Condition::Within(path, Shape::Near(ring)) = condition else {
                return None;
            };
            Some(DistanceSort {
                path: path.clone(),
                ring: *ring,
            })
        };
        let required = self.required_conditions().into_iter().find_map(near);
        let count = self.conditions().into_iter().filter_map(near).count();
        let has_optional_near = count == 1 && required.is_none();
        if count > 1 || has_optional_near {
            return Err(invalid_query(
                "a filter may have one $near, and not under $or, $nor or $not; use $geoWithin \
                 there",
            ));
        }
        Ok(required)
    }
}

/// Replaces each `{"$date": …}` by its number.
fn dates_to_numbers(operand: &Value) -> Result<Value, Error> {
    if let Some(("$date", date)) = syntax::single_field(operand) {
        date::parse_literal(date)
    } else if let Value::Array(items) = operand {
        let items = items.iter().map(dates_to_numbers);
        items.collect::<Result<_, _>>().map(Value::Array)
    } else if let Value::Object(fields) = operand {
        let fields = fields
            .iter()
            .map(|(name, value)| Ok((name.clone(), dates_to_numbers(value)?)));
        fields.collect::<Result<_, _>>().map(Value::Object)
    } else {
        Ok(operand.clone())
    }
}

impl Predicate {
    /// Makes a predicate on ISO strings also match the same times stored as milliseconds. The
    /// comparison with strings remains, because a payload's own `_time` can be a string.
    fn with_numeric_times(mut self) -> Self {
        if let Self::In(values) = &mut self {
            let times: Vec<_> = values
                .iter()
                .filter_map(date::parse_iso_to_number)
                .collect();
            values.extend(times);
            values.sort();
        } else if let Self::Compare {
            operand,
            side,
            or_equal,
        } = &self
            && let Some(operand) = date::parse_iso_to_number(operand)
        {
            let numbers = Self::Compare {
                operand,
                side: *side,
                or_equal: *or_equal,
            };
            return Self::Time(Box::new(numbers), Box::new(self));
        }
        self
    }

    fn parse_all(operators: &Value) -> Result<LogicTree<Self>, Error> {
        let options = operators.get("$options");
        if options.is_some() && operators.get("$regex").is_none() {
            return Err(operand_error("$options", "a $regex beside it"));
        }
        let predicates = operators
            .as_object()
            .unwrap_or_default()
            .iter()
            .filter(|(name, _)| name != "$options")
            .map(|(name, operand)| Self::parse(name, operand, options));
        Ok(LogicTree::All(predicates.collect::<Result<_, _>>()?))
    }

    fn parse(
        name: &str,
        operand: &Value,
        options: Option<&Value>,
    ) -> Result<LogicTree<Self>, Error> {
        let has_date_operand = syntax::single_field(operand).is_some_and(|(key, _)| key == "$date");
        // On the time fields, `dates_to_numbers` has already replaced every `$date`.
        if name == "$date" || has_date_operand {
            return Err(invalid_query(
                "$date works only on _received_at and _time; write the time as the field has it, \
                 or use $expr with $toDate",
            ));
        }
        let compare = |side, or_equal| Self::Compare {
            operand: operand.with_sorted_fields().into_owned(),
            side,
            or_equal,
        };
        Ok(match name {
            "$eq" => Self::equals(operand),
            "$ne" => Self::equals(operand).negated(),
            "$gt" | "$gte" => LogicTree::Leaf(compare(Ordering::Greater, name == "$gte")),
            "$lt" | "$lte" => LogicTree::Leaf(compare(Ordering::Less, name == "$lte")),
            "$in" => Self::parse_in(name, operand)?,
            "$nin" => Self::parse_in(name, operand)?.negated(),
            "$all" => Self::parse_contains_all(operand)?,
            "$type" => LogicTree::Leaf(Self::Type(types::parse(operand)?)),
            "$exists" => match syntax::parse_flag(operand) {
                Some(true) => LogicTree::Leaf(Self::Exists),
                Some(false) => LogicTree::Leaf(Self::Exists).negated(),
                None => return Err(operand_error(name, "true or false")),
            },
            "$regex" => LogicTree::Leaf(Self::Regex(Pattern::parse(operand, options)?)),
            "$topic" => LogicTree::Leaf(Self::Topic(TopicFilter::parse(operand)?)),
            "$size" => LogicTree::Leaf(Self::Size(syntax::parse_unsigned(name, operand)?)),
            "$not" if syntax::is_operator(operand) => Self::parse_all(operand)?.negated(),
            "$not" => {
                return Err(operand_error(
                    name,
                    "an object of operators, such as {\"$gt\": 8}",
                ));
            }
            "$elemMatch" => LogicTree::Leaf(Self::parse_elem_match(operand)?),
            "$geoWithin" | "$near" | "$nearSphere" => {
                LogicTree::Leaf(Self::Within(Shape::parse(name, operand)?))
            }
            _ => {
                let known = "$eq, $ne, $gt, $gte, $lt, $lte, $in, $nin, $exists, $regex, $not, \
                             $type, $all, $elemMatch, $size, $topic, $geoWithin, $near";
                return Err(unknown_name_error("operator", name, known));
            }
        })
    }

    fn equals(operand: &Value) -> LogicTree<Self> {
        LogicTree::Leaf(Self::In(vec![operand.with_sorted_fields().into_owned()]))
    }

    fn parse_in(name: &str, operand: &Value) -> Result<LogicTree<Self>, Error> {
        let values = operand
            .as_array()
            .ok_or_else(|| operand_error(name, "an array"))?;
        if values.len() > IN_VALUES_MAX {
            return Err(invalid_query(format!(
                "{name} has more than {IN_VALUES_MAX} values; split the query"
            )));
        }
        if values.iter().any(syntax::is_operator) {
            return Err(operand_error(
                name,
                "values, not operators; use $or for operators",
            ));
        }
        let mut values = values.to_vec();
        values.iter_mut().for_each(Value::sort_fields);
        values.sort();
        Ok(LogicTree::Leaf(Self::In(values)))
    }

    /// Parses `$all`, whose operand has either values or `$elemMatch` conditions.
    fn parse_contains_all(operand: &Value) -> Result<LogicTree<Self>, Error> {
        let items = operand
            .as_array()
            .ok_or_else(|| operand_error("$all", "an array"))?;
        if items.is_empty() {
            // As in MongoDB, this matches nothing.
            return Self::parse_in("$all", operand);
        }
        if !items.iter().any(syntax::is_operator) {
            return Ok(LogicTree::All(items.iter().map(Self::equals).collect()));
        }
        let conditions = items.iter().map(|item| match syntax::single_field(item) {
            Some(("$elemMatch", operand)) => Self::parse_elem_match(operand).map(LogicTree::Leaf),
            _ => Err(operand_error(
                "$all",
                "only values, or only $elemMatch conditions",
            )),
        });
        conditions.collect::<Result<_, _>>().map(LogicTree::All)
    }

    /// Parses `$elemMatch`, whose operand tests either an element itself or its fields.
    fn parse_elem_match(operand: &Value) -> Result<Self, Error> {
        let first = syntax::require_object("$elemMatch", operand)?.first();
        let starts_with_logical_operator =
            first.is_some_and(|(name, _)| matches!(&**name, "$and" | "$or" | "$nor"));
        if syntax::is_operator(operand) && !starts_with_logical_operator {
            return Ok(Self::Element(Box::new(Self::parse_all(operand)?)));
        }
        let filter = Filter::parse("$elemMatch", operand)?;
        if filter.has_expression() {
            return Err(operand_error("$expr", "to be outside $elemMatch"));
        }
        Ok(Self::ElementFields(Box::new(filter)))
    }
}
