//! The feature level of each argument of a queue, an exchange, a binding or a consumer.
//!
//! A member of a cluster that does not know an argument would ignore it once it leads the virtual
//! host. A new object is therefore refused an argument that some member cannot apply.

use menzil_model::{Name, Table};

use crate::api::{Object, Refusal};
use crate::feature_level::{self, RELEASE_0_2, RELEASE_0_4, Unsupported};

const ARGUMENT_LEVELS: &[(&str, u32)] = &[
    ("alternate-exchange", RELEASE_0_2),
    ("atomic-routing", RELEASE_0_2),
    ("hash-header", RELEASE_0_2),
    ("hash-property", RELEASE_0_2),
    ("x-consumer-disconnected-timeout", RELEASE_0_2),
    ("x-consumer-timeout", RELEASE_0_2),
    ("x-dead-letter-exchange", RELEASE_0_2),
    ("x-dead-letter-routing-key", RELEASE_0_2),
    ("x-dead-letter-strategy", RELEASE_0_2),
    ("x-deduplication", RELEASE_0_2),
    ("x-deduplication-age", RELEASE_0_2),
    ("x-deduplication-header", RELEASE_0_2),
    ("x-deduplication-size", RELEASE_0_2),
    ("x-delayed", RELEASE_0_2),
    ("x-delayed-retry-max", RELEASE_0_2),
    ("x-delayed-retry-min", RELEASE_0_2),
    ("x-delayed-retry-type", RELEASE_0_2),
    ("x-delayed-type", RELEASE_0_2),
    ("x-delivery-limit", RELEASE_0_2),
    ("x-delivery-rate", RELEASE_0_4),
    ("x-empty-matches-any", RELEASE_0_2),
    ("x-expires", RELEASE_0_2),
    ("x-group-header", RELEASE_0_2),
    ("x-initial-cluster-size", RELEASE_0_2),
    ("x-match", RELEASE_0_2),
    ("x-max-age", RELEASE_0_2),
    ("x-max-in-memory-bytes", RELEASE_0_2),
    ("x-max-in-memory-length", RELEASE_0_2),
    ("x-max-length", RELEASE_0_2),
    ("x-max-length-bytes", RELEASE_0_2),
    ("x-max-priority", RELEASE_0_2),
    ("x-max-unacked", RELEASE_0_4),
    ("x-max-weight", RELEASE_0_2),
    ("x-member-placement-tag", RELEASE_0_2),
    ("x-menzil-message-ids", RELEASE_0_2),
    // Releases before 0.4.0 ignore the next two, as RabbitMQ does. `menzil consume` and the client
    // library always send them, so a refusal would stop those consumers during an upgrade.
    ("x-menzil-nack-on-close", RELEASE_0_2),
    ("x-menzil-stream-id", RELEASE_0_2),
    ("x-message-ttl", RELEASE_0_2),
    ("x-overflow", RELEASE_0_2),
    ("x-priority", RELEASE_0_2),
    ("x-queue-leader-locator", RELEASE_0_2),
    ("x-queue-master-locator", RELEASE_0_2),
    ("x-queue-mode", RELEASE_0_2),
    ("x-queue-type", RELEASE_0_2),
    ("x-queue-version", RELEASE_0_2),
    ("x-quorum-initial-group-size", RELEASE_0_2),
    ("x-recent-history-length", RELEASE_0_2),
    ("x-replay-from", RELEASE_0_2),
    ("x-retain-age", RELEASE_0_2),
    ("x-retain-bytes", RELEASE_0_2),
    ("x-retain-messages", RELEASE_0_2),
    ("x-single-active-consumer", RELEASE_0_2),
    ("x-stream-consumer-name", RELEASE_0_2),
    ("x-stream-filter", RELEASE_0_2),
    ("x-stream-filter-size-bytes", RELEASE_0_2),
    ("x-stream-match-unfiltered", RELEASE_0_2),
    ("x-stream-max-segment-size-bytes", RELEASE_0_2),
    ("x-stream-offset", RELEASE_0_2),
];

/// Fails if an argument needs a higher feature level than `cluster_level`.
pub(crate) fn check_argument_levels(
    arguments: &Table,
    cluster_level: u32,
) -> Result<(), Unsupported> {
    let used = arguments.fields().filter_map(|(name, _)| {
        ARGUMENT_LEVELS
            .iter()
            .copied()
            .find(|(known, _)| known.as_bytes() == name)
    });
    feature_level::check(used, cluster_level)
}

impl Unsupported {
    /// Returns the refusal of an argument of `object`.
    pub(crate) fn into_refusal(self, object: Object) -> Refusal {
        Refusal::InvalidArgument {
            object,
            argument: Name::from(self.name),
            reason: self.reason(),
        }
    }
}

/// Whether the argument has a feature level.
#[cfg(test)]
pub(crate) fn has_level(name: &str) -> bool {
    ARGUMENT_LEVELS.iter().any(|(known, _)| *known == name)
}

#[cfg(test)]
mod tests {
    use menzil_model::{TableBuilder, Value};

    use super::*;

    #[test]
    fn an_argument_is_refused_by_name_below_its_level() {
        for &(name, level) in ARGUMENT_LEVELS {
            let arguments = TableBuilder::new()
                .field("x-unknown", Value::Bool(true))
                .field(name, Value::Bool(true))
                .build();
            assert_eq!(check_argument_levels(&arguments, level), Ok(()));
            assert_eq!(
                check_argument_levels(&arguments, level - 1),
                Err(Unsupported { name, level })
            );
        }
    }
}
