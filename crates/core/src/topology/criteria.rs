//! The match conditions of headers exchange bindings, and validation of new exchanges and bindings
//! of every type.

use menzil_model::fact::{Destination, ExchangeDefinition, ExchangeKind};
use menzil_model::{Name, Table, Value};

use super::weight::{check_binding_key, check_hash_arguments};
use crate::api::{Object, Refusal};
use crate::arguments::ErlangTerm;
use crate::arguments::{ArgumentTarget, ReplayStart, check_extension_arguments, invalid_argument};

/// How many of a binding's conditions must hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MatchMode {
    /// Every condition must hold.
    All,
    /// At least one condition must hold.
    Any,
}

/// The conditions of a binding.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HeaderCriteria<'a> {
    pub(crate) mode: MatchMode,
    /// Whether arguments that start with `x-` are conditions.
    includes_x_arguments: bool,
    /// Whether an empty string matches any value of the header.
    empty_matches_any: bool,
    arguments: &'a Table,
}

impl<'a> HeaderCriteria<'a> {
    /// Parses a binding's arguments. An unknown `x-match` value counts as `all`.
    pub(crate) fn from_arguments(arguments: &'a Table, empty_matches_any: bool) -> Self {
        let (mode, includes_x_arguments) = match arguments.find(X_MATCH) {
            Some(Value::LongString(b"any")) => (MatchMode::Any, false),
            Some(Value::LongString(b"any-with-x")) => (MatchMode::Any, true),
            Some(Value::LongString(b"all-with-x")) => (MatchMode::All, true),
            _ => (MatchMode::All, false),
        };
        Self {
            mode,
            includes_x_arguments,
            empty_matches_any,
            arguments,
        }
    }

    /// Returns header names and their required values. `Void` only requires the header to exist.
    pub(crate) fn conditions(&self) -> impl Iterator<Item = (&'a [u8], Value<'a>)> + use<'a> {
        let includes_x_arguments = self.includes_x_arguments;
        let empty_matches_any = self.empty_matches_any;
        let arguments: &'a Table = self.arguments;
        let conditions = arguments.fields().filter(move |(name, _)| match *name {
            X_MATCH | X_REPLAY_FROM => false,
            name => includes_x_arguments || !name.starts_with(b"x-"),
        });
        conditions.map(move |(name, value)| {
            let is_any = empty_matches_any && matches!(value, Value::LongString(b""));
            (name, if is_any { Value::Void } else { value })
        })
    }
}

/// The exchange argument with which an empty string in a binding matches any value of the header,
/// as in ApsaraMQ.
pub(crate) const EMPTY_MATCHES_ANY: &str = "x-empty-matches-any";

pub(crate) fn empty_string_matches_any(exchange: &ExchangeDefinition) -> bool {
    let value = exchange.arguments.find(EMPTY_MATCHES_ANY.as_bytes());
    matches!(value, Some(Value::Bool(true)))
}

/// Validates the type-specific arguments of a new exchange.
pub fn check_exchange(
    kind: ExchangeKind,
    arguments: &Table,
    object: &Object,
) -> Result<(), Refusal> {
    if kind == ExchangeKind::ConsistentHash {
        check_hash_arguments(arguments, object)?;
    }

    let hops_max = arguments.find(super::federation::MAX_HOPS.as_bytes());
    if kind == ExchangeKind::FederationUpstream
        && hops_max.and_then(|value| value.as_integer()).is_none()
    {
        return Err(Refusal::InvalidArgument {
            object: object.clone(),
            argument: Name::from(super::federation::MAX_HOPS),
            reason: "must be set to an integer".to_owned(),
        });
    }

    match arguments.find(EMPTY_MATCHES_ANY.as_bytes()) {
        Some(Value::Bool(true)) if kind != ExchangeKind::Headers => Err(Refusal::InvalidArgument {
            object: object.clone(),
            argument: Name::from(EMPTY_MATCHES_ANY),
            reason: "requires an exchange that routes by headers".to_owned(),
        }),
        None | Some(Value::Bool(_)) => Ok(()),
        Some(value) => Err(invalid_argument(
            object.clone(),
            EMPTY_MATCHES_ANY,
            value,
            "true or false",
        )),
    }
}

/// Validates a new binding against its exchange's type. Does not check that the exchange retains
/// messages for a requested replay.
pub fn check_binding(
    exchange: &ExchangeDefinition,
    destination: Destination,
    key: &[u8],
    arguments: &Table,
) -> Result<(), Refusal> {
    check_binding_key(exchange, destination, key)?;
    // With `all-with-x` or `any-with-x`, `x-` arguments are header names and can be anything.
    let matches_x_arguments =
        exchange.routes_as() == ExchangeKind::Headers && includes_x_arguments(arguments);
    if !matches_x_arguments {
        check_binding_extensions(exchange, arguments)?;
    }
    // Only the syntax of `x-replay-from` is checked here, so these values are placeholders.
    let retains_messages = true;
    let now = 0;
    ReplayStart::from_arguments(arguments, exchange, retains_messages, now)?;
    if exchange.routes_as() == ExchangeKind::Headers {
        check_x_match(arguments)?;
    }
    Ok(())
}

fn includes_x_arguments(arguments: &Table) -> bool {
    matches!(
        arguments.find(X_MATCH),
        Some(Value::LongString(b"all-with-x" | b"any-with-x"))
    )
}

fn check_binding_extensions(
    exchange: &ExchangeDefinition,
    arguments: &Table,
) -> Result<(), Refusal> {
    if arguments.as_bytes().is_empty() {
        return Ok(());
    }
    let object = Object::Exchange(exchange.name.clone());
    check_extension_arguments(ArgumentTarget::Binding, arguments, &object)
}

fn check_x_match(arguments: &Table) -> Result<(), Refusal> {
    match arguments.find(X_MATCH) {
        None | Some(Value::LongString(b"all" | b"any" | b"all-with-x" | b"any-with-x")) => Ok(()),
        Some(value @ Value::LongString(_)) => Err(Refusal::InvalidMatch {
            value: ErlangTerm(value).to_string(),
        }),
        Some(value) => Err(Refusal::InvalidMatchType {
            kind: value.type_name(),
            value: ErlangTerm(value).to_string(),
        }),
    }
}

const X_MATCH: &[u8] = b"x-match";

/// The binding argument that requests a replay of retained messages. It is never a match condition.
const X_REPLAY_FROM: &[u8] = b"x-replay-from";

#[cfg(test)]
mod tests {
    use super::*;
    use menzil_model::{ExchangeId, QueueId, TableBuilder};

    fn x_match_arguments(value: Value<'_>) -> Table {
        TableBuilder::new().field("x-match", value).build()
    }

    #[test]
    fn x_match_is_one_of_four_texts_or_absent() {
        for text in ["all", "any", "all-with-x", "any-with-x"] {
            let arguments = x_match_arguments(Value::LongString(text.as_bytes()));
            assert_eq!(check_x_match(&arguments), Ok(()));
        }
        assert_eq!(check_x_match(&Table::empty()), Ok(()));
        let refused = |value| check_x_match(&x_match_arguments(value));
        let value = |value: &str| {
            let value = value.to_owned();
            Err(Refusal::InvalidMatch { value })
        };
        let kind = |kind, value: &str| {
            let value = value.to_owned();
            Err(Refusal::InvalidMatchType { kind, value })
        };
        assert_eq!(refused(Value::LongString(b"nope")), value("<<\"nope\">>"));
        assert_eq!(refused(Value::LongString(b"")), value("<<>>"));
        assert_eq!(refused(Value::Bool(true)), kind("bool", "true"));
        assert_eq!(refused(Value::I32(5)), kind("signedint", "5"));
        assert_eq!(refused(Value::Void), kind("void", "undefined"));
        assert_eq!(
            refused(Value::Binary(b"\xff\0")),
            kind("binary", "<<255,0>>")
        );
    }

    #[test]
    fn only_headers_exchanges_validate_x_match() {
        let arguments = x_match_arguments(Value::LongString(b"some"));
        for kind in ExchangeKind::ALL {
            let exchange = ExchangeDefinition {
                id: ExchangeId(1),
                name: Name::from("x"),
                kind,
                durable: true,
                auto_delete: false,
                internal: false,
                arguments: Table::empty(),
            };
            let is_weight = kind == ExchangeKind::ConsistentHash;
            let key: &[u8] = if is_weight { b"1" } else { b"" };
            let checked = check_binding(&exchange, Destination::Queue(QueueId(1)), key, &arguments);
            assert_eq!(checked.is_err(), kind == ExchangeKind::Headers, "{kind:?}");
        }
    }
}
