//! A policy that is set and cleared during a run, and the check that its changes survive restarts.

use menzil_core::Shard;
use menzil_model::fact::{ApplyTo, PolicyDefinition};
use menzil_model::table::TableBuilder;
use menzil_model::{Name, Value};

/// The name of the policy.
pub(crate) const POLICY: &str = "limit";

/// Builds the policy, which limits the length of queue `q0`.
pub(crate) fn policy(length_max: u64) -> PolicyDefinition {
    let value = Value::I64(i64::try_from(length_max).unwrap_or(i64::MAX));
    PolicyDefinition {
        name: Name::from(POLICY),
        is_operator: false,
        pattern: b"^q0$".to_vec(),
        apply_to: ApplyTo::Queues,
        priority: 0,
        definition: TableBuilder::new().field("max-length", value).build(),
    }
}

/// Returns the length limit of the shard's policy, if it is set.
pub(crate) fn length_limit(shard: &Shard) -> Option<u64> {
    let policy = shard
        .policies()
        .find(|policy| policy.name.as_bytes() == POLICY.as_bytes())?;
    let value = policy.definition.find(b"max-length")?;
    u64::try_from(value.as_integer()?).ok()
}

/// The history of policy changes.
#[derive(Clone, Debug, Default)]
pub(crate) struct PolicyLog {
    /// The last limit that was committed and acknowledged to the operator.
    acknowledged: Option<u64>,
    /// Uncommitted changes, each with its record index.
    pending: Vec<(u64, Option<u64>)>,
}

impl PolicyLog {
    /// Records a change that the node has executed.
    pub(crate) fn record_change(&mut self, index: u64, limit: Option<u64>) {
        self.pending.push((index, limit));
    }

    /// Marks the changes up to index `committed` as acknowledged.
    pub(crate) fn record_commit(&mut self, committed: u64) {
        while let Some((index, limit)) = self.pending.first().copied() {
            if index > committed {
                return;
            }
            self.acknowledged = limit;
            self.pending.remove(0);
        }
    }

    /// Checks that the recovered limit is the last acknowledged one or a later one. After a real
    /// restart, it becomes the current limit.
    pub(crate) fn audit(
        &mut self,
        found: Option<u64>,
        is_real_restart: bool,
    ) -> Result<(), String> {
        let is_known =
            self.acknowledged == found || self.pending.iter().any(|(_, limit)| *limit == found);
        if !is_known {
            return Err(format!(
                "the policy says {found:?}, and should say {self:?}"
            ));
        }
        if is_real_restart {
            self.acknowledged = found;
            self.pending.clear();
        }
        Ok(())
    }
}
