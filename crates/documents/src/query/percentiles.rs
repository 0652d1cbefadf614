//! `$median` and `$percentile`. They keep every number, so the result is exact and does not depend
//! on the order of the documents.

use std::sync::Arc;

use super::syntax::{self, operand_error};
use super::value::{Value, truncate};
use crate::Error;

const FRACTIONS_MAX: usize = 100;

#[derive(Clone)]
pub(super) struct Percentiles {
    /// The option `p` of `$percentile`, or `None` for `$median`.
    fractions: Option<Arc<[f64]>>,
    numbers: Vec<f64>,
}

impl Percentiles {
    /// Parses all options but `input`.
    pub(super) fn parse(operator: &str, options: &Value) -> Result<Self, Error> {
        let fractions = if operator == "$median" {
            syntax::check_options(operator, options, &["input", "method"])?;
            None
        } else {
            syntax::check_options(operator, options, &["input", "method", "p"])?;
            Some(parse_fractions(options).ok_or_else(|| {
                let form = format!("an array of 1 to {FRACTIONS_MAX} numbers from 0 to 1 in \"p\"");
                operand_error(operator, &form)
            })?)
        };
        if options.get("method").and_then(Value::as_str) != Some("approximate") {
            return Err(operand_error(operator, "\"method\": \"approximate\""));
        }
        Ok(Self {
            fractions,
            numbers: Vec::new(),
        })
    }

    pub(super) fn add(&mut self, value: &Value) {
        self.numbers.extend(value.as_f64());
    }

    pub(super) fn bytes(&self) -> usize {
        self.numbers.capacity() * size_of::<f64>()
    }

    pub(super) fn result(mut self) -> Value {
        self.numbers.sort_unstable_by(f64::total_cmp);
        match &self.fractions {
            Some(fractions) => Value::Array(
                fractions
                    .iter()
                    .map(|fraction| self.at(*fraction))
                    .collect(),
            ),
            None => self.at(0.5),
        }
    }

    /// The least of the sorted numbers that at least this fraction of them does not exceed.
    #[expect(
        clippy::cast_precision_loss,
        reason = "the memory limit keeps the count small"
    )]
    fn at(&self, fraction: f64) -> Value {
        let rank = truncate((fraction * self.numbers.len() as f64).ceil());
        let number = self.numbers.get(usize::try_from(rank - 1).unwrap_or(0));
        number.map_or(Value::Null, |number| Value::from_f64(*number))
    }
}

fn parse_fractions(options: &Value) -> Option<Arc<[f64]>> {
    let given = options.get("p")?.as_array()?;
    if !(1..=FRACTIONS_MAX).contains(&given.len()) {
        return None;
    }
    given
        .iter()
        .map(|value| value.as_f64().filter(|p| (0.0..=1.0).contains(p)))
        .collect()
}
