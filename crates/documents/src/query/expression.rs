//! Parses MongoDB's aggregation expressions. The module `scope` evaluates them.

use super::accumulator::Accumulator;
use super::conversion::Function;
use super::date::{self, Bins};
use super::date_format::DateFormat;
use super::date_part::DatePart;
use super::json::NeededFields;
use super::operator::Operator;
use super::path::Path;
use super::syntax::{self, operand_error, unknown_name_error};
use super::value::Value;
use crate::Error;

/// The operators that have their own syntax, or do not evaluate all of their arguments.
const SPECIAL_OPERATORS: &str = "$and, $or, $cond, $switch, $ifNull, $convert, $toDouble, \
                                 $toInt, $toLong, $toDate, $toString, $toBool, $sum, $avg, $min, \
                                 $max, $stdDevPop, $stdDevSamp, $median, $percentile, $literal, \
                                 $dateTrunc, $dateToString";

pub(super) enum Expression {
    Literal(Value),
    /// `$$REMOVE`, which evaluates to a missing field.
    Missing,
    /// `$$ROOT`, the whole document.
    Root,
    Field(Path),
    /// A top-level field from `$getField`, whose name may contain dots or start with `$`.
    GetField(String),
    Object(Vec<(String, Self)>),
    Array(Vec<Self>),
    Call(&'static Operator, Vec<Self>),
    And(Vec<Self>),
    Or(Vec<Self>),
    /// Conditions with their results, and the default.
    Switch(Vec<(Self, Self)>, Option<Box<Self>>),
    IfNull(Vec<Self>),
    Convert(Box<Conversion>),
}

/// A function of one value, with replacements for null and for a failure.
pub(super) struct Conversion {
    pub(super) input: Expression,
    pub(super) function: Function,
    pub(super) on_null: Option<Expression>,
    pub(super) on_error: Option<Expression>,
}

impl Expression {
    pub(super) fn parse(value: &Value) -> Result<Self, Error> {
        match value {
            Value::Text(text) if text.starts_with('$') => Self::parse_reference(text),
            Value::Object(_) if syntax::is_operator(value) => Self::parse_operator(value),
            Value::Object(fields) => {
                let fields = fields.iter().map(|(name, value)| {
                    let name = syntax::check_field_name("an expression", name)?;
                    Ok((name, Self::parse(value)?))
                });
                fields.collect::<Result<_, _>>().map(Self::Object)
            }
            Value::Array(_) => Self::parse_arguments(value).map(Self::Array),
            Value::Null | Value::Number(_) | Value::Text(_) | Value::Bool(_) => {
                Ok(Self::Literal(value.clone()))
            }
        }
    }

    /// Parses the value of a key that `options` must have.
    pub(super) fn parse_required(
        operator: &str,
        options: &Value,
        key: &str,
    ) -> Result<Self, Error> {
        let value = options.get(key);
        Self::parse(value.ok_or_else(|| operand_error(operator, &format!("the key {key:?}")))?)
    }

    fn parse_optional(options: &Value, key: &str) -> Result<Option<Self>, Error> {
        options.get(key).map(Self::parse).transpose()
    }

    /// Parses the arguments of an operator. A single argument needs no array around it.
    fn parse_arguments(operand: &Value) -> Result<Vec<Self>, Error> {
        operand.as_list().iter().map(Self::parse).collect()
    }

    /// Parses a string that starts with `$`, which is a field path or a variable.
    fn parse_reference(text: &str) -> Result<Self, Error> {
        match text {
            "$$ROOT" => return Ok(Self::Root),
            "$$REMOVE" => return Ok(Self::Missing),
            _ => {}
        }
        let path = text.strip_prefix("$$ROOT.");
        match path.or_else(|| text.strip_prefix('$')) {
            Some(path) if !path.starts_with('$') => {
                Path::parse_plain("an expression", path).map(Self::Field)
            }
            _ => Err(unknown_name_error("variable", text, "$$ROOT, $$REMOVE")),
        }
    }

    fn parse_operator(value: &Value) -> Result<Self, Error> {
        let Some((name, operand)) = syntax::single_field(value) else {
            let first = value.as_object().and_then(<[_]>::first);
            let name = first.map_or("", |(name, _)| name);
            return Err(operand_error(name, "to be the only key of its object"));
        };
        match name {
            "$literal" => Ok(Self::Literal(operand.clone())),
            "$date" => date::parse_literal(operand).map(Self::Literal),
            "$and" => Self::parse_arguments(operand).map(Self::And),
            "$or" => Self::parse_arguments(operand).map(Self::Or),
            "$cond" => Self::parse_cond(operand),
            "$switch" => Self::parse_switch(operand),
            "$ifNull" => match Self::parse_arguments(operand)? {
                arguments if arguments.len() >= 2 => Ok(Self::IfNull(arguments)),
                _ => Err(operand_error(name, "an array of at least 2 arguments")),
            },
            "$getField" => Self::parse_get_field(operand),
            "$toDouble" => Self::parse_cast(name, operand, Function::Double),
            "$toInt" => Self::parse_cast(name, operand, Function::Int),
            "$toLong" => Self::parse_cast(name, operand, Function::Long),
            "$toDate" => Self::parse_cast(name, operand, Function::Date),
            "$toString" => Self::parse_cast(name, operand, Function::Text),
            "$toBool" => Self::parse_cast(name, operand, Function::Bool),
            "$sum" | "$avg" | "$min" | "$max" | "$stdDevPop" | "$stdDevSamp" => {
                let function = Function::Accumulate(Accumulator::parse(name, operand)?);
                // The elements of an array count only if it is the sole argument.
                let input = match operand.as_list() {
                    [only] => only,
                    _ => operand,
                };
                Ok(Self::parse(input)?.with_conversion(function))
            }
            "$median" | "$percentile" => {
                let function = Function::Accumulate(Accumulator::parse(name, operand)?);
                Self::parse_conversion(name, operand, "input", function)
            }
            "$convert" => Self::parse_conversion(name, operand, "input", Function::parse(operand)?),
            "$dateTrunc" => {
                let function = Function::Truncate(Bins::parse(operand)?);
                Self::parse_conversion(name, operand, "date", function)
            }
            "$dateToString" => {
                let function = Function::Format(DateFormat::parse(operand)?);
                Self::parse_conversion(name, operand, "date", function)
            }
            _ => match DatePart::from_name(name) {
                Some(part) => Self::parse_date_part(part, operand),
                None => Self::new_call(name, Self::parse_arguments(operand)?),
            },
        }
    }

    /// Parses an operator such as `$hour`, whose operand is a date or `{date, timezone}`.
    fn parse_date_part(mut part: DatePart, operand: &Value) -> Result<Self, Error> {
        let name = part.operator;
        if operand.as_object().is_none() || syntax::is_operator(operand) {
            return Self::parse_cast(name, operand, Function::Part(part));
        }
        syntax::check_options(name, operand, &["date", "timezone"])?;
        part.zone = date::parse_timezone(name, operand)?;
        Self::parse_conversion(name, operand, "date", Function::Part(part))
    }

    fn new_call(name: &str, mut arguments: Vec<Self>) -> Result<Self, Error> {
        let operator = Operator::from_name(name).ok_or_else(|| {
            let known = format!(
                "{}, {SPECIAL_OPERATORS}, {}",
                Operator::names(),
                DatePart::names()
            );
            unknown_name_error("expression", name, &known)
        })?;
        operator.check_argument_count(arguments.len())?;
        let is_comparison = matches!(
            name,
            "$eq" | "$ne" | "$gt" | "$gte" | "$lt" | "$lte" | "$cmp"
        );
        if is_comparison && let [a, b] = arguments.as_mut_slice() {
            a.read_as_time(b)?;
            b.read_as_time(a)?;
        }
        Ok(Self::Call(operator, arguments))
    }

    /// Lets an ISO 8601 string be compared with `_time` or `_received_at`.
    ///
    /// If `self` is such a string and `other` is such a field, `self` becomes a conditional. It
    /// yields milliseconds where the field is a number, and the original string elsewhere.
    fn read_as_time(&mut self, other: &Self) -> Result<(), Error> {
        if let (Self::Literal(text), Self::Field(path)) = (&*self, other)
            && date::is_time_field(path)
            && let Some(time) = date::parse_iso_to_number(text)
        {
            let is_number = Self::new_call("$isNumber", vec![Self::Field(path.clone())])?;
            let text = Box::new(Self::Literal(text.clone()));
            *self = Self::Switch(vec![(is_number, Self::Literal(time))], Some(text));
        }
        Ok(())
    }

    fn parse_cond(operand: &Value) -> Result<Self, Error> {
        let keys = ["if", "then", "else"];
        let arguments = if operand.as_object().is_some() {
            syntax::check_options("$cond", operand, &keys)?;
            keys.iter()
                .map(|key| Self::parse_required("$cond", operand, key))
                .collect::<Result<_, _>>()?
        } else {
            Self::parse_arguments(operand)?
        };
        let [test, then, otherwise] = <[Self; 3]>::try_from(arguments)
            .map_err(|_| operand_error("$cond", "[if, then, else]"))?;
        Ok(Self::Switch(vec![(test, then)], Some(Box::new(otherwise))))
    }

    fn parse_switch(operand: &Value) -> Result<Self, Error> {
        syntax::check_options("$switch", operand, &["branches", "default"])?;
        let branches = operand
            .get("branches")
            .and_then(Value::as_array)
            .ok_or_else(|| operand_error("$switch", "an array of branches"))?;
        let mut cases = Vec::new();
        for branch in branches {
            let name = "a branch of $switch";
            syntax::check_options(name, branch, &["case", "then"])?;
            let test = Self::parse_required(name, branch, "case")?;
            let result = Self::parse_required(name, branch, "then")?;
            cases.push((test, result));
        }
        Ok(Self::Switch(
            cases,
            Self::parse_optional(operand, "default")?.map(Box::new),
        ))
    }

    fn parse_get_field(operand: &Value) -> Result<Self, Error> {
        let name = "$getField";
        let is_shorthand = operand.as_object().is_none() || syntax::is_operator(operand);
        let (field, input) = if is_shorthand {
            (Self::parse(operand)?, Self::Root)
        } else {
            syntax::check_options(name, operand, &["field", "input"])?;
            let input = Self::parse_optional(operand, "input")?.unwrap_or(Self::Root);
            (Self::parse_required(name, operand, "field")?, input)
        };
        match (field, input) {
            (Self::Literal(Value::Text(field)), Self::Root) => Ok(Self::GetField(field)),
            (field, input) => Self::new_call(name, vec![field, input]),
        }
    }

    /// Parses a cast such as `$toInt`. A cast of a constant is evaluated at once.
    fn parse_cast(name: &str, operand: &Value, function: Function) -> Result<Self, Error> {
        let [input] = <[Self; 1]>::try_from(Self::parse_arguments(operand)?)
            .map_err(|_| operand_error(name, "one argument"))?;
        if let Self::Literal(value) = &input
            && let Ok(constant) = function.apply(value)
        {
            return Ok(Self::Literal(constant));
        }
        Ok(input.with_conversion(function))
    }

    /// Parses a conversion whose input is the option named `key`.
    fn parse_conversion(
        name: &str,
        options: &Value,
        key: &str,
        function: Function,
    ) -> Result<Self, Error> {
        Ok(Self::Convert(Box::new(Conversion {
            input: Self::parse_required(name, options, key)?,
            function,
            on_null: Self::parse_optional(options, "onNull")?,
            on_error: Self::parse_optional(options, "onError")?,
        })))
    }

    pub(super) fn with_conversion(self, function: Function) -> Self {
        Self::Convert(Box::new(Conversion {
            input: self,
            function,
            on_null: None,
            on_error: None,
        }))
    }

    fn children(&self) -> Vec<&Self> {
        match self {
            Self::Literal(_) | Self::Missing | Self::Root | Self::Field(_) | Self::GetField(_) => {
                Vec::new()
            }
            Self::Object(fields) => fields.iter().map(|(_, value)| value).collect(),
            Self::Array(arguments)
            | Self::Call(_, arguments)
            | Self::And(arguments)
            | Self::Or(arguments)
            | Self::IfNull(arguments) => arguments.iter().collect(),
            Self::Switch(branches, default) => branches
                .iter()
                .flat_map(|(test, then)| [test, then])
                .chain(default.as_deref())
                .collect(),
            Self::Convert(conversion) => conversion
                .on_null
                .iter()
                .chain(&conversion.on_error)
                .chain([&conversion.input])
                .collect(),
        }
    }

    /// Adds the top-level fields that the expression reads, so that others need not be parsed.
    pub(super) fn add_needed_fields(&self, needed_fields: &mut NeededFields) {
        if let Self::Root = self {
            *needed_fields = NeededFields::ALL;
        } else if let Self::Field(path) = self {
            needed_fields.add(path.first());
        } else if let Self::GetField(name) = self {
            needed_fields.add(name);
        }
        for child in self.children() {
            child.add_needed_fields(needed_fields);
        }
    }

    /// Whether evaluation can fail for some document, apart from exceeding a size limit.
    pub(super) fn can_fail(&self) -> bool {
        matches!(self, Self::Call(..) | Self::Switch(..) | Self::Convert(_))
            || self.children().into_iter().any(Self::can_fail)
    }
}
