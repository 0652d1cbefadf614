//! Checks the definitions, queues and exchanges of the broker that is migrated (the source).
//!
//! A *blocker* prevents the import, while a *difference* is only reported. `Screened` is the result
//! of checking the definitions against Menzil's import rules.

use menzil_core::{Setting, SettingOrigin, SettingValue};
use menzil_server::definitions::Screened;
use serde_json::Value;

use super::report::{Check, Object, Report, format_count};
use super::source::{
    Source, bool_field, is_link, is_mqtt_session, number_field, object_key, text_field,
};

pub(super) fn check(source: &Source, screened: &Screened, report: &mut Report) {
    check_import_rules(screened, report);
    check_runtime_state(source, report);
    // These checks compare RabbitMQ's behaviour with Menzil's, so a Menzil source needs none.
    if report.source.product != "Menzil" {
        check_exchanges(source, report);
        check_queues(source, screened, report);
        check_shovels(source, report);
    }
}

const REFUSED: Check = Check {
    id: "refused",
    title: "Menzil refuses these definitions.",
    fix: "Change or delete each one in RabbitMQ, or leave them out with --apply --skip-blockers. \
          A skipped queue receives no messages, and none of a skipped policy's keys apply.",
};
const REFUSED_BINDINGS: Check = Check {
    id: "refused_bindings",
    title: "Menzil refuses these bindings, so messages would not be routed along them.",
    fix: "Fix the queue or exchange that the binding names, or delete the binding. \
          --apply --skip-blockers leaves them out.",
};
const INACTIVE: Check = Check {
    id: "inactive",
    title: "Menzil imports these definitions, but does not run them.",
    fix: "Correct the named key of each shovel or upstream. Check that no application depends on the others.",
};
const PAUSED: Check = Check {
    id: "paused_links",
    title: "These shovels and federation upstreams are imported paused.",
    fix: "Delete each one in RabbitMQ, then run `menzil ctl resume_shovel` or \
          `resume_federation_upstream`.",
};
const IGNORED: Check = Check {
    id: "ignored",
    title: "The import ignores these definitions.",
    fix: "Check that no application depends on them.",
};

fn check_import_rules(screened: &Screened, report: &mut Report) {
    let refused = screened.refused.iter().map(Object::from_objection);
    let (bindings, others): (Vec<_>, Vec<_>) = refused.partition(|object| object.kind == "binding");
    report.add_blocker(REFUSED, others);
    report.add_blocker(REFUSED_BINDINGS, bindings);
    let ignored = screened.ignored.iter().map(Object::from_objection);
    let (inactive, others): (Vec<_>, Vec<_>) =
        ignored.partition(|object| matches!(object.kind, "parameter" | "policy"));
    report.add_blocker(INACTIVE, inactive);
    report.add_difference(IGNORED, others);
}

const MESSAGES: Check = Check {
    id: "messages",
    title: "Messages are not copied, and these queues or exchanges hold some.",
    fix: "Switch the publishers first. Then move the queues' messages with --messages, or keep \
          consumers on RabbitMQ until these are empty.",
};
const MQTT_SESSIONS: Check = Check {
    id: "mqtt_sessions",
    title: "MQTT sessions and retained messages are not copied. The queues of these sessions are \
            not imported.",
    fix: "Make clients subscribe again when the broker reports no session, and publish retained \
          messages again.",
};
const AUTO_DELETE: Check = Check {
    id: "auto_delete",
    title: "These auto-delete queues are imported, and collect messages until a consumer has used \
            them.",
    fix: "After the switch, delete those that no client has declared again.",
};

/// Reports the state that an import does not carry over, such as messages and running shovels.
fn check_runtime_state(source: &Source, report: &mut Report) {
    let queued = source
        .queues
        .iter()
        .filter_map(|queue| object_with_count("queue", queue, "messages", "message"));
    let delayed = source.exchanges.iter().filter_map(|exchange| {
        object_with_count("exchange", exchange, "messages_delayed", "delayed message")
    });
    report.add_difference(MESSAGES, queued.chain(delayed));

    let links = source
        .section("parameters")
        .iter()
        .filter(|parameter| is_link(parameter));
    report.add_difference(
        PAUSED,
        links.map(|parameter| Object::from_json("parameter", parameter)),
    );

    // RabbitMQ lists an MQTT session as a queue, while Menzil lists sessions separately.
    let sessions = source
        .queues
        .iter()
        .filter(|queue| is_mqtt_session(text_field(queue, "name")));
    let menzil_sessions = source.sessions.iter().map(|session| {
        let named =
            serde_json::json!({"vhost": text_field(session, "vhost"), "name": text_field(session, "client_id")});
        Object::from_json("session", &named)
    });
    report.add_difference(
        MQTT_SESSIONS,
        sessions
            .map(|session| Object::from_json("queue", session))
            .chain(menzil_sessions),
    );

    let temporary = source.section("queues").iter().filter(|queue| {
        bool_field(queue, "auto_delete") && !text_field(queue, "name").starts_with("amq.")
    });
    report.add_difference(
        AUTO_DELETE,
        temporary.map(|queue| Object::from_json("queue", queue)),
    );
}

/// Describes an object with the count in its `field`. Returns `None` if that count is 0 or absent.
fn object_with_count(
    kind: &'static str,
    object: &Value,
    field: &str,
    noun: &str,
) -> Option<Object> {
    let count = number_field(object, field).filter(|count| *count > 0)?;
    Some(Object::from_json(kind, object).with_detail(format_count(count, noun)))
}

const HASH: Check = Check {
    id: "hash_exchanges",
    title: "These hash exchanges assign keys to different queues on Menzil.",
    fix: "If the order within a key matters, drain their queues before you switch the publishers.",
};
const EXCHANGE_ARGUMENTS: Check = Check {
    id: "exchange_arguments",
    title: "RabbitMQ ignores these exchange arguments, but Menzil applies them.",
    fix: "Remove them from the declarations, unless you want their effect.",
};

fn check_exchanges(source: &Source, report: &mut Report) {
    let exchanges = source.section("exchanges").iter();
    let hashing = exchanges
        .clone()
        .filter(|exchange| text_field(exchange, "type").ends_with("-hash"));
    report.add_difference(
        HASH,
        hashing.map(|exchange| Object::from_json("exchange", exchange)),
    );

    let extended = exchanges.filter_map(|exchange| {
        let names = exchange
            .get("arguments")?
            .as_object()?
            .keys()
            .map(String::as_str);
        let extensions = names.filter(|name| {
            name.starts_with("x-retain-")
                || matches!(
                    *name,
                    "atomic-routing" | "x-delayed" | "x-max-weight" | "x-empty-matches-any"
                )
        });
        with_names_as_detail(
            Object::from_json("exchange", exchange),
            extensions.map(str::to_owned),
        )
    });
    report.add_difference(EXCHANGE_ARGUMENTS, extended);
}

const UNROUTABLE: Check = Check {
    id: "shovel_unroutable",
    title: "These shovels publish to an exchange. RabbitMQ drops a message without a route; Menzil \
            keeps it at the source, and the shovel waits.",
    fix: "To drop and count such messages, add \"dest-drop-unroutable\": true to the shovel on Menzil.",
};
const SHOVEL_KEYS: Check = Check {
    id: "shovel_keys",
    title: "Menzil ignores these keys of shovels, as RabbitMQ does since 4.2.",
    fix: "If consumers need these values, have the publishers set them.",
};

fn check_shovels(source: &Source, report: &mut Report) {
    let shovels = source
        .section("parameters")
        .iter()
        .filter(|parameter| text_field(parameter, "component") == "shovel")
        .filter_map(|parameter| {
            Some((
                Object::from_json("parameter", parameter),
                parameter.get("value")?,
            ))
        });
    let to_exchanges = shovels.clone().filter(|(_, value)| {
        value.get("dest-uri").is_some()
            && text_field(value, "dest-queue").is_empty()
            && text_field(value, "dest-address").is_empty()
    });
    report.add_difference(UNROUTABLE, to_exchanges.map(|(object, _)| object));

    let with_keys = shovels.filter_map(|(object, value)| {
        let keys = [
            "dest-properties",
            "dest-application-properties",
            "dest-message-annotations",
        ];
        let present_keys = keys.into_iter().filter(|key| value.get(key).is_some());
        with_names_as_detail(object, present_keys.map(str::to_owned))
    });
    report.add_difference(SHOVEL_KEYS, with_keys);
}

/// A queue of the source, with the settings that it would have on Menzil.
struct Queue<'a> {
    /// The queue's entry in the source's list of queues.
    list_entry: &'a Value,
    settings: Vec<Setting>,
}

const DEDUPLICATION: Check = Check {
    id: "deduplication",
    title: "These queues use the deduplication plugin, whose argument Menzil ignores.",
    fix: "Declare them with x-deduplication=true and \
          x-deduplication-header=x-deduplication-header instead.",
};
const QUEUE_SETTINGS: Check = Check {
    id: "queue_settings",
    title: "RabbitMQ ignores these settings on a queue of this type, but Menzil applies them.",
    fix: "Remove them from the arguments or the policy, unless you want their effect.",
};
const OTHER_POLICY: Check = Check {
    id: "other_policy",
    title: "Another policy would apply to these queues.",
    fix: "Fix the refused policies, and give policies that match the same queue different \
          priorities.",
};
const DELIVERY_LIMIT: Check = Check {
    id: "delivery_limit",
    title: "These quorum queues get a delivery limit of 20, as in RabbitMQ 4. A message that \
            exceeds it is dead-lettered or dropped.",
    fix: "Give them a dead-letter exchange, or set the policy key delivery-limit to -1.",
};
const CONSUMER_TIMEOUT: Check = Check {
    id: "consumer_timeout",
    title: "RabbitMQ's default consumer timeout of 30 minutes does not apply to these queues on \
            Menzil. Where one is set, Menzil cancels the consumer and leaves its channel open.",
    fix: "If you rely on the timeout, set the policy key consumer-timeout, and make consumers \
          handle basic.cancel.",
};

fn check_queues(source: &Source, screened: &Screened, report: &mut Report) {
    let accepted: Vec<Queue<'_>> = source
        .queues
        .iter()
        .filter_map(|list_entry| {
            let (vhost, name) = object_key(list_entry);
            let settings = screened.settings_of_queue(vhost, name)?.settings;
            Some(Queue {
                list_entry,
                settings,
            })
        })
        .collect();
    let matching_queues =
        |check: fn(&Queue<'_>) -> Option<Object>| accepted.iter().filter_map(check);
    report.add_blocker(DEDUPLICATION, matching_queues(uses_deduplication_plugin));
    report.add_difference(QUEUE_SETTINGS, matching_queues(ignored_settings));
    report.add_difference(OTHER_POLICY, matching_queues(other_policy));
    if report.source.version.starts_with("3.") {
        report.add_difference(DELIVERY_LIMIT, matching_queues(gains_delivery_limit));
    }
    report.add_difference(CONSUMER_TIMEOUT, matching_queues(consumer_timeout));
}

impl Queue<'_> {
    fn object(&self) -> Object {
        Object::from_json("queue", self.list_entry)
    }

    fn is_quorum(&self) -> bool {
        text_field(self.list_entry, "type") == "quorum"
    }

    fn setting(&self, key: &str) -> Option<&SettingValue> {
        let found = self
            .settings
            .iter()
            .find(|setting| setting.key.as_bytes() == key.as_bytes());
        found.map(|setting| &setting.value)
    }
}

fn uses_deduplication_plugin(queue: &Queue<'_>) -> Option<Object> {
    let value = queue.setting("message-deduplication")?;
    (*value != SettingValue::Flag(false)).then(|| queue.object())
}

/// Finds the settings that RabbitMQ ignores for this type of queue, but that Menzil would apply.
fn ignored_settings(queue: &Queue<'_>) -> Option<Object> {
    let is_quorum = queue.is_quorum();
    let ignored = queue
        .settings
        .iter()
        .filter(|setting| match setting.key.as_bytes() {
            b"deduplication" | b"group-header" => true,
            b"max-priority" => is_quorum,
            b"overflow" => {
                is_quorum && setting.value == SettingValue::Text("reject-publish-dlx".into())
            }
            b"delivery-limit" | b"dead-letter-strategy" | b"delayed-retry-type" => !is_quorum,
            _ => false,
        });
    let names = ignored.map(|setting| match &setting.origin {
        SettingOrigin::Argument => format!("x-{}", setting.key),
        SettingOrigin::Policy(name) | SettingOrigin::OperatorPolicy(name) => {
            format!("{} of policy '{name}'", setting.key)
        }
    });
    with_names_as_detail(queue.object(), names)
}

fn other_policy(queue: &Queue<'_>) -> Option<Object> {
    let source_policy = text_field(queue.list_entry, "policy");
    let menzil_policy = queue
        .settings
        .iter()
        .find_map(|setting| match &setting.origin {
            SettingOrigin::Policy(name) => Some(name),
            SettingOrigin::Argument | SettingOrigin::OperatorPolicy(_) => None,
        })?;
    let differs = !source_policy.is_empty() && source_policy.as_bytes() != menzil_policy.as_bytes();
    differs.then(|| {
        queue
            .object()
            .with_detail(format!("'{menzil_policy}' instead of '{source_policy}'"))
    })
}

fn gains_delivery_limit(queue: &Queue<'_>) -> Option<Object> {
    (queue.is_quorum() && queue.setting("delivery-limit").is_none()).then(|| queue.object())
}

fn consumer_timeout(queue: &Queue<'_>) -> Option<Object> {
    if queue.setting("consumer-timeout").is_some() {
        return Some(queue.object().with_detail("has its own timeout"));
    }
    let count = number_field(queue.list_entry, "consumers").filter(|count| *count > 0)?;
    Some(queue.object().with_detail(format_count(count, "consumer")))
}

/// Returns the object with `names` as its detail, or `None` if there are no names.
fn with_names_as_detail(object: Object, names: impl Iterator<Item = String>) -> Option<Object> {
    let names: Vec<String> = names.collect();
    (!names.is_empty()).then(|| object.with_detail(names.join(", ")))
}
