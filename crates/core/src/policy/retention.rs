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
        values: &[EffectiveValue<'_>],
    ) -> Option<Self> {
        let mut retention = Self::for_exchange(exchange);
        for effective in values {
            let number = u64::try_from(effective.value.as_integer().unwrap_or_default());
            let limit = match effective.key.name {
                RETAIN_MESSAGES | RETAIN_BYTES => number.ok(),
                RETAIN_AGE => parse_duration_value(effective.value),
                _ => continue,
            };
            let Some(limit) = limit else {
                continue;
            };
            let limits = retention.get_or_insert(Self::ALL);
            let field = match effective.key.name {
                RETAIN_MESSAGES => &mut limits.length_max,
                RETAIN_BYTES => &mut limits.bytes_max,
                _ => &mut limits.age_max,
            };
            *field = Some(field.map_or(limit, |current| current.min(limit)));
        }
        retention
    }
}
