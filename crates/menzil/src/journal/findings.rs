//! Describes the findings of a verification or repair, and their effects, for the operator.

use menzil_journal::{Quarantined, Report};
use menzil_model::{Class, Position, ShardId};

use super::fact_line::class_name;
use super::lost::LostRecordDescriptions;
use super::needed::VirtualHosts;

/// Formats a report: first the totals, then one line for each finding and for its effect.
///
/// `missing` lists the needed records that are in no file. `lost` describes what the damaged
/// records appear to have contained.
pub(crate) fn describe(
    report: &Report,
    missing: &[Position],
    names: &VirtualHosts,
    lost: &LostRecordDescriptions,
) -> String {
    let mut text = format_totals(report);
    let mut add_line = |line: String| {
        text.push_str(&line);
        text.push('\n');
    };

    if let Some(torn) = &report.torn {
        add_line(torn.to_string());
    }
    for name in &report.checkpoints_damaged {
        add_line(format!("{name} is damaged"));
    }
    for line in &report.segments_damaged {
        add_line(line.clone());
    }
    for damage in &report.harmless {
        add_line(format!("{damage}; no record is lost"));
    }

    for quarantined in &report.quarantined {
        add_line(describe_damaged_record(quarantined, names, lost));
    }
    for class in [Class::Topology, Class::Message, Class::Session] {
        if report
            .quarantined
            .iter()
            .any(|record| record.class == class)
        {
            add_line(format!("effect: {}", describe_effect(class)));
        }
    }

    for (first, last) in consecutive_ranges(missing) {
        add_line(describe_missing_range(first, last, names));
    }
    if !missing.is_empty() {
        add_line(describe_effect_of_missing(missing.len()));
    }

    for refusal in &report.refusals {
        add_line(format!("prevents the server from starting: {refusal}"));
    }
    for action in &report.actions {
        add_line(format!("done: {action}"));
    }
    for problem in &report.unmended {
        add_line(format!("cannot be repaired: {problem}"));
    }
    text
}

fn describe_effect_of_missing(count: usize) -> String {
    format!(
        "effect: {} that queues need {} missing, lost with a file or removed by a repair. \
         Each held a message or a whole transaction, which is lost from every queue it was \
         in. The server logs and drops such a message when it is due for delivery",
        format_count(count as u64, "record"),
        if count == 1 { "is" } else { "are" }
    )
}

fn format_totals(report: &Report) -> String {
    let damaged_checkpoints = match report.checkpoints_damaged.len() {
        0 => String::new(),
        count => format!(
            " and {} damaged",
            format_count(count as u64, "checkpoint file")
        ),
    };
    format!(
        "{}, {}, {} ({}), {} dropped by earlier repairs, {}{damaged_checkpoints}\n",
        format_count(report.segments, "segment"),
        format_count(report.batches, "batch"),
        format_count(report.records, "record"),
        format_count(report.bytes, "byte"),
        report.dropped,
        format_count(report.checkpoints.len() as u64, "checkpoint"),
    )
}

/// Formats a count with its noun, as in `1 batch` or `2 batches`.
pub(crate) fn format_count(count: u64, noun: &str) -> String {
    match count {
        1 => format!("1 {noun}"),
        _ if noun.ends_with('h') => format!("{count} {noun}es"),
        _ => format!("{count} {noun}s"),
    }
}

fn describe_damaged_record(
    quarantined: &Quarantined,
    names: &VirtualHosts,
    lost: &LostRecordDescriptions,
) -> String {
    let Quarantined {
        position,
        class,
        damage,
    } = quarantined;
    let vhost = describe_vhost(position.shard, names);
    format!(
        "{} record {position} of {vhost} is damaged: {damage}{}",
        class_name(*class),
        lost.get(position)
            .map_or_else(String::new, |text| format!("; {text}"))
    )
}

fn describe_missing_range(first: Position, last: Position, names: &VirtualHosts) -> String {
    let vhost = describe_vhost(first.shard, names);
    if first == last {
        return format!("message record {first} of {vhost} is missing");
    }
    format!("message records {first} to {last} of {vhost} are missing")
}

/// Groups consecutive positions into ranges, and returns the first and last position of each.
fn consecutive_ranges(positions: &[Position]) -> Vec<(Position, Position)> {
    let mut ranges: Vec<(Position, Position)> = Vec::new();
    for position in positions {
        match ranges.last_mut() {
            Some((_, last)) if last.shard == position.shard && last.index + 1 == position.index => {
                *last = *position;
            }
            _ => ranges.push((*position, *position)),
        }
    }
    ranges
}

fn describe_vhost(shard: ShardId, names: &VirtualHosts) -> String {
    names.get(&shard).map_or_else(
        || format!("shard {shard} (name unknown)"),
        |name| format!("virtual host \"{name}\""),
    )
}

/// Explains what the operator loses with a damaged record of this class.
fn describe_effect(class: Class) -> &'static str {
    match class {
        Class::Topology => {
            "each damaged topology record loses an exchange, a queue with its messages, a \
             binding, or the deletion of one. A record whose class cannot be read, as in a \
             truncated file, is listed as topology but may have been a message"
        }
        Class::Message => {
            "each damaged message record loses its message, or all messages of its transaction, \
             from every queue. If the record held acknowledgements, their messages are \
             redelivered. The server still starts, and logs the record"
        }
        Class::Session => "each damaged session record loses part of an MQTT session's state",
    }
}

#[cfg(test)]
mod tests {
    use menzil_journal::{Damage, DamageKind};
    use menzil_model::Name;

    use super::*;

    #[test]
    fn a_damaged_message_is_named_with_its_virtual_host_and_the_effect() {
        let position = |shard| Position {
            shard: ShardId(shard),
            index: 12,
        };
        let quarantined = |shard| Quarantined {
            position: position(shard),
            class: Class::Message,
            damage: Damage {
                segment: 2,
                offset: 4096,
                length: 7,
                kind: DamageKind::RecordHeader,
            },
        };
        let report = Report {
            quarantined: vec![quarantined(1), quarantined(2)],
            ..Report::default()
        };
        let names = VirtualHosts::from([(ShardId(1), Name::from("shop"))]);
        let missing = [
            position(1),
            Position {
                index: 13,
                ..position(1)
            },
            position(3),
        ];
        let lost =
            LostRecordDescriptions::from([(position(1), "it appears to be a queue".to_owned())]);
        let text = describe(&report, &missing, &names, &lost);
        for part in [
            "message record 1:12 of virtual host \"shop\" is damaged: damaged record header in",
            "message record 2:12 of shard 2 (name unknown) is damaged",
            "it appears to be a queue",
            "effect: each damaged message record loses its message",
            "message records 1:12 to 1:13 of virtual host \"shop\" are missing",
            "message record 3:12 of shard 3 (name unknown) is missing",
            "effect: 3 records that queues need are missing",
        ] {
            assert!(text.contains(part), "{text}");
        }
        assert_eq!(text.matches("effect:").count(), 2);
    }
}
