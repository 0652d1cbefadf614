//! Filters and their syntax.

use std::cmp::Ordering;

use super::geo::Shape;
use super::json::Needs;
use super::path::Path;
use super::pattern::Pattern;
use super::syntax::{self, invalid, needs, unknown};
use super::value::Value;
use crate::Error;

const IN_VALUES_MAX: usize = 10_000;

/// A condition on a document.
pub(super) type Filter = Logic<Condition>;

/// Conditions that are combined by `$and`, `$or` and negation.
pub(super) enum Logic<T> {
    All(Vec<Self>),
    Any(Vec<Self>),
    Not(Box<Self>),
    Is(T),
}

pub(super) enum Condition {
    Field(Path, Test),
    /// `$geoWithin` on a field, or on `lat` and `lon` if there is no such field.
    Within(Option<Path>, Shape),
}

/// A condition on the values at a path. Objects in operands are sorted by field name.
pub(super) enum Test {
    /// Equality with one of these values, which are sorted.
    In(Vec<Value>),
    Compare {
        operand: Value,
        side: Ordering,
        or_equal: bool,
    },
    Exists,
    Regex(Pattern),
    Size(u64),
    /// `$elemMatch` with a filter on the fields of an element.
    ElementFields(Box<Filter>),
    /// `$elemMatch` with operators on the element itself.
    Element(Box<Logic<Self>>),
    Within(Shape),
}

impl<T> Logic<T> {
    pub(super) fn holds(&self, test: &dyn Fn(&T) -> bool) -> bool {
        match self {
            Self::All(parts) => parts.iter().all(|part| part.holds(test)),
            Self::Any(parts) => parts.iter().any(|part| part.holds(test)),
            Self::Not(part) => !part.holds(test),
            Self::Is(condition) => test(condition),
        }
    }

    /// Conditions that every match must meet.
    pub(super) fn required(&self) -> Vec<&T> {
        match self {
            Self::All(parts) => parts.iter().flat_map(Self::required).collect(),
            Self::Any(_) | Self::Not(_) => Vec::new(),
            Self::Is(condition) => vec![condition],
        }
    }

    fn negated(self) -> Self {
        Self::Not(Box::new(self))
    }

    fn map<U>(self, change: &dyn Fn(T) -> U) -> Logic<U> {
        let all = |parts: Vec<Self>| parts.into_iter().map(|part| part.map(change)).collect();
        match self {
            Self::All(parts) => Logic::All(all(parts)),
            Self::Any(parts) => Logic::Any(all(parts)),
            Self::Not(part) => part.map(change).negated(),
            Self::Is(condition) => Logic::Is(change(condition)),
        }
    }
}

impl Filter {
    pub(super) fn parse(operator: &str, filter: &Value) -> Result<Self, Error> {
        let clauses = syntax::object(operator, filter)?.iter();
        let parts = clauses.map(|(key, operand)| Self::clause(key, operand));
        Ok(Self::All(parts.collect::<Result<_, _>>()?))
    }

    fn clause(key: &str, operand: &Value) -> Result<Self, Error> {
        match key {
            "$and" => Ok(Self::All(Self::list(key, operand)?)),
            "$or" => Ok(Self::Any(Self::list(key, operand)?)),
            "$nor" => Ok(Self::Any(Self::list(key, operand)?).negated()),
            "$geoWithin" => Ok(Self::Is(Condition::Within(None, Shape::parse(operand)?))),
            _ if key.starts_with('$') => Err(unknown(
                "top-level operator",
                key,
                "$and, $or, $nor, $geoWithin, or a field, as in {\"temp\": {\"$gt\": 8}}",
            )),
            _ => Self::field(&Path::parse(key)?, operand),
        }
    }

    fn list(operator: &str, operand: &Value) -> Result<Vec<Self>, Error> {
        let filters = operand.as_array().filter(|filters| !filters.is_empty());
        let filters = filters.ok_or_else(|| needs(operator, "an array of one or more filters"))?;
        let each = format!("each element of {operator}");
        filters.iter().map(|one| Self::parse(&each, one)).collect()
    }

    fn field(path: &Path, operand: &Value) -> Result<Self, Error> {
        let tests = if syntax::is_operator(operand) {
            Test::parse_all(operand)?
        } else {
            Test::equals(operand)
        };
        Ok(tests.map(&|test| {
            if let Test::Within(shape) = test {
                Condition::Within(Some(path.clone()), shape)
            } else {
                Condition::Field(path.clone(), test)
            }
        }))
    }

    pub(super) fn add_needs(&self, needs: &mut Needs) {
        match self {
            Self::All(parts) | Self::Any(parts) => {
                for part in parts {
                    part.add_needs(needs);
                }
            }
            Self::Not(part) => part.add_needs(needs),
            Self::Is(Condition::Field(path, _)) => needs.add(path.first()),
            Self::Is(Condition::Within(path, _)) => {
                for name in path.iter().map(Path::first).chain(["lat", "lon"]) {
                    needs.add(name);
                }
            }
        }
    }
}

impl Test {
    fn parse_all(operators: &Value) -> Result<Logic<Self>, Error> {
        let options = operators.get("$options");
        if options.is_some() && operators.get("$regex").is_none() {
            return Err(needs("$options", "a $regex beside it"));
        }
        let all = operators.as_object().unwrap_or_default().iter();
        let tests = all.filter(|(name, _)| name != "$options");
        let tests = tests.map(|(name, operand)| Self::parse(name, operand, options));
        Ok(Logic::All(tests.collect::<Result<_, _>>()?))
    }

    fn parse(name: &str, operand: &Value, options: Option<&Value>) -> Result<Logic<Self>, Error> {
        if name == "$date" || syntax::single(operand).is_some_and(|(key, _)| key == "$date") {
            return Err(invalid(
                "$date is not supported; write a time as milliseconds since 1970",
            ));
        }
        let compare = |side, or_equal| Self::Compare {
            operand: operand.sorted().into_owned(),
            side,
            or_equal,
        };
        Ok(match name {
            "$eq" => Self::equals(operand),
            "$ne" => Self::equals(operand).negated(),
            "$gt" | "$gte" => Logic::Is(compare(Ordering::Greater, name == "$gte")),
            "$lt" | "$lte" => Logic::Is(compare(Ordering::Less, name == "$lte")),
            "$in" => Self::one_of(name, operand)?,
            "$nin" => Self::one_of(name, operand)?.negated(),
            "$exists" => match syntax::flag(operand) {
                Some(true) => Logic::Is(Self::Exists),
                Some(false) => Logic::Is(Self::Exists).negated(),
                None => return Err(needs(name, "true or false")),
            },
            "$regex" => Logic::Is(Self::Regex(Pattern::parse(operand, options)?)),
            "$size" => Logic::Is(Self::Size(syntax::natural(name, operand)?)),
            "$not" if syntax::is_operator(operand) => Self::parse_all(operand)?.negated(),
            "$not" => return Err(needs(name, "an object of operators, such as {\"$gt\": 8}")),
            "$elemMatch" => Logic::Is(Self::element(operand)?),
            "$geoWithin" => Logic::Is(Self::Within(Shape::parse(operand)?)),
            _ => {
                let known = "$eq, $ne, $gt, $gte, $lt, $lte, $in, $nin, $exists, $regex, $not, \
                             $elemMatch, $size, $geoWithin";
                return Err(unknown("operator", name, known));
            }
        })
    }

    fn equals(operand: &Value) -> Logic<Self> {
        Logic::Is(Self::In(vec![operand.sorted().into_owned()]))
    }

    fn one_of(name: &str, operand: &Value) -> Result<Logic<Self>, Error> {
        let values = operand.as_array().ok_or_else(|| needs(name, "an array"))?;
        if values.len() > IN_VALUES_MAX {
            return Err(invalid(format!(
                "{name} has more than {IN_VALUES_MAX} values; split the query"
            )));
        }
        if values.iter().any(syntax::is_operator) {
            return Err(needs(name, "values, not operators; use $or for operators"));
        }
        let mut values = values.to_vec();
        values.iter_mut().for_each(Value::sort_fields);
        values.sort();
        Ok(Logic::Is(Self::In(values)))
    }

    fn element(operand: &Value) -> Result<Self, Error> {
        let first = syntax::object("$elemMatch", operand)?.first();
        let logical = first.is_some_and(|(name, _)| matches!(&**name, "$and" | "$or" | "$nor"));
        Ok(if syntax::is_operator(operand) && !logical {
            Self::Element(Box::new(Self::parse_all(operand)?))
        } else {
            Self::ElementFields(Box::new(Filter::parse("$elemMatch", operand)?))
        })
    }
}
