//! Equivalence checks for a queue or exchange that is declared again.

use menzil_model::{Escaped, Name, Table, Value};

use crate::api::{ArgumentValue, Object, Refusal};

/// The queue or exchange that is being compared.
#[derive(Clone, Copy)]
pub(crate) struct RedeclaredObject<'a> {
    pub(crate) object: &'a Object,
}

impl RedeclaredObject<'_> {
    fn inequivalence_error(
        self,
        argument: &'static str,
        received: ArgumentValue,
        current: ArgumentValue,
    ) -> Refusal {
        let object = self.object.clone();
        Refusal::Inequivalent {
            object,
            argument: Name::from(argument),
            received,
            current,
        }
    }
}

/// Compares a flag of the declaration, such as `durable`.
pub(crate) fn compare_flag(
    redeclared: RedeclaredObject<'_>,
    name: &'static str,
    received: bool,
    current: bool,
) -> Result<(), Refusal> {
    if received == current {
        return Ok(());
    }
    Err(redeclared.inequivalence_error(
        name,
        ArgumentValue::Flag(received),
        ArgumentValue::Flag(current),
    ))
}

/// Compares a string field of the declaration, such as the exchange type.
pub(crate) fn compare_text(
    redeclared: RedeclaredObject<'_>,
    name: &'static str,
    received: &str,
    current: &str,
) -> Result<(), Refusal> {
    if received == current {
        return Ok(());
    }
    // RabbitMQ prints an Erlang atom, which is quoted if it contains a hyphen.
    let describe = |text: &str| ArgumentValue::Value {
        text: if text.contains('-') {
            format!("'{text}'")
        } else {
            text.to_owned()
        },
        kind: "",
    };
    Err(redeclared.inequivalence_error(name, describe(received), describe(current)))
}

/// Compares the argument `name`. An absent argument counts as `default`.
pub(crate) fn compare_argument(
    redeclared: RedeclaredObject<'_>,
    name: &'static str,
    default: Option<Value<'_>>,
    received: &Table,
    current: &Table,
) -> Result<(), Refusal> {
    let received = received.find(name.as_bytes()).or(default);
    let current = current.find(name.as_bytes()).or(default);
    let same = match (&received, &current) {
        (None, None) => true,
        (Some(a), Some(b)) => same_value(a, b),
        _ => false,
    };
    if same {
        return Ok(());
    }
    let describe = |value: Option<Value<'_>>| match value {
        None => ArgumentValue::Absent,
        Some(value) => ArgumentValue::Value {
            text: format_value(&value),
            kind: value.type_name(),
        },
    };
    Err(redeclared.inequivalence_error(name, describe(received), describe(current)))
}

/// Whether two argument values are equivalent. Integers of any width and timestamps are compared by
/// value, as are floats of either width. Other values must have the same type and content.
fn same_value(a: &Value<'_>, b: &Value<'_>) -> bool {
    if let (Some(a), Some(b)) = (as_whole_number(a), as_whole_number(b)) {
        return a == b;
    }
    if let (Some(a), Some(b)) = (as_float(a), as_float(b)) {
        return a.to_bits() == b.to_bits();
    }
    let bytes = |value: &Value<'_>| {
        let mut out = Vec::new();
        menzil_model::table::write_value(&mut out, *value);
        out
    };
    bytes(a) == bytes(b)
}

fn as_whole_number(value: &Value<'_>) -> Option<i128> {
    if let Value::Timestamp(seconds) = value {
        return Some(i128::from(*seconds));
    }
    value.as_integer()
}

fn as_float(value: &Value<'_>) -> Option<f64> {
    if let Value::F32(number) = value {
        return Some(f64::from(*number));
    }
    if let Value::F64(number) = value {
        Some(*number)
    } else {
        None
    }
}

/// Formats a value as RabbitMQ does in its error messages.
fn format_value(value: &Value<'_>) -> String {
    if let Some(whole) = as_whole_number(value) {
        return whole.to_string();
    }
    if let Some(number) = as_float(value) {
        return format!("{number:?}");
    }
    match value {
        Value::LongString(text) | Value::Binary(text) => Escaped(text).to_string(),
        Value::Bool(flag) => flag.to_string(),
        Value::Decimal(places, number) => format!("{{{places},{number}}}"),
        Value::Table(fields) if fields.rest().is_empty() => "[]".to_owned(),
        Value::Array(items) if items.as_bytes().is_empty() => "[]".to_owned(),
        Value::Table(_) => "[table]".to_owned(),
        Value::Array(_) => "[array]".to_owned(),
        Value::Void => "undefined".to_owned(),
        // Numbers and timestamps were formatted above, so this arm is never reached.
        Value::F32(_)
        | Value::F64(_)
        | Value::Timestamp(_)
        | Value::I8(_)
        | Value::U8(_)
        | Value::I16(_)
        | Value::U16(_)
        | Value::I32(_)
        | Value::U32(_)
        | Value::I64(_) => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn types_with_a_hyphen_are_quoted_twice_as_rabbitmq_does() {
        let object = Object::Exchange(Name::from("x"));
        let of = RedeclaredObject { object: &object };
        let refused = compare_text(of, "type", "x-random", "direct");
        let given = |text: &str| ArgumentValue::Value {
            text: text.to_owned(),
            kind: "",
        };
        let expected = of.inequivalence_error("type", given("'x-random'"), given("direct"));
        assert_eq!(refused, Err(expected));
    }
}
