//! Keeps a policy away from shared subscriptions unless its creator may read every MQTT topic.
//!
//! Invariant: the effect of a policy on exchanges and on other queues never changes here.

use menzil_base::log;
use menzil_core::{PolicyReach, policy_creator};
use menzil_model::fact::{ApplyTo, PolicyDefinition};

use crate::access::{Denial, Owner};
use crate::driver::Node;
use crate::driver::shard_driver::ShardDriver;

/// Records the creator of a policy that is about to be set, or makes it skip shared subscriptions.
pub fn attribute(node: &Node, shard: &ShardDriver, owner: &Owner, policy: &mut PolicyDefinition) {
    if owner.is_administrator() || !node.has_feature_level(3) || !can_affect_backlogs(policy) {
        return;
    }
    let creator = owner.creator().and_then(|creator| {
        owner.check_reads_all_backlogs(shard.name.as_bytes(), &policy.pattern)?;
        Ok(creator)
    });
    match creator {
        Ok(creator) => policy_creator::set(policy, creator.as_deref()),
        Err(why) => {
            policy_creator::skip_shared(policy);
            log_skip(shard, policy, &why);
        }
    }
}

/// Applies the current rights of the creators to the policies of a virtual host.
pub fn review(node: &Node, shard: &ShardDriver) {
    let owned: Vec<PolicyDefinition> = shard.inspect(|shard| {
        shard
            .policies()
            .filter(|policy| policy_creator::of(policy).is_some())
            .cloned()
            .collect()
    });
    let mut has_changed = false;
    for policy in &owned {
        let creator = Owner::stored(&node.users, policy_creator::of(policy));
        if !creator.is_administrator()
            && let Err(why) =
                creator.check_reads_all_backlogs(shard.name.as_bytes(), &policy.pattern)
        {
            shard.skip_shared_subscriptions(node, policy);
            log_skip(shard, policy, &why);
            has_changed = true;
        }
    }
    if has_changed {
        shard.finish_policies(node);
    }
}

fn can_affect_backlogs(policy: &PolicyDefinition) -> bool {
    matches!(
        policy.apply_to,
        ApplyTo::All | ApplyTo::Queues | ApplyTo::ClassicQueues
    ) && PolicyReach::of(policy).queues
        && Owner::can_match_backlogs(&policy.pattern)
}

fn log_skip(shard: &ShardDriver, policy: &PolicyDefinition, why: &Denial) {
    log::warn(
        "a policy does not apply to MQTT shared subscriptions",
        &[
            ("virtual_host", &shard.name),
            ("policy", &policy.name),
            ("why", &why.to_string()),
        ],
    );
}
