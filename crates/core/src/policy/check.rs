//! Validation of policy requests, with RabbitMQ's error messages.
//!
//! Each error has two texts: the first is RabbitMQ's wording, and the second is plain English.

use menzil_model::fact::{ApplyTo, PolicyDefinition};
use menzil_model::{Escaped, Name, Table, TableBuilder, Value};

use super::error::{PolicyError, describe_value};
use super::keys::{KEYS_IGNORED_BY_STREAMS, KEYS_VALIDATED_LAST, PolicyKey, is_federation_key};
use super::pattern::{PATTERN_BYTES_MAX, Pattern};
use crate::arguments::ErlangTerm;

/// An unvalidated request to set a policy. Omitted fields are `None`.
#[derive(Clone, Copy, Debug)]
pub struct PolicyRequest<'a> {
    /// The policy name.
    pub name: &'a [u8],
    /// Whether this is an operator policy.
    pub is_operator: bool,
    /// The regular expression.
    pub pattern: Option<Value<'a>>,
    /// One of `all` (the default), `exchanges`, `queues`, `classic_queues`, `quorum_queues` and
    /// `streams`.
    pub apply_to: Option<Value<'a>>,
    /// An integer. The default is 0.
    pub priority: Option<Value<'a>>,
    /// The policy keys and their values.
    pub definition: Option<Value<'a>>,
}

/// Maximum total size of a policy's keys and values.
const DEFINITION_BYTES_MAX: usize = 16 << 10;

impl PolicyRequest<'_> {
    /// Validates the request. Returns one error for each invalid field, in RabbitMQ's order.
    pub fn check(&self) -> Result<PolicyDefinition, Vec<PolicyError>> {
        let too_long = || {
            PolicyError::new(
                "name must not exceed 255 bytes",
                "the name is too long: 255 bytes at most",
            )
        };
        let name = Name::new(self.name).ok_or_else(too_long);
        let priority = self.check_priority();
        let pattern = self.check_pattern();
        let apply_to = self.check_apply_to();
        let definition = self.check_definition();
        match (name, priority, pattern, apply_to, definition) {
            (Ok(name), Ok(priority), Ok(pattern), Ok(apply_to), Ok(definition)) => {
                check_queue_only_keys(apply_to, &definition).map_err(|error| vec![error])?;
                Ok(PolicyDefinition {
                    name,
                    is_operator: self.is_operator,
                    pattern,
                    apply_to,
                    priority,
                    definition,
                })
            }
            (name, priority, pattern, apply_to, definition) => Err([
                definition.err(),
                apply_to.err(),
                pattern.err(),
                priority.err(),
                name.err(),
            ]
            .into_iter()
            .flatten()
            .collect()),
        }
    }

    fn check_priority(&self) -> Result<i64, PolicyError> {
        let Some(value) = self.priority else {
            return Ok(0);
        };
        let number = value.as_integer();
        number
            .and_then(|number| i64::try_from(number).ok())
            .ok_or_else(|| {
                PolicyError::new(
                    format!(
                        "priority should be a number, actually was {}",
                        ErlangTerm(value)
                    ),
                    format!(
                        "the priority must be an integer, got {}",
                        describe_value(value)
                    ),
                )
            })
    }

    fn check_pattern(&self) -> Result<Vec<u8>, PolicyError> {
        let value = self.pattern.unwrap_or(Value::Void);
        let Value::LongString(pattern) = value else {
            return Err(PolicyError::new(
                format!("pattern should be a binary but was {}", ErlangTerm(value)),
                format!(
                    "the pattern must be a string, got {}",
                    describe_value(value)
                ),
            ));
        };
        if pattern.len() > PATTERN_BYTES_MAX {
            return Err(PolicyError::new(
                format!("pattern must not exceed {PATTERN_BYTES_MAX} bytes"),
                format!("the pattern is too long: {PATTERN_BYTES_MAX} bytes at most"),
            ));
        }
        match Pattern::new(pattern) {
            Ok(_) => Ok(pattern.to_vec()),
            Err(error) => Err(PolicyError::new(
                format!("pattern should be regular expression but is invalid: {error}"),
                format!(
                    "the pattern {} is not a valid regular expression: {error}",
                    describe_value(value)
                ),
            )),
        }
    }

    fn check_apply_to(&self) -> Result<ApplyTo, PolicyError> {
        let Some(value) = self.apply_to else {
            return Ok(ApplyTo::All);
        };
        let shown = if let Value::LongString(text) = value {
            if let Some(apply_to) = ApplyTo::from_name(text) {
                return Ok(apply_to);
            }
            Escaped(text).to_string()
        } else {
            ErlangTerm(value).to_string()
        };
        Err(PolicyError::new(
            format!(
                "apply-to '{shown}' unrecognised; should be one of: 'queues', 'classic_queues',  \
                 'quorum_queues', 'streams', 'exchanges', or 'all'"
            ),
            format!(
                "apply-to must be all, exchanges, queues, classic_queues, quorum_queues or \
                 streams, got {}",
                describe_value(value)
            ),
        ))
    }

    /// Validates the policy's keys and values, and returns them as a table that is sorted by key.
    fn check_definition(&self) -> Result<Table, PolicyError> {
        let value = self.definition.unwrap_or(Value::Void);
        let Value::Table(fields) = value else {
            return Err(self.definition_type_error(value));
        };
        let mut fields: Vec<_> = fields.collect();
        fields.sort_by_key(|(name, _)| *name);
        if fields.is_empty() {
            return Err(PolicyError::new(
                "no policy provided",
                "the definition is empty: set at least one key, such as {\"max-length\": 1000}",
            ));
        }
        self.check_definition_keys(&fields)?;

        let mut builder = TableBuilder::new();
        for (name, value) in &fields {
            // Unknown keys were refused above, so this lookup always finds the key.
            let key_name = PolicyKey::find_by_name(name).map_or("", |key| key.name);
            builder = builder.field(key_name, *value);
        }
        let table = builder.build();
        if table.as_bytes().len() > DEFINITION_BYTES_MAX {
            return Err(PolicyError::new(
                format!("definition must not exceed {DEFINITION_BYTES_MAX} bytes"),
                format!("the definition is too long: {DEFINITION_BYTES_MAX} bytes at most"),
            ));
        }
        Ok(table)
    }

    fn definition_type_error(&self, value: Value<'_>) -> PolicyError {
        let validator = if self.is_operator {
            "operator_policy_validator"
        } else {
            "policy_validator"
        };
        PolicyError::new(
            format!(
                "parse error while reading policy definition: {}. Validator: {validator}.",
                ErlangTerm(value)
            ),
            format!(
                "the definition must be a JSON object such as {{\"max-length\": 1000}}, got {}",
                describe_value(value)
            ),
        )
    }

    /// Returns the first error in a definition. Invalid values are reported first, then conflicts
    /// between keys, and then unknown keys.
    fn check_definition_keys(&self, fields: &[(&[u8], Value<'_>)]) -> Result<(), PolicyError> {
        let find = |name: &[u8]| {
            PolicyKey::find_by_name(name)
                .filter(|key| !self.is_operator || key.operator_merge_rule.is_some())
        };
        let mut known: Vec<_> = fields
            .iter()
            .filter_map(|(name, value)| Some((find(name)?, *value)))
            .collect();
        // RabbitMQ validates the keys in `KEYS_VALIDATED_LAST` after all others. The sort is
        // stable, so it only moves those keys to the end.
        known.sort_by_key(|(key, _)| KEYS_VALIDATED_LAST.contains(&key.name));
        for &(key, value) in &known {
            if !(key.accepts)(value) {
                return Err(PolicyError::invalid_value(key, value));
            }
        }

        let federation_keys = known
            .iter()
            .filter(|(key, _)| is_federation_key(key.name.as_bytes()))
            .count();
        if federation_keys > 1 {
            let text = "cannot specify federation-upstream, federation-upstream-set or \
                        federation-upstream-pattern together";
            return Err(PolicyError::new(text, text));
        }
        check_delayed_retry(fields)?;
        let unknown: Vec<_> = fields
            .iter()
            .filter(|(name, _)| find(name).is_none())
            .collect();
        if unknown.is_empty() {
            return Ok(());
        }
        Err(PolicyError::unknown_keys(&unknown, self.is_operator))
    }
}

/// Checks that the delayed retry keys are consistent with each other.
fn check_delayed_retry(fields: &[(&[u8], Value<'_>)]) -> Result<(), PolicyError> {
    let find = |name: &str| {
        let mut found = fields.iter().filter(|(field, _)| *field == name.as_bytes());
        found.next().map(|(_, value)| *value)
    };
    let min = find("delayed-retry-min").and_then(|value| value.as_integer());
    let max = find("delayed-retry-max").and_then(|value| value.as_integer());
    match find("delayed-retry-type") {
        Some(Value::LongString(kind)) if kind != b"disabled" && min.is_none() => {
            let kind = Escaped(kind);
            return Err(PolicyError::new(
                format!("delayed-retry-min is required when delayed-retry-type is {kind}"),
                format!("delayed-retry-type {kind} requires delayed-retry-min, in milliseconds"),
            ));
        }
        _ => {}
    }
    match (min, max) {
        (Some(min), Some(max)) if max < min => Err(PolicyError::new(
            format!("delayed-retry-max ({max}) must not be smaller than delayed-retry-min ({min})"),
            format!("delayed-retry-max must be at least delayed-retry-min ({min}), got {max}"),
        )),
        _ => Ok(()),
    }
}

/// Refuses a delivery control or an alert threshold in a policy for only streams or exchanges.
fn check_queue_only_keys(apply_to: ApplyTo, definition: &Table) -> Result<(), PolicyError> {
    if !matches!(apply_to, ApplyTo::Streams | ApplyTo::Exchanges) {
        return Ok(());
    }
    for key in KEYS_IGNORED_BY_STREAMS {
        if definition.find(key.as_bytes()).is_some() {
            let text = format!("{key} applies only to classic and quorum queues");
            return Err(PolicyError::new(text.clone(), text));
        }
    }
    Ok(())
}
