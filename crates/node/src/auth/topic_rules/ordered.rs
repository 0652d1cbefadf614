//! The rules that a dynamic security file gives one client.

use bytes::Bytes;
use menzil_base::dynamic_security::{
    DynamicSecurity, Operation, Rule, SHARED_SUBSCRIPTION_PREFIX, Topic,
};
use menzil_base::topic_pattern::{Pattern, Substitution};
use menzil_core::ordered_rules::{OrderedRule, OrderedRules, Target};

/// The command topics of Mosquitto's dynamic security plugin. Commands contain passwords, and
/// Menzil does not execute them, so nobody may publish to these topics.
const CONTROL_TOPICS: Bytes = Bytes::from_static(b"$CONTROL/#");

const ALLOW: bool = true;
const DENY: bool = false;

/// Returns the rules for one client, in the order in which they apply. `user` is `None` for an
/// anonymous client.
///
/// `has_other_rules` says whether there is also an ACL file or `mqtt_topics`. Those rules restrict
/// topics instead of filters, so any filter without a rule here is then allowed.
pub(super) fn rules_for_client(
    file: &DynamicSecurity,
    client_id: &[u8],
    user: Option<&[u8]>,
    has_other_rules: bool,
) -> OrderedRules {
    let mut rules = OrderedRules::default();
    let mut add = |operation, target, allows| {
        let list = match operation {
            Operation::Send => &mut rules.send,
            Operation::Receive => &mut rules.receive,
            Operation::Subscribe => &mut rules.subscribe,
            Operation::Unsubscribe => &mut rules.unsubscribe,
        };
        list.push(OrderedRule { target, allows });
    };
    add(Operation::Send, Target::Pattern(CONTROL_TOPICS), DENY);

    let client = user.and_then(|user| file.clients.get(user));
    let is_listed_or_anonymous = client.is_some() || user.is_none();
    if client.is_some_and(|client| client.is_disabled) {
        for operation in [Operation::Send, Operation::Receive, Operation::Subscribe] {
            add(operation, Target::All, DENY);
        }
    } else if is_listed_or_anonymous {
        for rule in file.rules_for_user(client) {
            if let Some(target) = target_of(rule, client_id, user) {
                add(rule.operation, target, rule.allows);
            }
        }
        for operation in &file.allowed_by_default {
            add(*operation, Target::All, ALLOW);
        }
    }
    if has_other_rules {
        add(Operation::Subscribe, Target::All, ALLOW);
        add(Operation::Unsubscribe, Target::All, ALLOW);
    }
    rules
}

fn target_of(rule: &Rule, client_id: &[u8], user: Option<&[u8]>) -> Option<Target> {
    let substitute = |pattern: &Pattern| match pattern.substitute(client_id, user) {
        Substitution::Exact(filter) => Some(filter),
        // A widened filter matches more than intended, so it may deny but not allow.
        Substitution::Widened(filter) => (!rule.allows).then_some(filter),
        Substitution::NoUser => None,
    };
    Some(match &rule.topic {
        Topic::Pattern(pattern) => Target::Pattern(substitute(pattern)?),
        Topic::SharedPattern(pattern) => Target::Pattern(
            [SHARED_SUBSCRIPTION_PREFIX.as_bytes(), &substitute(pattern)?]
                .concat()
                .into(),
        ),
        Topic::Literal(text) => Target::Literal(Bytes::copy_from_slice(text.as_bytes())),
        Topic::Wildcards => Target::Wildcards,
    })
}
