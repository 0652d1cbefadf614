//! Evaluates expressions for one document, within limits on the values that they build.

use super::budget::QueryDeadline;
use super::expression::{Conversion, Expression};
use super::operator::is_truthy;
use super::syntax::{invalid_query, operand_error};
use super::value::Value;
use crate::Error;

/// The most memory that expressions may copy for one document. Without a limit, each stage could
/// multiply the document's size.
const COPIED_MIB_MAX: usize = 16;
const COPIED_DEPTH_MAX: usize = 150;

/// The document that expressions read, and how much they have copied for it.
pub(super) struct Scope<'a> {
    root: &'a Value,
    deadline: &'a QueryDeadline,
    copied_bytes: usize,
}

impl<'a> Scope<'a> {
    pub(super) fn new(root: &'a Value, deadline: &'a QueryDeadline) -> Self {
        Self {
            root,
            deadline,
            copied_bytes: 0,
        }
    }

    /// The value of an expression, or `None` for a missing field.
    pub(super) fn evaluate(&mut self, expression: &Expression) -> Result<Option<Value>, Error> {
        // `try_step` returns false once the query has timed out or been stopped.
        if !self.deadline.try_step() {
            self.deadline.recorded_result()?;
        }
        let value = match expression {
            Expression::Literal(value) => Some(value.clone()),
            Expression::Missing => None,
            Expression::Root => Some(self.root.clone()),
            Expression::Field(path) => value_at_path(self.root, path.parts()),
            Expression::GetField(name) => self.root.get(name).cloned(),
            Expression::Call(operator, arguments) => {
                let arguments = arguments.iter().map(|argument| self.evaluate(argument));
                operator.apply(&arguments.collect::<Result<Vec<_>, _>>()?)?
            }
            Expression::And(expressions) => {
                Some(Value::Bool(!self.any_evaluates_to(false, expressions)?))
            }
            Expression::Or(expressions) => {
                Some(Value::Bool(self.any_evaluates_to(true, expressions)?))
            }
            // The remaining cases count their own memory, so they bypass `track_value`.
            Expression::Object(fields) => return self.evaluate_object(fields).map(Some),
            Expression::Array(items) => return self.evaluate_array(items).map(Some),
            Expression::Switch(branches, default) => {
                return self.evaluate_switch(branches, default.as_deref());
            }
            Expression::IfNull(expressions) => return self.first_non_null(expressions),
            Expression::Convert(conversion) => return self.convert(conversion),
        };
        value.map(|value| self.track_value(value)).transpose()
    }

    pub(super) fn evaluate_or_null(&mut self, expression: &Expression) -> Result<Value, Error> {
        Ok(self.evaluate(expression)?.unwrap_or_default())
    }

    pub(super) fn evaluate_condition(&mut self, expression: &Expression) -> Result<bool, Error> {
        Ok(is_truthy(&self.evaluate_or_null(expression)?))
    }

    fn evaluate_object(&mut self, fields: &[(String, Expression)]) -> Result<Value, Error> {
        let mut object = Vec::with_capacity(fields.len());
        for (name, expression) in fields {
            self.track_memory(name.len())?;
            if let Some(value) = self.evaluate(expression)? {
                object.push((name.clone(), value));
            }
        }
        Ok(Value::Object(object))
    }

    fn evaluate_array(&mut self, items: &[Expression]) -> Result<Value, Error> {
        self.track_memory(items.len() * size_of::<Value>())?;
        let items = items.iter().map(|item| self.evaluate_or_null(item));
        items.collect::<Result<_, _>>().map(Value::Array)
    }

    /// Whether any of the expressions has this truth value. Later ones are not evaluated.
    fn any_evaluates_to(&mut self, truth: bool, expressions: &[Expression]) -> Result<bool, Error> {
        for expression in expressions {
            if self.evaluate_condition(expression)? == truth {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn evaluate_switch(
        &mut self,
        branches: &[(Expression, Expression)],
        default: Option<&Expression>,
    ) -> Result<Option<Value>, Error> {
        for (test, then) in branches {
            if self.evaluate_condition(test)? {
                return self.evaluate(then);
            }
        }
        let form = "a default, because a document matches no branch";
        self.evaluate(default.ok_or_else(|| operand_error("$switch", form))?)
    }

    /// The first value that is neither null nor missing, or else the last.
    fn first_non_null(&mut self, expressions: &[Expression]) -> Result<Option<Value>, Error> {
        let mut value = None;
        for expression in expressions {
            value = self.evaluate(expression)?;
            if !matches!(value, None | Some(Value::Null)) {
                break;
            }
        }
        Ok(value)
    }

    fn convert(&mut self, conversion: &Conversion) -> Result<Option<Value>, Error> {
        let input = self.evaluate_or_null(&conversion.input)?;
        if let (Value::Null, Some(replacement)) = (&input, &conversion.on_null) {
            return self.evaluate(replacement);
        }
        match (conversion.function.apply(&input), &conversion.on_error) {
            (Err(_), Some(replacement)) => self.evaluate(replacement),
            (result, _) => self.track_value(result?).map(Some),
        }
    }

    /// Counts a new value towards the limits on depth and size, and returns it.
    fn track_value(&mut self, value: Value) -> Result<Value, Error> {
        if value.depth() > COPIED_DEPTH_MAX {
            return Err(invalid_query(format!(
                "an expression is nested more than {COPIED_DEPTH_MAX} levels deep; simplify the \
                 pipeline"
            )));
        }
        self.track_memory(value.memory_bytes())?;
        Ok(value)
    }

    /// Counts memory that the new document uses.
    pub(super) fn track_memory(&mut self, bytes: usize) -> Result<(), Error> {
        self.copied_bytes += bytes + size_of::<Value>();
        check_size(self.copied_bytes)
    }
}

/// Fails if a computed value may not have this size.
pub(super) fn check_size(bytes: usize) -> Result<(), Error> {
    if bytes > COPIED_MIB_MAX << 20 {
        return Err(invalid_query(format!(
            "a computed document needs more than {COPIED_MIB_MAX} MiB; compute fewer fields"
        )));
    }
    Ok(())
}

/// Returns the value at a path. A path through an array gives an array of what its objects have at
/// the rest of the path.
fn value_at_path(value: &Value, parts: &[String]) -> Option<Value> {
    let Some((part, rest)) = parts.split_first() else {
        return Some(value.clone());
    };
    let Value::Array(items) = value else {
        return value_at_path(value.get(part)?, rest);
    };
    let found = items
        .iter()
        .filter_map(|item| value_at_path(item.get(part)?, rest));
    Some(Value::Array(found.collect()))
}
