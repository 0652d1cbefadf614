//! The expressions of `$group` and `$project`.

use super::budget::Clock;
use super::date::{self, Bins};
use super::json::Needs;
use super::path::Path;
use super::syntax::{self, invalid, needs, unknown};
use super::value::Value;
use crate::Error;

/// Expressions can copy a document many times, and each stage can multiply that.
const COPIED_MIB_MAX: usize = 16;
const COPIED_DEPTH_MAX: usize = 150;

pub(super) enum Expression {
    Literal(Value),
    Root,
    Field(Path),
    Object(Vec<(String, Self)>),
    Array(Vec<Self>),
    /// `$dateTrunc`, or `$toDate` if there are no bins.
    Date(Box<Self>, Option<Bins>),
}

/// The document that expressions read, and how much they have copied for it.
pub(super) struct Scope<'a> {
    root: &'a Value,
    clock: &'a Clock,
    copied_bytes: usize,
}

impl Expression {
    pub(super) fn parse(value: &Value) -> Result<Self, Error> {
        match value {
            Value::Text(text) if text.starts_with('$') => Self::reference(text),
            Value::Object(_) if syntax::is_operator(value) => Self::operator(value),
            Value::Object(fields) => {
                let fields = fields.iter().map(|(name, value)| {
                    let name = syntax::field_name("an expression", name)?;
                    Ok((name, Self::parse(value)?))
                });
                fields.collect::<Result<_, _>>().map(Self::Object)
            }
            Value::Array(items) => {
                let items = items.iter().map(Self::parse);
                items.collect::<Result<_, _>>().map(Self::Array)
            }
            Value::Null | Value::Number(_) | Value::Text(_) | Value::Bool(_) => {
                Ok(Self::Literal(value.clone()))
            }
        }
    }

    fn reference(text: &str) -> Result<Self, Error> {
        if text == "$$ROOT" {
            return Ok(Self::Root);
        }
        let path = text.strip_prefix("$$ROOT.");
        match path.or_else(|| text.strip_prefix('$')) {
            Some(path) if !path.starts_with('$') => {
                Path::parse_plain("an expression", path).map(Self::Field)
            }
            _ => Err(unknown("variable", text, "$$ROOT")),
        }
    }

    fn operator(value: &Value) -> Result<Self, Error> {
        let Some((name, operand)) = syntax::single(value) else {
            let first = value.as_object().and_then(<[_]>::first);
            let name = first.map_or("", |(name, _)| name);
            return Err(needs(name, "to be the only key of its object"));
        };
        match (name, operand.as_array()) {
            ("$literal", _) => Ok(Self::Literal(operand.clone())),
            ("$toDate", Some([date])) => Ok(Self::Date(Box::new(Self::parse(date)?), None)),
            ("$toDate", Some(_)) => Err(needs(name, "one argument")),
            ("$toDate", None) => Ok(Self::Date(Box::new(Self::parse(operand)?), None)),
            ("$dateTrunc", _) => {
                let bins = Bins::parse(operand)?;
                let date = operand.get("date");
                let date = date.ok_or_else(|| needs(name, "a date, such as \"$_received_at\""))?;
                Ok(Self::Date(Box::new(Self::parse(date)?), Some(bins)))
            }
            _ => Err(unknown("expression", name, "$dateTrunc, $toDate, $literal")),
        }
    }

    pub(super) fn add_needs(&self, needs: &mut Needs) {
        match self {
            Self::Literal(_) => {}
            Self::Root => *needs = Needs::ALL,
            Self::Field(path) => needs.add(path.first()),
            Self::Object(fields) => fields.iter().for_each(|(_, it)| it.add_needs(needs)),
            Self::Array(items) => items.iter().for_each(|item| item.add_needs(needs)),
            Self::Date(date, _) => date.add_needs(needs),
        }
    }
}

impl<'a> Scope<'a> {
    pub(super) fn new(root: &'a Value, clock: &'a Clock) -> Self {
        Self {
            root,
            clock,
            copied_bytes: 0,
        }
    }

    /// The value of an expression, or `None` for a missing field.
    pub(super) fn evaluate(&mut self, expression: &Expression) -> Result<Option<Value>, Error> {
        if !self.clock.step() {
            self.clock.result()?;
        }
        let value = match expression {
            Expression::Literal(value) => self.copied(value.clone())?,
            Expression::Root => self.copied(self.root.clone())?,
            Expression::Field(path) => match field(self.root, path.parts()) {
                Some(value) => self.copied(value)?,
                None => return Ok(None),
            },
            Expression::Object(fields) => {
                let mut object = Vec::with_capacity(fields.len());
                for (name, expression) in fields {
                    self.charge(name.len())?;
                    object.extend(self.evaluate(expression)?.map(|it| (name.clone(), it)));
                }
                Value::Object(object)
            }
            Expression::Array(items) => {
                self.charge(items.len() * size_of::<Value>())?;
                let items = items.iter().map(|item| self.evaluate_or_null(item));
                Value::Array(items.collect::<Result<_, _>>()?)
            }
            Expression::Date(date, bins) => date_value(&self.evaluate_or_null(date)?, *bins)?,
        };
        Ok(Some(value))
    }

    pub(super) fn evaluate_or_null(&mut self, expression: &Expression) -> Result<Value, Error> {
        Ok(self.evaluate(expression)?.unwrap_or_default())
    }

    fn copied(&mut self, value: Value) -> Result<Value, Error> {
        if value.depth() > COPIED_DEPTH_MAX {
            return Err(invalid(format!(
                "an expression is nested more than {COPIED_DEPTH_MAX} levels deep; simplify the \
                 pipeline"
            )));
        }
        self.charge(value.bytes())?;
        Ok(value)
    }

    /// Counts memory that the new document uses.
    pub(super) fn charge(&mut self, bytes: usize) -> Result<(), Error> {
        self.copied_bytes += bytes + size_of::<Value>();
        if self.copied_bytes > COPIED_MIB_MAX << 20 {
            return Err(invalid(format!(
                "a computed document needs more than {COPIED_MIB_MAX} MiB; compute fewer fields"
            )));
        }
        Ok(())
    }
}

/// A path through an array gives the array of what its objects have at the rest of the path.
fn field(value: &Value, parts: &[String]) -> Option<Value> {
    let Some((part, rest)) = parts.split_first() else {
        return Some(value.clone());
    };
    let Value::Array(items) = value else {
        return field(value.get(part)?, rest);
    };
    let found = items.iter().filter_map(|item| field(item.get(part)?, rest));
    Some(Value::Array(found.collect()))
}

fn date_value(value: &Value, bins: Option<Bins>) -> Result<Value, Error> {
    if *value == Value::Null {
        return Ok(Value::Null);
    }
    let date = date::of(value).ok_or_else(|| {
        let form = "dates in milliseconds since 1970, but a document has another value; select \
                    numbers first with $match, as in {\"time\": {\"$gte\": 0}}";
        needs(bins.map_or("$toDate", |_| "$dateTrunc"), form)
    })?;
    let start = bins.map_or(date, |bins| bins.start(date));
    Ok(Value::Number(start.into()))
}
