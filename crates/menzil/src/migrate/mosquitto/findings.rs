//! What `menzil migrate` reports about mosquitto's persistence file.

use std::collections::BTreeMap;
use std::path::Path;

use menzil_mqtt::mosquitto_db::Database;

use super::super::report::{Check, Finding, Object};
use super::Report;

/// The number of items for each reason, kind, name and filter.
pub(super) type LeftOut = BTreeMap<[String; 4], u64>;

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

/// The reasons that the server gives, each with whether it is a blocker.
#[rustfmt::skip]
const REASONS: [(Check, bool); 9] = [
    (Check {
        id: "owner",
        title: "These sessions were left out: their user is unknown or not admitted, or it is \
                unclear which listener's files apply.",
        fix: "Start Menzil with the same users and ports as mosquitto, or use --session-user.",
    }, true),
    (Check {
        id: "denied",
        title: "These were left out because the session's user may not read them.",
        fix: "If the user should, change the rules and run menzil ctl delete_mqtt_session.",
    }, true),
    (Check {
        id: "publisher",
        title: "These were left out because their publisher may no longer publish them. By \
                default, mosquitto does not deliver them either.",
        fix: "To keep them, let the publisher write these topics.",
    }, true),
    (Check {
        id: "limit",
        title: "These were left out because they exceed a limit.",
        fix: "Raise message_bytes_max or the mqtt_session, mqtt_subscriptions or mqtt_retained \
              limits. For a session's content, also run menzil ctl delete_mqtt_session.",
    }, true),
    (Check {
        id: "invalid",
        title: "These were left out because Menzil does not accept a name or property in them.",
        fix: "Check mqtt_control_characters and mqtt_topic_levels_max. Names must be UTF-8.",
    }, true),
    (Check {
        id: "exists",
        title: "Menzil already has these, and keeps its own.",
        fix: "To replace one, delete it in Menzil and use --again.",
    }, false),
    (Check {
        id: "expired",
        title: "These have expired, and were left out.",
        fix: "None is needed, if the server's clock is right.",
    }, false),
    (Check {
        id: "qos0",
        title: "These have QoS 0, and were left out.",
        fix: "With mqtt_queue_qos0, Menzil keeps such messages in memory.",
    }, false),
    (Check {
        id: "system",
        title: "These are mosquitto's own $SYS messages, and were left out.",
        fix: "None is needed.",
    }, false),
];

pub(super) fn of_file(database: &Database<'_>, path: &Path) -> Vec<Finding> {
    let file = || Object::named("file", &path.display().to_string());
    let unattached = file().with(format!("{} of them", database.unattached));
    let all = [
        (!database.is_final, RUNNING, file()),
        (
            database.format < 6 && !database.sessions.is_empty(),
            NO_USERS,
            file(),
        ),
        (database.unattached > 0, UNATTACHED, unattached),
    ];
    let found = all.into_iter().filter(|(applies, ..)| *applies);
    found
        .filter_map(|(_, check, object)| check.finding([object]))
        .collect()
}

pub(super) fn add_left_out(report: &mut Report, left_out: &LeftOut) {
    for (check, is_blocker) in REASONS {
        let items = left_out
            .iter()
            .filter(|([reason, ..], _)| reason == check.id);
        let objects = items.map(|([_, kind, name, filter], count)| match kind.as_str() {
            "retained" => Object::named("retained message", name),
            "subscription" => Object::named("subscription of", name).with(filter),
            "message" => Object::named("queued messages of", name).with(count.to_string()),
            _ => Object::named("session", name),
        });
        let list = if is_blocker {
            &mut report.blockers
        } else {
            &mut report.differences
        };
        list.extend(check.finding(objects));
    }
}
