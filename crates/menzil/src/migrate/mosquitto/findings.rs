//! What `menzil migrate` reports about mosquitto's persistence file.

use std::collections::BTreeMap;
use std::path::Path;

use menzil_mqtt::mosquitto_db::Database;

use super::super::report::{Check, Finding, Object, format_count};
use super::Report;
use super::owners::is_default_bridge;

/// The items that an import left out, with their counts.
pub(super) type SkippedItems = BTreeMap<SkippedItem, u64>;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SkippedItem {
    /// The ID of an entry in `REASONS`.
    pub(super) reason: String,
    /// One of `session`, `subscription`, `message` and `retained`.
    pub(super) kind: String,
    /// The topic of a retained message, and otherwise the client ID.
    pub(super) name: String,
    /// The topic filter of a subscription, and otherwise empty.
    pub(super) filter: String,
}

const RUNNING: Check = Check {
    id: "running",
    title: "Mosquitto wrote this file while it was running, so its latest changes are missing.",
    fix: "Stop mosquitto, and use the file that it writes then.",
};
const NO_USERS: Check = Check {
    id: "no_users",
    title: "This format does not store the users of sessions. A session gets the user from \
            --session-user or from its client's stored messages, and is otherwise anonymous. \
            A client with another user starts with an empty session.",
    fix: "If clients log in, name their users with --session-user.",
};
const UNATTACHED: Check = Check {
    id: "unattached",
    title: "Some messages or subscriptions belong to no stored session, and are left out.",
    fix: "A few are normal. If there are many, check that the file is complete.",
};

const BRIDGES: Check = Check {
    id: "bridges",
    title: "These sessions belong to bridges, which resume them even under another host name. \
            A bridge's session on the other broker depends on its remote client identifier.",
    fix: "If the host name changes, set remote_clientid to the part after 'local.'.",
};

#[derive(Clone, Copy)]
enum Severity {
    /// The user can fix the cause, and then repeat the import.
    Blocker,
    /// The finding is only reported.
    Difference,
}

/// The reasons to leave an item out.
#[rustfmt::skip]
const REASONS: [(Check, Severity); 13] = [
    (Check {
        id: "owner",
        title: "These sessions were left out because no listener admits their user.",
        fix: "Start Menzil with the same users as mosquitto. For a session without a user, use \
              --session-user. For a bridge's local_clientid, use --bridge.",
    }, Severity::Blocker),
    (Check {
        id: "listener",
        title: "These sessions were left out because their user exists on several listeners with \
                different passwords or rules, and the file does not name the listener.",
        fix: "Name it with --session-port ID=PORT, or for all of them with --session-port PORT.",
    }, Severity::Blocker),
    (Check {
        id: "hosts",
        title: "These sessions were left out because they seem to be one bridge's under different \
                host names. Those of earlier names can hold messages that were already forwarded.",
        fix: "Name each bridge's current session with --bridge ID.",
    }, Severity::Blocker),
    (Check {
        id: "occupied",
        title: "These sessions were left out because their client or bridge already has a session \
                in Menzil. A bridge's may have another host name.",
        fix: "Wait until menzil ctl list_mqtt_sessions shows no messages in it. Stop the client or \
              run menzil ctl pause_bridge, and run menzil ctl delete_mqtt_session. Repeat the \
              import, and then start the client or run menzil ctl resume_bridge.",
    }, Severity::Blocker),
    (Check {
        id: "partial",
        title: "An earlier run left out messages or subscriptions of these sessions.",
        fix: "Apply the fix that it named. Then run menzil ctl delete_mqtt_session, which also \
              discards the messages that have arrived since.",
    }, Severity::Blocker),
    (Check {
        id: "denied",
        title: "These were left out because the session's user may not read them.",
        fix: "If the user should, change the rules; for a bridge's local_clientid, use --bridge. \
              Then run menzil ctl delete_mqtt_session.",
    }, Severity::Blocker),
    (Check {
        id: "publisher",
        title: "These were left out because their publisher may no longer publish them. By \
                default, mosquitto does not deliver them either.",
        fix: "To keep them, let the publisher write these topics.",
    }, Severity::Blocker),
    (Check {
        id: "limit",
        title: "These were left out because they exceed a limit.",
        fix: "Raise message_bytes_max or the mqtt_session, mqtt_subscriptions or mqtt_retained \
              limits. For a session's content, also run menzil ctl delete_mqtt_session.",
    }, Severity::Blocker),
    (Check {
        id: "invalid",
        title: "These were left out because Menzil does not accept a name or property in them.",
        fix: "Check mqtt_control_characters and mqtt_topic_levels_max. Names must be UTF-8.",
    }, Severity::Blocker),
    (Check {
        id: "exists",
        title: "Menzil already has these, and keeps its own.",
        fix: "To replace one, delete it in Menzil and use --again.",
    }, Severity::Difference),
    (Check {
        id: "expired",
        title: "These have expired, and were left out.",
        fix: "None is needed, if the server's clock is right. For a bridge's session, use \
              --bridge and --again.",
    }, Severity::Difference),
    (Check {
        id: "qos0",
        title: "These have QoS 0, and were left out.",
        fix: "Set mqtt_queue_qos0, which keeps such messages in memory, and run menzil ctl \
              delete_mqtt_session.",
    }, Severity::Blocker),
    (Check {
        id: "system",
        title: "These are mosquitto's own $SYS messages, and were left out.",
        fix: "None is needed.",
    }, Severity::Difference),
];

/// Returns the findings that follow from the file alone, without asking a server.
pub(super) fn check_file(database: &Database<'_>, path: &Path) -> Vec<Finding> {
    let file = || Object::named("file", &path.display().to_string());
    let mut findings = Vec::new();
    if !database.is_clean_shutdown {
        findings.extend(RUNNING.finding([file()]));
    }
    // Formats before version 6 do not store the users of sessions.
    if database.format < 6 && !database.sessions.is_empty() {
        findings.extend(NO_USERS.finding([file()]));
    }
    if database.orphan_count > 0 {
        let detail = format!("{} of them", database.orphan_count);
        findings.extend(UNATTACHED.finding([file().with_detail(detail)]));
    }

    let bridges = database
        .sessions
        .values()
        .filter(|session| is_default_bridge(database, session))
        .map(|session| Object::named("session", &String::from_utf8_lossy(session.client.id)));
    findings.extend(BRIDGES.finding(bridges));
    findings
}

pub(super) fn is_blocker(reason: &str) -> bool {
    REASONS
        .iter()
        .any(|(check, severity)| matches!(severity, Severity::Blocker) && check.id == reason)
}

/// Adds a finding to the report for each reason in `left_out`, whose counts are numbers of
/// messages.
pub(super) fn add_skipped(report: &mut Report, left_out: &SkippedItems) {
    for (check, severity) in REASONS {
        let items = left_out.iter().filter(|(item, _)| item.reason == check.id);
        let objects = items.map(|(item, count)| describe_item(item, *count));
        let list = match severity {
            Severity::Blocker => &mut report.blockers,
            Severity::Difference => &mut report.differences,
        };
        list.extend(check.finding(objects));
    }
}

fn describe_item(item: &SkippedItem, count: u64) -> Object {
    let SkippedItem {
        kind, name, filter, ..
    } = item;
    match kind.as_str() {
        "retained" => Object::named("retained message", name),
        "subscription" => Object::named("subscription of", name).with_detail(filter),
        "message" => Object::named("queued messages of", name).with_detail(count.to_string()),
        _ if count == 0 => Object::named("session", name),
        _ => Object::named("session", name).with_detail(format_count(count, "queued message")),
    }
}
