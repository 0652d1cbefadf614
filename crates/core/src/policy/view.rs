//! A snapshot of the policies, so that patterns can be matched without blocking the shard.

use menzil_model::fact::{PolicyDefinition, QueueDefinition};
use menzil_model::{Name, Table, TableBuilder};

use super::{ObjectKind, Policies, Policy};

/// The policies of a virtual host at one moment.
#[derive(Clone, Debug)]
pub struct PoliciesView(pub(crate) Policies);

/// The policies that apply to one object.
#[derive(Clone, Debug, Default)]
pub struct Applied {
    /// The first policy that matches.
    pub policy: Option<Name>,
    /// The first operator policy that matches.
    pub operator_policy: Option<Name>,
    /// The effective definition, before it is merged with the object's arguments.
    pub definition: Table,
}

impl PoliciesView {
    /// Replaces or removes an ordinary policy in this snapshot only.
    #[doc(hidden)]
    pub fn replace(&mut self, name: &Name, policy: Option<PolicyDefinition>) {
        if let Some(policy) = policy {
            self.0.set(policy);
        } else {
            let is_operator = false;
            self.0.remove(name, is_operator);
        }
    }

    /// Returns the policies that apply to a queue.
    pub fn of_queue(&self, queue: &QueueDefinition) -> Applied {
        self.applied_policies(ObjectKind::for_queue(queue), queue.name.as_bytes())
    }

    /// Returns the policies that apply to an exchange. No policy applies to the default exchange.
    pub fn of_exchange(&self, name: &Name) -> Applied {
        if name.is_empty() {
            return Applied::default();
        }
        self.applied_policies(ObjectKind::Exchange, name.as_bytes())
    }

    /// Returns the names of the first policy that matches a queue and of the policies that it
    /// inherits from. `is_operator` selects operator policies or ordinary ones.
    #[doc(hidden)]
    pub fn policy_names_for_queue(&self, queue: &QueueDefinition, is_operator: bool) -> Vec<&Name> {
        self.policy_names(
            ObjectKind::for_queue(queue),
            queue.name.as_bytes(),
            is_operator,
        )
    }

    /// As [`PoliciesView::policy_names_for_queue`], for an exchange.
    #[doc(hidden)]
    pub fn policy_names_for_exchange(&self, name: &Name, is_operator: bool) -> Vec<&Name> {
        if name.is_empty() {
            return Vec::new();
        }
        self.policy_names(ObjectKind::Exchange, name.as_bytes(), is_operator)
    }

    fn policy_names(&self, kind: ObjectKind, name: &[u8], is_operator: bool) -> Vec<&Name> {
        let mut names = Vec::new();
        let policies = self.0.policy_list(is_operator).iter();
        for policy in policies.filter(|policy| policy.applies_to(kind, name)) {
            names.push(&policy.definition.name);
            if !policy.is_layered {
                break;
            }
        }
        names
    }

    fn applied_policies(&self, kind: ObjectKind, name: &[u8]) -> Applied {
        let first_matching_name = |list: &[Policy]| {
            let found = list.iter().find(|policy| policy.applies_to(kind, name));
            found.map(|policy| policy.definition.name.clone())
        };
        let definition = self
            .0
            .effective_values(kind, name)
            .into_iter()
            .fold(TableBuilder::new(), |table, effective| {
                table.field(effective.key.name, effective.value)
            });
        Applied {
            policy: first_matching_name(&self.0.ordinary),
            operator_policy: first_matching_name(&self.0.operator_policies),
            definition: definition.build(),
        }
    }
}
