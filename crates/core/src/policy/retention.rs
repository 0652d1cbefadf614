//! Merges policies with the retention arguments of an exchange.

use menzil_model::fact::ExchangeDefinition;

use super::EffectiveValue;
use super::keys::{RETAIN_AGE, RETAIN_BYTES, RETAIN_MESSAGES};
use crate::arguments::{Retention, parse_duration_value};

impl Retention {
    /// Returns an exchange's retention from its arguments and policies. The lower of each limit
    /// applies.
    pub(crate) fn with_policies(
        exchange: &ExchangeDefinition,
        given: &[EffectiveValue<'_>],
    ) -> Option<Self> {
        let mut retention = Self::of_exchange(exchange);
        for given in given {
            let number = u64::try_from(given.value.as_integer().unwrap_or_default());
            let limit = match given.key.name {
                RETAIN_MESSAGES | RETAIN_BYTES => number.ok(),
                RETAIN_AGE => parse_duration_value(given.value),
                _ => continue,
            };
            let Some(limit) = limit else {
                continue;
            };
            let all = retention.get_or_insert(Self::ALL);
            let field = match given.key.name {
                RETAIN_MESSAGES => &mut all.length_max,
                RETAIN_BYTES => &mut all.bytes_max,
                _ => &mut all.age_max,
            };
            *field = Some(field.map_or(limit, |own| own.min(limit)));
        }
        retention
    }
}
