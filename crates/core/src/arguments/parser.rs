//! Reads typed values from an argument table, with RabbitMQ's errors for invalid ones.
//!
//! Those errors are Erlang terms, such as `{value_negative,-1}`. An *extension* is an argument that
//! RabbitMQ does not have or does not validate, so its errors are in plain English. For an absent
//! argument, the `read_` methods return `None`, or false if the argument is a flag.

use menzil_model::{Name, Table, Value};

use super::{TTL_MAX, integer_in_range, invalid_argument, parse_duration_value};
use crate::api::{Object, Refusal};

/// A parser for the arguments of one object.
pub(crate) struct ArgumentParser<'a> {
    object: Object,
    pub(crate) table: &'a Table,
}

impl<'a> ArgumentParser<'a> {
    pub(crate) fn new(object: Object, table: &'a Table) -> Self {
        Self { object, table }
    }

    pub(crate) fn declared_object(&self) -> Object {
        self.object.clone()
    }

    pub(crate) fn invalid_argument_error(
        &self,
        argument: &'static str,
        reason: impl Into<String>,
    ) -> Refusal {
        Refusal::InvalidArgument {
            object: self.declared_object(),
            argument: Name::from(argument),
            reason: reason.into(),
        }
    }

    pub(crate) fn find_argument(&self, argument: &'static str) -> Option<Value<'a>> {
        self.table.find(argument.as_bytes())
    }

    pub(crate) fn read_integer(&self, argument: &'static str) -> Result<Option<i128>, Refusal> {
        let Some(value) = self.find_argument(argument) else {
            return Ok(None);
        };
        let Some(number) = value.as_integer() else {
            let reason = format!("\"expected integer, got {}\"", value.type_name());
            return Err(self.invalid_argument_error(argument, reason));
        };
        Ok(Some(number))
    }

    /// Reads an integer argument whose minimum is `min`, which is 0 or 1.
    pub(crate) fn read_unsigned(
        &self,
        argument: &'static str,
        min: i128,
    ) -> Result<Option<u64>, Refusal> {
        let Some(number) = self.read_integer(argument)? else {
            return Ok(None);
        };
        let error_tag = match u64::try_from(number) {
            Err(_) => "value_negative",
            Ok(_) if number < min => "value_zero",
            Ok(number) => return Ok(Some(number)),
        };
        Err(self.invalid_argument_error(argument, format!("{{{error_tag},{number}}}")))
    }

    /// Reads an integer from `min` to `max`. A larger value is reported with `error_tag`.
    pub(crate) fn read_bounded_unsigned(
        &self,
        argument: &'static str,
        min: i128,
        max: u64,
        error_tag: &str,
    ) -> Result<Option<u64>, Refusal> {
        match self.read_unsigned(argument, min)? {
            Some(number) if number > max => {
                Err(self.invalid_argument_error(argument, format!("{{{error_tag},{number}}}")))
            }
            number => Ok(number),
        }
    }

    /// Reads a duration in milliseconds.
    pub(crate) fn read_milliseconds(
        &self,
        argument: &'static str,
        min: i128,
    ) -> Result<Option<u64>, Refusal> {
        self.read_bounded_unsigned(argument, min, TTL_MAX, "value_too_large")
    }

    /// Reads a Menzil-specific argument with `read`. If that fails, the error quotes `expected`, a
    /// description of the valid values.
    pub(crate) fn read_extension_argument<T>(
        &self,
        argument: &'static str,
        read: impl FnOnce(Value<'a>) -> Option<T>,
        expected: &str,
    ) -> Result<Option<T>, Refusal> {
        let Some(value) = self.find_argument(argument) else {
            return Ok(None);
        };
        match read(value) {
            Some(parsed) => Ok(Some(parsed)),
            None => Err(invalid_argument(
                self.declared_object(),
                argument,
                value,
                expected,
            )),
        }
    }

    /// Reads a Menzil-specific argument that is a positive integer.
    pub(crate) fn read_positive_count(
        &self,
        argument: &'static str,
    ) -> Result<Option<u64>, Refusal> {
        let read = |value: Value<'_>| integer_in_range(value, 1, u64::MAX);
        self.read_extension_argument(argument, read, "a positive integer")
    }

    pub(crate) fn read_boolean_extension(&self, argument: &'static str) -> Result<bool, Refusal> {
        let read = |value: Value<'_>| {
            if let Value::Bool(flag) = value {
                Some(flag)
            } else {
                None
            }
        };
        Ok(self
            .read_extension_argument(argument, read, "true or false")?
            .unwrap_or_default())
    }

    pub(crate) fn read_extension_header_name(
        &self,
        argument: &'static str,
    ) -> Result<Option<Name>, Refusal> {
        let read = |value: Value<'a>| {
            if let Value::LongString(text) = value {
                Name::new(text).filter(|name| !name.is_empty())
            } else {
                None
            }
        };
        self.read_extension_argument(argument, read, "a header name of 1 to 255 bytes")
    }

    /// Reads a duration in milliseconds, of at least `min`, from an argument that RabbitMQ does
    /// not validate.
    pub(crate) fn read_extension_milliseconds(
        &self,
        argument: &'static str,
        min: u64,
    ) -> Result<Option<u64>, Refusal> {
        let expected = format!("milliseconds from {min} to {TTL_MAX}");
        self.read_extension_argument(
            argument,
            |value| integer_in_range(value, min, TTL_MAX),
            &expected,
        )
    }

    /// Reads a non-zero duration: milliseconds, or a string such as `7D`.
    pub(crate) fn read_extension_interval(
        &self,
        argument: &'static str,
    ) -> Result<Option<u64>, Refusal> {
        let expected = format!(
            "milliseconds from 1 to {TTL_MAX}, or an interval such as 30s, 12h or 7D \
             (units s m h D M Y)"
        );
        self.read_extension_argument(argument, parse_duration_value, &expected)
    }

    fn unacceptable_type_error(&self, argument: &'static str, value: &Value<'_>) -> Refusal {
        self.invalid_argument_error(
            argument,
            format!("{{unacceptable_type,{}}}", value.type_name()),
        )
    }

    pub(crate) fn read_string(&self, argument: &'static str) -> Result<Option<&'a [u8]>, Refusal> {
        match self.find_argument(argument) {
            None => Ok(None),
            Some(Value::LongString(text)) => Ok(Some(text)),
            Some(other) => Err(self.unacceptable_type_error(argument, &other)),
        }
    }

    /// Reads a string that must be one of a known set. `parse` parses the string, and `error_tag`
    /// is the error text for a string that it does not recognize.
    pub(crate) fn read_one_of<T>(
        &self,
        argument: &'static str,
        parse: impl Fn(&[u8]) -> Option<T>,
        error_tag: &str,
    ) -> Result<Option<T>, Refusal> {
        let Some(text) = self.read_string(argument)? else {
            return Ok(None);
        };
        let value = parse(text).ok_or_else(|| self.invalid_argument_error(argument, error_tag))?;
        Ok(Some(value))
    }

    /// Reads a string that must be a valid name.
    pub(crate) fn read_name(&self, argument: &'static str) -> Result<Option<Name>, Refusal> {
        let Some(text) = self.read_string(argument)? else {
            return Ok(None);
        };
        let Some(name) = Name::new(text) else {
            let reason = format!("{{value_too_long,{}}}", text.len());
            return Err(self.invalid_argument_error(argument, reason));
        };
        Ok(Some(name))
    }

    pub(crate) fn read_flag(&self, argument: &'static str) -> Result<bool, Refusal> {
        match self.find_argument(argument) {
            None => Ok(false),
            Some(Value::Bool(flag)) => Ok(flag),
            Some(other) => Err(self.unacceptable_type_error(argument, &other)),
        }
    }
}

pub(crate) fn as_string(value: Value<'_>) -> Option<&[u8]> {
    let Value::LongString(text) = value else {
        return None;
    };
    Some(text)
}
