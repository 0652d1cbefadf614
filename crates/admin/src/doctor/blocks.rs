//! Names the backlogs and the quota that block publishers in a virtual host.

use menzil_core::{
    AbandonedSessions, BacklogKind, BacklogName, BlockedBacklog, QuotaUsage, Resource,
};
use menzil_model::{Name, text_of};
use menzil_node::metadata::catalog::Limits;
use menzil_node::resources::monitor::fullest_follower;

use super::Host;
use super::finding::{Finding, GuardedObject, Kind, ObjectType};
use super::queues::controls;
use super::report::Report;
use super::words::{format_count, format_size, quoted, vhost_option};

pub(super) fn examine(host: &Host<'_>, report: &mut Report) {
    let blocks = host.shard.block_report();
    if let Some(quota) = &blocks.quota
        && (quota.is_reached || quota.used_bytes > quota.bytes_max / 5 * 4)
    {
        let mut finding = quota_finding(&host.shard.name, quota);
        if let Some((backlog, _)) = &quota.largest {
            add_control(&mut finding, host, backlog);
        }
        report.add(host.audience(), finding);
    }
    if let Some(sessions) = blocks.abandoned_sessions {
        report.add(host.audience(), session_finding(&host.shard.name, sessions));
    }
    for blocked in &blocks.largest {
        let mut finding = backlog_finding(blocked, blocks.blocked_count);
        if let Some(name) = fullest_follower(host.node, host.shard, blocked.resource) {
            finding.text = format!(
                "{} The replica on node {} is closest to its limit.",
                finding.text,
                quoted(name)
            );
        }
        add_control(&mut finding, host, &blocked.cause);
        report.add(host.audience(), finding);
    }
}

/// Adds the delivery control that keeps the backlog's messages waiting, because more consumers
/// would then not help.
fn add_control(finding: &mut Finding, host: &Host<'_>, backlog: &BacklogName) {
    let name = &backlog.name;
    if backlog.kind == BacklogKind::Queue
        && let Some(queue) = host
            .shard
            .inspect(|shard| shard.view_queue(name.as_bytes()))
        && let Some(control) = controls::explain(host, &queue)
    {
        finding.text = format!(
            "{} Queue {} cannot drain faster. {}.",
            finding.text,
            quoted(name),
            control.cause
        );
        finding.fix = format!("{}. Otherwise: {}", control.remedy, finding.fix);
    }
}

fn quota_finding(vhost: &Name, quota: &QuotaUsage) -> Finding {
    let (kind, outcome) = if quota.is_reached {
        (Kind::PublishersBlocked, "Its publishers are blocked")
    } else {
        (
            Kind::LowLimit,
            "At the limit, its publishers will be blocked",
        )
    };
    let largest = match &quota.largest {
        Some((backlog, bytes)) if *bytes > 0 => {
            // The finding is also shown to users who may not list MQTT clients.
            let name = if backlog.kind == BacklogKind::Session {
                "an MQTT session".to_owned()
            } else {
                backlog.describe(|name| quoted(name))
            };
            format!(
                " Its largest backlog is {name}, with {}.",
                format_size(*bytes)
            )
        }
        Some(_) | None => String::new(),
    };
    let text = format!(
        "Virtual host {} holds {} of messages, and its limit `max-bytes` is {}. {outcome}.{largest}",
        quoted(vhost),
        format_size(quota.used_bytes),
        format_size(quota.bytes_max)
    );
    let fix = format!(
        "Consume its largest queues, delete unused MQTT sessions or retained messages, lower the retention of its streams, \
         check the databases of its collections, or raise the limit: `menzil ctl declare vhost_limit{} \
         name=max-bytes value=N`. Messages that wait for a retry or a delay count too.",
        vhost_option(vhost)
    );
    Finding::new(kind, Limits::BYTES, text, fix).serious_if(quota.is_reached)
}

fn session_finding(vhost: &Name, sessions: AbandonedSessions) -> Finding {
    let resource = match sessions.resource {
        Some(Resource::Disk) => "the remaining disk space",
        Some(Resource::Memory) => "the remaining memory",
        None => "space beyond `max-bytes`",
    };
    let text = format!(
        "Clients have created and left {}, which take about {} of {resource}. Their users can \
         resume sessions, but create no more durable ones.",
        format_count(sessions.count, "MQTT session"),
        format_size(sessions.bytes)
    );
    let fix = format!(
        "`menzil ctl list_mqtt_sessions{option}` shows the sessions. Give their clients fixed \
         identifiers or clean sessions. `menzil ctl delete_mqtt_sessions{option} --away-seconds N` \
         deletes the unused ones with their messages, and `mqtt_session_expiry_max` makes future \
         ones expire.",
        option = vhost_option(vhost)
    );
    Finding::new(Kind::PublishersBlocked, "new MQTT sessions", text, fix).serious_if(true)
}

fn backlog_finding(blocked: &BlockedBacklog, blocked_count: u64) -> Finding {
    let quote = |name: &Name| quoted(name);
    let resource = match blocked.resource {
        Resource::Disk => "disk space",
        Resource::Memory => "memory",
    };
    let cause = blocked.cause.describe(quote);
    let subject = if blocked.cause == blocked.backlog {
        "it".to_owned()
    } else {
        format!("its messages go on to {cause}, which")
    };
    let forwarded = if blocked.holds_back_forwarded {
        " Any dead letters for it wait in their queues, where they count as unacknowledged, until it \
         shrinks."
    } else {
        ""
    };
    let others = match blocked_count {
        0 | 1 => String::new(),
        count => format!(
            " In this virtual host, {} are blocked.",
            format_count(count, "backlog")
        ),
    };
    // Only the recent growth of a group is measured, and often only that of a collection.
    let amount = if blocked.cause.kind == BacklogKind::OfflineSessions {
        "by about"
    } else if blocked.cause.kind == BacklogKind::Collection {
        "to at least"
    } else {
        "to about"
    };
    let text = format!(
        "Publishers to {} are blocked, because {resource} is low and {subject} has grown {amount} \
         {}.{forwarded}{others}",
        blocked.backlog.describe(quote),
        format_size(blocked.bytes)
    );
    let fix = format!(
        "Add {resource}, or reduce {cause}. {} Publishing then resumes by itself. If several backlogs \
         are blocked, begin with the largest, which may be in another virtual host.",
        how_to_reduce(blocked.cause.kind)
    );
    let object_type = match blocked.backlog.kind {
        BacklogKind::Queue | BacklogKind::Stream | BacklogKind::SharedSubscription => {
            ObjectType::Queue
        }
        BacklogKind::Session => ObjectType::MqttSession,
        BacklogKind::Exchange => ObjectType::Exchange,
        BacklogKind::Collection | BacklogKind::Retained | BacklogKind::OfflineSessions => {
            ObjectType::Node
        }
    };
    let object = if blocked.backlog.kind == BacklogKind::Retained {
        "retained messages".to_owned()
    } else if blocked.backlog.kind == BacklogKind::OfflineSessions {
        format!("offline MQTT sessions with {}", blocked.backlog.name)
    } else {
        text_of(blocked.backlog.name.as_bytes())
    };
    Finding {
        object_type,
        guarded_object: (blocked.backlog.kind == BacklogKind::Collection)
            .then_some(GuardedObject::Collection),
        client_id: (blocked.cause.kind == BacklogKind::Session)
            .then(|| text_of(blocked.cause.name.as_bytes())),
        ..Finding::new(Kind::PublishersBlocked, &object, text, fix).serious_if(true)
    }
}

fn how_to_reduce(kind: BacklogKind) -> &'static str {
    match kind {
        BacklogKind::Queue | BacklogKind::SharedSubscription => {
            "Check that its consumers acknowledge, and that no pause or limit holds back its \
             deliveries. Start more consumers, or purge it, which deletes its ready messages. \
             Messages that wait for a retry stay until they are due, and deduplication keys until \
             they expire. Deleting the queue removes both."
        }
        BacklogKind::Stream => {
            "Set `max-length-bytes` or `max-age` in a policy, which deletes its oldest messages."
        }
        BacklogKind::Session => {
            "Check that its client is connected and acknowledges its messages. If that is a bridge, \
             check that the remote broker accepts them. Deleting the session deletes its messages."
        }
        BacklogKind::OfflineSessions => {
            "`menzil ctl list_mqtt_sessions` shows their messages. Let their clients connect, or \
             delete unused sessions, which deletes their messages."
        }
        BacklogKind::Exchange => {
            "Cancel its delayed messages or lower its retention; either deletes messages."
        }
        BacklogKind::Collection => {
            "If it also has the finding `series_paused`, follow that fix. Otherwise, check that its \
             database accepts writes, and then lower its retention, which deletes documents."
        }
        BacklogKind::Retained => "Delete the retained messages that are no longer needed.",
    }
}
