//! `/api/doctor`: the problems that the node has found (a Menzil extension).

use menzil_core::Right;
use menzil_node::auth::access::Owner;
use menzil_node::auth::users::Tag;

use crate::alerts::access::Access;
#[cfg(test)]
use crate::doctor::Diagnosis;
use crate::finding::{Finding, GuardedObject, KINDS_WITH_DEVICES, ObjectType, redacted_text};
use crate::http::access::topics::may_use_routing_key;
use crate::http::mqtt::mqtt_sessions::session_access;
use crate::http::prelude::*;

/// Lists current problems, each with its fix.
///
/// The node examines itself every 5 seconds. Findings about the node need the `monitoring` tag,
/// except that every user learns of an alarm. Without the tag, topic permissions apply to routing keys.
#[cfg_attr(test, utoipa::path(get, path = "/api/doctor", tag = "health",
    params(("vhost" = Option<String>, Query, description = "Omit the findings of other virtual hosts")),
    responses((status = 200, body = Diagnosis)),
))]
pub(crate) async fn diagnose(State(admin): State<Admin>, caller: Caller, query: Query) -> Reply {
    let vhost_filter = query.text("vhost");
    if let Some(name) = vhost_filter {
        caller.check_vhost_visible(&admin.node, name)?;
    }
    let report = admin.doctor.report().await.ok_or_else(|| {
        ApiError::unavailable("the node has not finished its first examination; try again")
    })?;
    let mut diagnosis = report.diagnosis(caller.has_tag(Tag::Monitoring), |vhost| {
        vhost_filter.is_none_or(|name| name.as_bytes() == vhost.as_bytes())
            && caller.can_see_vhost(vhost)
    });
    let is_monitor = caller.has_tag(Tag::Monitoring);
    run_blocking(move || {
        let user = Owner::from_identity(&admin.node.users, &caller.identity);
        diagnosis
            .findings
            .retain(|finding| is_monitor || may_read_key(&admin.node, &user, finding));
        let access = Access::new(&admin.node, &caller.identity);
        for finding in &mut diagnosis.findings {
            redact(&access, finding);
            if !is_monitor && names_foreign_session(&admin.node, &caller, finding) {
                redact_object(finding, "an MQTT session that you may not list");
            } else if !is_monitor && finding.guarded_object == Some(GuardedObject::MqttTopic) {
                redact_object(finding, "messages that were dropped for an MQTT topic");
            }
        }
        ok(&diagnosis)
    })
    .await
}

/// Removes the names of devices and fields, unless the user may read their collection.
fn redact(access: &Access, finding: &mut Finding) {
    if KINDS_WITH_DEVICES.contains(&finding.kind)
        && let Some(vhost) = &finding.vhost
        && access.may_read_collection(vhost, &finding.object) != Ok(true)
    {
        finding.text = redacted_text(&finding.object);
    }
}

/// Whether a finding names an MQTT session that `/api/mqtt/sessions` does not show to the caller.
fn names_foreign_session(node: &Node, caller: &Caller, finding: &Finding) -> bool {
    let may_see = session_access(node, caller, Tag::Monitoring);
    let is_foreign = |client_id: &String| {
        finding
            .vhost
            .as_ref()
            .and_then(|vhost| node.shards.get(vhost.as_bytes()))
            .and_then(|shard| shard.inspect(|shard| shard.view_session(client_id.as_bytes())))
            .is_none_or(|session| !may_see(&session))
    };
    (finding.object_type == ObjectType::MqttSession && is_foreign(&finding.object))
        || finding.client_id.as_ref().is_some_and(is_foreign)
}

/// The finding itself stays, because its problem can affect the caller, as blocked publishers do.
fn redact_object(finding: &mut Finding, description: &str) {
    if !matches!(
        finding.object_type,
        ObjectType::Queue | ObjectType::Exchange
    ) {
        finding.object_type = ObjectType::Node;
        finding.object = finding.vhost.clone().unwrap_or_default();
    }
    finding.connection = None;
    finding.text = format!("This problem concerns {description}.");
    finding.fix = "Ask a user with the `monitoring` tag to run `menzil doctor`.".into();
}

/// Returns whether the user's topic permissions allow the routing key that a finding names, if any.
fn may_read_key(node: &Node, user: &Owner, finding: &Finding) -> bool {
    let (Some(vhost), Some(key)) = (&finding.vhost, &finding.routing_key) else {
        return true;
    };
    let exchange = finding.object.as_bytes();
    node.shards.get(vhost.as_bytes()).is_some_and(|shard| {
        may_use_routing_key(user, &shard, exchange, key.as_bytes(), Right::Read).unwrap_or(false)
    })
}
