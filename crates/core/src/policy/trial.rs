//! Dry run of a policy: determines which policy would apply to an object if a candidate policy were
//! set.

use menzil_model::Name;
use menzil_model::fact::{PolicyDefinition, QueueDefinition};

use super::{ObjectKind, PoliciesView, Policy};

/// A candidate policy, and the existing policies of its kind: operator policies or ordinary ones.
#[derive(Clone, Debug)]
pub struct PolicyTrial {
    candidate: Policy,
    existing: Vec<Policy>,
}

/// The effect of a candidate policy on one object. Both names are `None` if neither the candidate
/// nor the policy that it replaces matches the object.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct PolicyOutcome<'a> {
    /// Whether the candidate matches the object.
    pub matches: bool,
    /// The policy that takes precedence now.
    pub before: Option<&'a Name>,
    /// The policy that would take precedence.
    pub after: Option<&'a Name>,
}

impl PoliciesView {
    /// Compares these policies with those that would result from setting `candidate`.
    pub fn trial(&self, candidate: PolicyDefinition) -> PolicyTrial {
        PolicyTrial {
            existing: self.0.policy_list(candidate.is_operator).clone(),
            candidate: Policy::new(candidate),
        }
    }
}

impl PolicyTrial {
    /// Returns the candidate policy's effect on a queue.
    pub fn of_queue(&self, queue: &QueueDefinition) -> PolicyOutcome<'_> {
        self.outcome_for_object(ObjectKind::for_queue(queue), queue.name.as_bytes())
    }

    /// Returns the candidate policy's effect on an exchange. No policy applies to the default
    /// exchange.
    pub fn of_exchange(&self, name: &Name) -> PolicyOutcome<'_> {
        if name.is_empty() {
            return PolicyOutcome::default();
        }
        self.outcome_for_object(ObjectKind::Exchange, name.as_bytes())
    }

    fn outcome_for_object(&self, kind: ObjectKind, name: &[u8]) -> PolicyOutcome<'_> {
        let is_replaced =
            |policy: &Policy| policy.definition.name == self.candidate.definition.name;
        let applies = |policy: &&Policy| policy.applies_to(kind, name);
        let candidate = Some(&self.candidate).filter(applies);
        let replaced_applies = || {
            let replaced = self.existing.iter().find(|policy| is_replaced(policy));
            replaced.as_ref().is_some_and(applies)
        };
        if candidate.is_none() && !replaced_applies() {
            return PolicyOutcome::default();
        }
        let mut matching = self.existing.iter().filter(applies);
        let before = matching.next();
        // The candidate competes with the best matching policy that it does not replace.
        let competitor = before
            .into_iter()
            .chain(matching)
            .find(|policy| !is_replaced(policy));
        let after = competitor
            .into_iter()
            .chain(candidate)
            .min_by_key(|policy| policy.precedence_sort_key());
        PolicyOutcome {
            matches: candidate.is_some(),
            before: before.map(|policy| &policy.definition.name),
            after: after.map(|policy| &policy.definition.name),
        }
    }
}
