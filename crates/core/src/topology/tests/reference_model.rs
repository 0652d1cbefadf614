//! A reference model of routing that uses no indexes.

use std::collections::{BTreeMap, BTreeSet};

use menzil_model::Value;
use menzil_model::table::Fields;
use twox_hash::XxHash3_64;

use super::*;

/// Stores definitions and bindings, and answers every query with a full scan.
#[derive(Clone, Debug, Default)]
pub(super) struct ReferenceModel {
    pub(super) exchanges: BTreeMap<ExchangeId, ExchangeDefinition>,
    pub(super) queues: BTreeMap<QueueId, Name>,
    pub(super) bindings: Vec<Binding>,
}

impl ReferenceModel {
    pub(super) fn bind(&mut self, binding: &Binding) -> bool {
        let new = !self
            .bindings
            .iter()
            .any(|other| is_same_binding(other, binding));
        if new {
            self.bindings.push(binding.clone());
        }
        new
    }

    pub(super) fn unbind(&mut self, binding: &Binding) -> bool {
        let before = self.bindings.len();
        self.bindings
            .retain(|other| !is_same_binding(other, binding));
        self.bindings.len() < before
    }

    pub(super) fn delete_destination(&mut self, destination: Destination) {
        match destination {
            Destination::Queue(queue) => {
                self.queues.remove(&queue);
            }
            Destination::Exchange(exchange) => {
                self.exchanges.remove(&exchange);
                self.bindings.retain(|binding| binding.source != exchange);
            }
        }
        self.bindings
            .retain(|binding| binding.destination != destination);
    }

    pub(super) fn route(
        &self,
        from: ExchangeId,
        keys: &[&[u8]],
        headers: &Table,
    ) -> BTreeSet<QueueId> {
        let mut queues = BTreeSet::new();
        let mut seen = BTreeSet::from([from]);
        let mut pending = vec![from];
        while let Some(current) = pending.pop() {
            let Some(exchange) = self.exchanges.get(&current) else {
                continue;
            };
            let mut destinations = self.destinations_of(exchange, keys, headers);
            if destinations.is_empty()
                && let Some(Value::LongString(name)) =
                    exchange.arguments.find(b"alternate-exchange")
            {
                let alternate = self.exchanges.values().find(|x| x.name.as_bytes() == name);
                destinations.extend(alternate.map(|x| Destination::Exchange(x.id)));
            }
            for destination in destinations {
                match destination {
                    Destination::Queue(queue) => {
                        queues.insert(queue);
                    }
                    Destination::Exchange(next) => {
                        if seen.insert(next) {
                            pending.push(next);
                        }
                    }
                }
            }
        }
        queues
    }

    fn destinations_of(
        &self,
        exchange: &ExchangeDefinition,
        keys: &[&[u8]],
        headers: &Table,
    ) -> Vec<Destination> {
        if exchange.name.is_empty() {
            let queues = self.queues.iter();
            return queues
                .filter(|(_, name)| keys.contains(&name.as_bytes()))
                .map(|(queue, _)| Destination::Queue(*queue))
                .collect();
        }
        let is_match = |binding: &&Binding| match exchange.routes_as() {
            ExchangeKind::Direct | ExchangeKind::Delayed => keys.contains(&binding.key.as_bytes()),
            ExchangeKind::Topic => keys
                .iter()
                .any(|key| topic_matches(&split_words(binding.key.as_bytes()), &split_words(key))),
            ExchangeKind::Headers => headers_match(&binding.arguments, headers),
            ExchangeKind::Fanout
            | ExchangeKind::RecentHistory
            | ExchangeKind::FederationUpstream
            | ExchangeKind::ConsistentHash
            | ExchangeKind::ModulusHash
            | ExchangeKind::Random
            | ExchangeKind::LocalRandom => true,
        };
        let outgoing = self.bindings.iter().filter(|b| b.source == exchange.id);
        let matching: Vec<&Binding> = outgoing
            .filter(|binding| match binding.destination {
                Destination::Queue(queue) => self.queues.contains_key(&queue),
                Destination::Exchange(exchange) => self.exchanges.contains_key(&exchange),
            })
            .filter(is_match)
            .collect();
        match exchange.routes_as() {
            ExchangeKind::ConsistentHash => {
                let key = if exchange.arguments.find(b"hash-header").is_some() {
                    string_header(headers, b"h")
                } else {
                    Some(keys[0])
                };
                self.choose_by_weight(&matching, key).into_iter().collect()
            }
            ExchangeKind::ModulusHash => self
                .choose_by_modulus(&matching, keys)
                .into_iter()
                .collect(),
            ExchangeKind::Direct
            | ExchangeKind::Delayed
            | ExchangeKind::Fanout
            | ExchangeKind::Topic
            | ExchangeKind::Headers
            | ExchangeKind::RecentHistory
            | ExchangeKind::FederationUpstream
            | ExchangeKind::Random
            | ExchangeKind::LocalRandom => matching.iter().map(|b| b.destination).collect(),
        }
    }

    fn destination_name(&self, destination: Destination) -> &[u8] {
        match destination {
            Destination::Queue(queue) => self.queues[&queue].as_bytes(),
            Destination::Exchange(exchange) => self.exchanges[&exchange].name.as_bytes(),
        }
    }

    /// Textbook weighted rendezvous hashing: the lowest `-ln(u) / w` wins.
    fn choose_by_weight(&self, bindings: &[&Binding], key: Option<&[u8]>) -> Option<Destination> {
        let mut seen = BTreeSet::new();
        let mut best: Option<(f64, Destination)> = None;
        for binding in bindings {
            let digits = std::str::from_utf8(binding.key.as_bytes()).unwrap();
            let Ok(weight @ 1..=10_000) = digits.parse::<u16>() else {
                continue;
            };
            if !seen.insert(binding.destination) {
                continue;
            }
            let seed = match binding.destination {
                Destination::Queue(_) => 0x6d65_6e7a_696c_0002,
                Destination::Exchange(_) => 0x6d65_6e7a_696c_0003,
            };
            let name = self.destination_name(binding.destination);
            let mut bits = XxHash3_64::oneshot_with_seed(seed, name);
            if let Some(key) = key {
                bits ^= XxHash3_64::oneshot_with_seed(0x6d65_6e7a_696c_0001, key);
            }
            bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            bits ^= bits >> 31;
            #[expect(clippy::cast_precision_loss, reason = "53 bits tell two draws apart")]
            let score = -(bits as f64 / 2_f64.powi(64)).ln() / f64::from(weight);
            if best.is_none_or(|(least, _)| score < least) {
                best = Some((score, binding.destination));
            }
        }
        best.map(|(_, destination)| destination)
    }

    fn choose_by_modulus(&self, bindings: &[&Binding], keys: &[&[u8]]) -> Option<Destination> {
        let named = bindings.iter().map(|binding| {
            let is_exchange = matches!(binding.destination, Destination::Exchange(_));
            (
                is_exchange,
                self.destination_name(binding.destination),
                binding.destination,
            )
        });
        let sorted: BTreeSet<_> = named.collect();
        let mut seed = 0x6d65_6e7a_696c_0001;
        for key in keys {
            seed = XxHash3_64::oneshot_with_seed(seed, key);
        }
        let position = seed.checked_rem(sorted.len() as u64)?;
        let (.., destination) = sorted.into_iter().nth(usize::try_from(position).unwrap())?;
        Some(destination)
    }
}

/// Returns the value of a header if it is a string.
fn string_header<'a>(headers: &'a Table, name: &[u8]) -> Option<&'a [u8]> {
    let last = Fields::of(headers.as_bytes())
        .filter(|(other, _)| *other == name)
        .last();
    match last {
        Some((_, Value::LongString(text))) => Some(text),
        _ => None,
    }
}

fn is_same_binding(left: &Binding, right: &Binding) -> bool {
    let sorted = |binding: &Binding| {
        let mut fields: Vec<(Vec<u8>, String)> = binding
            .arguments
            .fields()
            .map(|(name, value)| (name.to_vec(), format!("{value:?}")))
            .collect();
        fields.sort_by(|left, right| left.0.cmp(&right.0));
        fields
    };
    (left.source, left.destination, &left.key) == (right.source, right.destination, &right.key)
        && sorted(left) == sorted(right)
}

fn split_words(text: &[u8]) -> Vec<&[u8]> {
    if text.is_empty() {
        Vec::new()
    } else {
        text.split(|byte| *byte == b'.').collect()
    }
}

fn topic_matches(pattern: &[&[u8]], key: &[&[u8]]) -> bool {
    match pattern {
        [] => key.is_empty(),
        [b"#", rest @ ..] => (0..=key.len()).any(|skipped| topic_matches(rest, &key[skipped..])),
        [b"*", rest @ ..] => !key.is_empty() && topic_matches(rest, &key[1..]),
        [word, rest @ ..] => key.first() == Some(word) && topic_matches(rest, &key[1..]),
    }
}

fn headers_match(arguments: &Table, headers: &Table) -> bool {
    let (any, with_x) = match arguments.find(b"x-match") {
        Some(Value::LongString(b"any")) => (true, false),
        Some(Value::LongString(b"any-with-x")) => (true, true),
        Some(Value::LongString(b"all-with-x")) => (false, true),
        _ => (false, false),
    };
    let mut conditions = arguments.fields().filter(|(name, _)| {
        if with_x {
            *name != b"x-match"
        } else {
            !name.starts_with(b"x-")
        }
    });
    let holds = |(name, wanted): (&[u8], Value<'_>)| {
        let last = Fields::of(headers.as_bytes())
            .filter(|(other, _)| *other == name && *other != b"BCC")
            .last();
        last.is_some_and(|(_, value)| {
            matches!(wanted, Value::Void) || header_values_equal(wanted, value)
        })
    };
    if any {
        conditions.any(holds)
    } else {
        conditions.all(holds)
    }
}

fn header_values_equal(wanted: Value<'_>, value: Value<'_>) -> bool {
    let integer = |value: Value<'_>, scale: i128| {
        if let Value::Timestamp(seconds) = value {
            Some(i128::from(seconds) * scale)
        } else {
            value.as_integer()
        }
    };
    let float = |value: Value<'_>| {
        if let Value::F32(number) = value {
            Some(f64::from(number))
        } else if let Value::F64(number) = value {
            Some(number)
        } else {
            None
        }
    };
    if let (Some(left), Some(right)) = (integer(wanted, 1), integer(value, 1000)) {
        return left == right;
    }
    if let (Some(left), Some(right)) = (float(wanted), float(value)) {
        return left.to_bits() == right.to_bits();
    }
    match (wanted, value) {
        (Value::Bool(left), Value::Bool(right)) => left == right,
        (
            Value::LongString(left) | Value::Binary(left),
            Value::LongString(right) | Value::Binary(right),
        ) => left == right,
        (Value::Decimal(places, left), Value::Decimal(others, right)) => {
            (places, left) == (others, right)
        }
        (Value::Table(left), Value::Table(right)) => left.rest() == right.rest(),
        (Value::Array(left), Value::Array(right)) => left.as_bytes() == right.as_bytes(),
        (Value::Table(fields), Value::Array(items))
        | (Value::Array(items), Value::Table(fields)) => {
            fields.rest().is_empty() && items.as_bytes().is_empty()
        }
        _ => false,
    }
}
