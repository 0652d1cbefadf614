//! Setting and clearing policies, and applying them to exchanges and queues.
//!
//! An object's settings are computed when it is declared and when policies change, never per
//! message. After a change the objects that it can affect are refreshed in batches, and each keeps its old settings
//! until then. Only the policies are durable; the settings are recomputed after a restart.

use menzil_model::fact::{Destination, PolicyDefinition};
use menzil_model::{ExchangeId, Fact, Name, QueueId, Value};

use super::exchange::ensure_disk_space;
use crate::api::{Context, Effects, Log, Refusal};
use crate::policy::{
    ObjectKind, POLICIES_MAX, Pattern, Policies, PoliciesView, effective_queue_settings,
    queue_settings_with_warnings,
};
use crate::queue::Overflow;
use crate::retention::Retention;
use crate::shard::monitoring::Monitoring;
use crate::shard::publish::PendingEntries;
use crate::shard::{Queues, Shard, ShardSettings};
use crate::topology::Topology;

/// The maximum number of queues and exchanges whose settings are recomputed in one call.
const OBJECTS_PER_CALL: usize = 500;

/// The relative cost of a policy pattern that needs regex backtracking. Such a pattern can be much
/// slower to match, so each one reduces how many queues and exchanges get new policies per call.
const BACKTRACKING_COST: usize = 8;
const OBJECTS_PER_CALL_MIN: usize = 10;
/// After changes with more patterns than this, a refresh applies to all objects.
const CHANGED_PATTERNS_MAX: usize = 32;

/// The maximum number of entries that a length limit drops in one call. A publish may drop this
/// many in addition to the entries that make room for its own message.
pub(crate) const DROPS_PER_CALL_MAX: usize = 10_000;

/// The queues and exchanges whose settings have not been recomputed since policies changed.
#[derive(Debug, Default)]
pub(crate) struct PolicyRefresh {
    remaining: Vec<Destination>,
    /// Whether policies have changed and `remaining` must be rebuilt.
    is_list_outdated: bool,
    /// The old and new patterns of the changed policies, if only objects that match one need the refresh.
    changed_patterns: Option<Vec<Pattern>>,
}

impl PolicyRefresh {
    /// Whether the list of objects to refresh is empty. Unlike [`Self::is_up_to_date`], this
    /// ignores a policy change for which the list has not been built yet.
    pub(crate) fn is_done(&self) -> bool {
        self.remaining.is_empty()
    }

    /// Schedules a refresh of all objects after a policy change.
    pub(crate) fn start(&mut self) {
        self.is_list_outdated = true;
        self.changed_patterns = None;
    }

    /// Returns the patterns whose objects still need the refresh, or `None` if all objects do.
    fn take_changed_patterns(&mut self) -> Option<Vec<Pattern>> {
        let patterns = self.changed_patterns.take();
        if self.is_up_to_date() {
            Some(Vec::new())
        } else {
            patterns
        }
    }

    /// Whether the current policies have been applied to every queue and exchange.
    pub(crate) fn is_up_to_date(&self) -> bool {
        self.remaining.is_empty() && !self.is_list_outdated
    }

    /// Rebuilds the list of objects to refresh from all exchanges and all queues that clients can
    /// see.
    pub(crate) fn list_objects_to_refresh(&mut self, topology: &Topology, queues: &Queues) {
        let exchanges = topology
            .exchanges()
            .map(|exchange| exchange.id)
            .map(Destination::Exchange);
        let queues = queues
            .by_id
            .iter_non_dormant()
            .filter(|queue| queue.role.is_visible_to_clients())
            .map(|queue| Destination::Queue(queue.definition.id));
        let mut objects: Vec<_> = queues.chain(exchanges).collect();

        // Popping from the end applies the policies to exchanges before queues, oldest first.
        objects.sort_unstable_by(|a, b| b.cmp(a));
        *self = Self {
            remaining: objects,
            is_list_outdated: false,
            changed_patterns: None,
        };
    }
}

/// The parts of a shard that apply the policies to exchanges and queues.
pub(crate) struct PolicyApplier<'a> {
    queues: &'a mut Queues,
    topology: &'a mut Topology,
    policy_refresh: &'a mut PolicyRefresh,
    monitoring: &'a mut Monitoring,
    policies: &'a Policies,
    settings: &'a ShardSettings,
}

impl Shard {
    #[inline]
    pub(crate) fn policy_applier(&mut self) -> PolicyApplier<'_> {
        PolicyApplier {
            queues: &mut self.queues,
            topology: &mut self.topology,
            policy_refresh: &mut self.policy_refresh,
            monitoring: &mut self.monitoring,
            policies: &self.policies,
            settings: &self.settings,
        }
    }

    /// Sets a policy, replacing any of the same name, and returns the journal index to wait for. It
    /// applies immediately to new objects and gradually to existing ones; see
    /// [`Shard::is_applying_policies`].
    pub fn set_policy(
        &mut self,
        now: u64,
        policy: PolicyDefinition,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> Result<u64, Refusal> {
        let current = self.policies.find(&policy.name, policy.is_operator);
        if current == Some(&policy) {
            return Ok(self.topology_index);
        }
        if current.is_none() && self.policies.count(policy.is_operator) >= POLICIES_MAX {
            return Err(Refusal::LimitReached {
                what: "policies",
                limit: POLICIES_MAX as u64,
            });
        }

        let mut cx = Context { now, log, effects };
        ensure_disk_space(&mut cx, true, &policy.definition)?;
        let name = policy.name.clone();
        let is_operator = policy.is_operator;
        Ok(self.change_policy(&mut cx, &name, is_operator, Fact::PolicySet(policy)))
    }

    /// Clears a policy. Returns the journal index to wait for, or `None` if there is no such
    /// policy.
    pub fn clear_policy(
        &mut self,
        now: u64,
        name: &Name,
        is_operator: bool,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> Option<u64> {
        self.policies.find(name, is_operator)?;
        let mut cx = Context { now, log, effects };
        let fact = Fact::PolicyCleared {
            name: name.clone(),
            is_operator,
        };
        Some(self.change_policy(&mut cx, name, is_operator, fact))
    }

    /// Stores the fact that sets or clears the named policy, and begins the refresh.
    fn change_policy(
        &mut self,
        cx: &mut Context<'_>,
        name: &Name,
        is_operator: bool,
        fact: Fact,
    ) -> u64 {
        let pending_patterns = self.policy_refresh.take_changed_patterns();
        let old_pattern = self.policies.pattern_of(name, is_operator).cloned();
        let index = self.journal_and_apply(cx, fact, true);
        let new_pattern = self.policies.pattern_of(name, is_operator).cloned();

        let refresh = &mut self.policy_refresh;
        refresh.list_objects_to_refresh(&self.topology, &self.queues);
        if let Some(mut patterns) = pending_patterns {
            patterns.extend(old_pattern.into_iter().chain(new_pattern));
            // The size of a batch does not allow for further expensive patterns.
            if patterns.len() <= CHANGED_PATTERNS_MAX
                && !patterns.iter().any(Pattern::needs_backtracking)
            {
                refresh.changed_patterns = Some(patterns);
            }
        }
        index
    }

    /// Whether the pending refresh can change the object's settings.
    fn needs_policy_refresh(&self, object: Destination) -> bool {
        let Some(patterns) = &self.policy_refresh.changed_patterns else {
            return true;
        };
        let name = match object {
            Destination::Exchange(id) => self
                .topology
                .exchange_by_id(id)
                .map(|exchange| &exchange.name),
            Destination::Queue(id) => self
                .queues
                .by_id
                .get(&id)
                .map(|queue| &queue.definition.name),
        };
        name.is_some_and(|name| {
            patterns
                .iter()
                .any(|pattern| pattern.is_match(name.as_bytes()))
        })
    }

    /// Returns the queue's name if these policies would lower a length limit that drops its
    /// messages.
    #[doc(hidden)]
    pub fn queue_name_if_limit_lowered(
        &self,
        id: QueueId,
        policies: &PoliciesView,
    ) -> Option<Name> {
        let queue = self.queues.by_id.get(&id)?;
        let settings = effective_queue_settings(&queue.definition, &policies.0);
        let old_settings = &queue.settings;
        // A limit also counts as lower if the queue did not drop messages on overflow before.
        let is_lower = |new: Option<u64>, current: Option<u64>| {
            new.is_some_and(|new| {
                old_settings.overflow != Overflow::DropHead
                    || current.is_none_or(|current| new < current)
            })
        };
        let is_limit_lowered = settings.overflow == Overflow::DropHead
            && (is_lower(settings.length_max, old_settings.length_max)
                || is_lower(settings.bytes_max, old_settings.bytes_max));
        is_limit_lowered.then(|| queue.definition.name.clone())
    }

    /// Whether a policy change is still being applied. If so, [`Shard::expire`] must be called to
    /// continue the work.
    pub fn is_applying_policies(&self) -> bool {
        !self.policy_refresh.is_done()
    }

    /// Returns the regular policies and then the operator policies, each in matching order.
    pub fn policies(&self) -> impl Iterator<Item = &PolicyDefinition> {
        self.policies.all()
    }

    /// Applies the current policies to the next batch of queues and exchanges, and enforces their
    /// new limits.
    pub(crate) fn apply_policies(&mut self, cx: &mut Context<'_>) {
        if self.policy_refresh.is_done() {
            return;
        }

        let mut has_changed = false;
        for _ in 0..policy_refresh_batch_size(&self.policies) {
            match self.policy_refresh.remaining.pop() {
                None => break,
                Some(object) if !self.needs_policy_refresh(object) => {}
                Some(Destination::Exchange(id)) => {
                    self.policy_applier().apply_policies_to_exchange(id);
                }
                Some(Destination::Queue(id)) => {
                    has_changed |= self.queues.apply_policies_to_queue(
                        &self.policies,
                        &mut self.monitoring,
                        cx.now,
                        id,
                    );
                    // The policy may have given the queue an expiry. The queue's users must then be
                    // journaled, and the queue must be kept from expiring if one of its readers can
                    // no longer log in.
                    self.journal_queue_users(id, cx.log);
                    self.hold_for_outdated_logins(id, cx.log);
                    self.drop_overflow(cx, id, DROPS_PER_CALL_MAX);
                    if self.has_entries_to_drop(id) {
                        // The queue is still over its limit, so the next call continues with it.
                        self.policy_refresh.remaining.push(Destination::Queue(id));
                        break;
                    }
                }
            }
        }

        if has_changed {
            // Cached routes depend on the queues' limits and TTLs, and dead letters may have new ones.
            self.topology.reroute_all();
        }
    }

    /// Whether the queue must drop at least one more entry to meet its length limit.
    fn has_entries_to_drop(&self, id: QueueId) -> bool {
        let entries_max = 1;
        self.queues
            .find_overflow_entries(&self.clients, id, &PendingEntries::default(), entries_max)
            .is_some()
    }
}

impl PolicyApplier<'_> {
    /// Applies the current policies to at most `count` queues and exchanges, without enforcing
    /// their limits.
    pub(crate) fn refresh_object_settings(&mut self, now: u64, count: usize) {
        if self.policy_refresh.is_list_outdated {
            self.policy_refresh
                .list_objects_to_refresh(self.topology, self.queues);
        }
        for _ in 0..count {
            match self.policy_refresh.remaining.pop() {
                None => break,
                Some(Destination::Exchange(id)) => self.apply_policies_to_exchange(id),
                Some(Destination::Queue(id)) => {
                    self.queues
                        .apply_policies_to_queue(self.policies, self.monitoring, now, id);
                }
            }
        }
    }

    /// Applies the policies to all queues and exchanges after recovery, before any client is
    /// served.
    pub(crate) fn apply_policies_after_recovery(&mut self, now: u64) {
        self.refresh_object_settings(now, usize::MAX);
        // Queues may be over their length limits: unacknowledged entries are ready again, and a
        // crash may have interrupted the enforcement of a limit. Sessions are trimmed by
        // `start_serving`, because a refresh would replace their limits by those of a policy.
        let mut objects: Vec<_> = self
            .queues
            .by_id
            .iter_non_dormant()
            .filter(|queue| {
                queue.role.is_visible_to_clients()
                    && queue.settings.overflow == Overflow::DropHead
                    && queue.is_over_length_limit()
            })
            .map(|queue| Destination::Queue(queue.definition.id))
            .collect();
        objects.sort_unstable_by(|a, b| b.cmp(a));
        self.policy_refresh.remaining = objects;
        self.policy_refresh.changed_patterns = None;
    }

    pub(crate) fn apply_policies_to_exchange(&mut self, id: ExchangeId) {
        let Some(exchange) = self.topology.exchange_by_id(id) else {
            return;
        };
        // Policies do not apply to the default exchange.
        if exchange.name.is_empty() {
            return;
        }

        let exchange = exchange.clone();
        let name = exchange.name.as_bytes();
        let policy_values = self.policies.effective_values_or_warn(
            ObjectKind::Exchange,
            name,
            self.monitoring.warnings_mut(),
        );
        let alternate = policy_values
            .iter()
            .find(|policy| policy.key.name == "alternate-exchange");
        let alternate = match alternate.map(|policy| policy.value) {
            Some(Value::LongString(name)) => Name::new(name),
            _ => None,
        };
        let retention = Retention::with_policies(&exchange, &policy_values);
        self.topology.set_alternate_exchange(id, alternate);
        let arguments = policy_values
            .iter()
            .filter_map(|policy| Some((policy.key.exchange_argument_name()?, policy.value)));
        self.topology.set_matching_arguments(id, arguments);
        self.queues
            .set_retention_limits(self.settings, self.topology, &exchange, retention);
    }
}

impl Queues {
    /// Recomputes a queue's settings. Returns true if they changed.
    fn apply_policies_to_queue(
        &mut self,
        policies: &Policies,
        monitoring: &mut Monitoring,
        now: u64,
        id: QueueId,
    ) -> bool {
        let Some(queue) = self.by_id.get_mut(&id) else {
            return false;
        };
        let settings =
            queue_settings_with_warnings(&queue.definition, policies, monitoring.warnings_mut());
        if *queue.settings == settings {
            return false;
        }
        if queue.settings.dead_letters != settings.dead_letters {
            monitoring.record_new_dead_letter_route(id);
        }
        if queue.settings.expires != settings.expires {
            // The new expiry period starts now, as in RabbitMQ.
            queue.unused_since = now;
        }
        queue.settings = settings.into();
        queue.update_controls(now);
        self.schedule_queue(id);
        true
    }
}

/// Returns how many queues and exchanges one call applies the policies to.
pub(crate) fn policy_refresh_batch_size(policies: &Policies) -> usize {
    let cost = 1 + BACKTRACKING_COST * policies.backtracking_pattern_count();
    (OBJECTS_PER_CALL / cost).max(OBJECTS_PER_CALL_MIN)
}
