//! Filter expressions (AMQP Filter Expressions 1.0, in RabbitMQ's dialect). Property filters and
//! SQL are compiled to the same expression tree.

mod expression;
mod parser;
mod token;

use menzil_model::Properties;

use crate::descriptor::code::{APPLICATION_PROPERTIES_FILTER, PROPERTIES_FILTER, SQL_FILTER};
use crate::from_basic::write_bare_sections;
use crate::original::OriginalSections;
use crate::sections::Sections;
use crate::value::{Items, Value};
use expression::{
    EvaluationContext, Expression, Literal, Operator, PROPERTY_NAMES, PatternElement, Scalar,
};

/// The maximum number of entries in one property filter.
const ENTRIES_MAX: usize = 16;

/// The maximum number of conditions on one link.
const CONDITIONS_MAX: usize = 4 * ENTRIES_MAX;

/// The conditions that a message must meet to be delivered.
#[derive(Clone, Debug, Default)]
pub struct Selector(Vec<Expression>);

impl Selector {
    /// Adds a filter. Returns `false` if the descriptor names neither an SQL filter nor a property
    /// filter. An error describes an invalid filter for the client.
    pub fn add(&mut self, descriptor: Value<'_>, filter: Value<'_>) -> Result<bool, String> {
        match (descriptor.code(), filter) {
            (Some(SQL_FILTER), Value::String(sql)) => {
                let sql = str::from_utf8(sql).map_err(|_| "the expression is not UTF-8")?;
                self.0.push(parser::parse(sql)?);
            }
            (Some(SQL_FILTER), _) => return Err("the expression must be a string".to_owned()),
            (Some(PROPERTIES_FILTER), Value::Map(entries)) => {
                self.add_entries(entries, FilteredSection::Properties)?;
            }
            (Some(APPLICATION_PROPERTIES_FILTER), Value::Map(entries)) => {
                self.add_entries(entries, FilteredSection::ApplicationProperties)?;
            }
            (Some(PROPERTIES_FILTER | APPLICATION_PROPERTIES_FILTER), _) => {
                return Err("a property filter must be a map".to_owned());
            }
            _ => return Ok(false),
        }

        if self.0.len() > CONDITIONS_MAX {
            return Err(format!(
                "a link may have at most {CONDITIONS_MAX} conditions"
            ));
        }
        Ok(true)
    }

    /// Adds one condition for each entry of a property filter.
    fn add_entries(&mut self, entries: Items<'_>, section: FilteredSection) -> Result<(), String> {
        if !(1..=ENTRIES_MAX).contains(&entries.pairs().count()) {
            return Err(format!(
                "a property filter must have 1 to {ENTRIES_MAX} entries"
            ));
        }
        for (number, (key, expected)) in (1..).zip(entries.pairs()) {
            let condition = build_condition(key, expected, section)
                .map_err(|reason| format!("entry {number}: {reason}"))?;
            self.0.push(condition);
        }
        Ok(())
    }

    /// Whether the selector has no conditions.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether a message, given by its exchange and its stored properties, meets all
    /// conditions. The evaluation steps and the size of the properties are added to `work`, so that
    /// the caller can limit the time spent on filtering.
    pub fn matches(&self, (exchange, stored): (&[u8], &[u8]), now_ms: u64, work: &mut u64) -> bool {
        let properties = Properties::of_stored(stored);
        let mut converted = Vec::new();
        // Filters apply to AMQP 1.0 sections, so a message of another protocol is converted first.
        let bare = if let Some(original) = OriginalSections::parse(stored) {
            original.bare
        } else {
            write_bare_sections(&properties, exchange, &mut converted);
            &converted
        };
        let sections = Sections::read(bare).unwrap_or_default();
        let mut context = EvaluationContext {
            sections,
            priority: properties.priority,
            now_ms,
            steps: 0,
            sorted_properties: None,
        };
        let matches = self
            .0
            .iter()
            .all(|condition| condition.evaluate(&mut context) == Scalar::Bool(true));
        *work += context.steps + stored.len() as u64;
        matches
    }
}

/// The section of a message to which the keys of a property filter refer.
#[derive(Clone, Copy)]
enum FilteredSection {
    Properties,
    ApplicationProperties,
}

/// Builds the condition for one entry of a property filter.
fn build_condition(
    key: Value<'_>,
    expected: Value<'_>,
    section: FilteredSection,
) -> Result<Expression, String> {
    let name = key.text().ok_or("the key must be a string or a symbol")?;
    let operand = Box::new(match section {
        FilteredSection::Properties => property_named(name)?,
        FilteredSection::ApplicationProperties => Expression::ApplicationProperty(name.into()),
    });

    // `&p:` matches a prefix and `&s:` a suffix, and `&&` escapes a leading ampersand.
    let literal = match expected {
        // A null matches any value of a field, but requires an application property to exist.
        Value::Null if matches!(section, FilteredSection::Properties) => {
            return Ok(Expression::Literal(Literal::Scalar(Scalar::Bool(true))));
        }
        Value::Null => return Ok(Expression::HasApplicationProperty(name.into())),
        Value::String([b'&', b'p', b':', prefix @ ..]) => {
            let pattern = literal_pattern(prefix).chain([PatternElement::Any]);
            return Ok(Expression::Like(operand, pattern.collect()));
        }
        Value::String([b'&', b's', b':', suffix @ ..]) => {
            let pattern = std::iter::once(PatternElement::Any).chain(literal_pattern(suffix));
            return Ok(Expression::Like(operand, pattern.collect()));
        }
        Value::String([b'&', text @ ..]) if text.starts_with(b"&") => Literal::Bytes(text.into()),
        Value::String([b'&', ..]) => return Err("& must be followed by p:, s: or &".to_owned()),
        _ => Literal::from_value(expected).ok_or("the value must be of a simple type")?,
    };
    Ok(Expression::Binary(
        Operator::Equal,
        operand,
        Box::new(Expression::Literal(literal)),
    ))
}

fn property_named(name: &[u8]) -> Result<Expression, String> {
    PROPERTY_NAMES
        .iter()
        .position(|known| known.as_bytes() == name)
        .map(Expression::Property)
        .ok_or_else(|| format!("the key must be one of {}", PROPERTY_NAMES.join(", ")))
}

fn literal_pattern(text: &[u8]) -> impl Iterator<Item = PatternElement> {
    text.iter().copied().map(PatternElement::Byte)
}
