//! The body of a request to `alert_url`, with the `text` that chat tools display.
//!
//! Invariant: no name in that text can mention a user, hide a link or begin a line.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::Write as _;

use menzil_base::host::node_name;
use serde_json::{Value, json};

use super::alert::{Alert, Status};
use crate::doctor::words::{format_count, format_number, quoted};

/// Chat tools cut or refuse messages of more than about 4,000 characters.
const TEXT_BYTES_MAX: usize = 3500;
const LINE_CHARS_MAX: usize = 1500;
const ZERO_WIDTH_SPACE: char = '\u{200b}';

/// Returns the body for starts and ends, which are in the order of their occurrence.
pub(super) fn body(alerts: &[Alert]) -> Value {
    let latest: BTreeMap<_, _> = alerts.iter().map(|alert| (&alert.key, alert)).collect();
    let mut body = match alerts.last() {
        Some(alert) if latest.len() == 1 => json!(alert),
        _ => {
            let is_firing = latest.values().any(|alert| alert.is_firing());
            let status = if is_firing {
                Status::Firing
            } else {
                Status::Resolved
            };
            json!({"status": status, "key": "group", "node": node_name()})
        }
    };
    if let Some(fields) = body.as_object_mut() {
        fields.insert("text".to_owned(), text(alerts).into());
        fields.insert("alerts".to_owned(), json!(alerts));
    }
    body
}

fn text(alerts: &[Alert]) -> String {
    // An end replaces its own start.
    let latest: BTreeMap<_, _> = alerts
        .iter()
        .map(|alert| ((&alert.key, alert.since, &alert.details.field), alert))
        .collect();
    let mut shown: Vec<_> = latest.into_values().collect();
    if let [alert] = shown.as_slice() {
        return line(alert);
    }
    // Rare and long alerts come first, so that a storm does not hide them.
    let mut counts = BTreeMap::<_, usize>::new();
    let mut repeats = BTreeMap::<_, usize>::new();
    for &alert in &shown {
        *repeats.entry(&alert.key).or_default() += 1;
        *counts
            .entry((alert.kind.clone(), alert.details.name.clone()))
            .or_default() += 1;
    }
    shown.sort_by_cached_key(|alert| {
        let count = counts.get(&(alert.kind.clone(), alert.details.name.clone()));
        (
            count.copied(),
            !alert.is_firing(),
            alert.severity,
            repeats.get(&alert.key).copied(),
            Reverse(alert.ended.map(|ended| ended.saturating_sub(alert.since))),
        )
    });
    let total = shown.len() as u64;
    let firing = shown.iter().filter(|alert| alert.is_firing()).count() as u64;
    let mut text = format!(
        "Alerts: {} firing, {} resolved.",
        format_number(firing),
        format_number(total - firing)
    );
    for (index, alert) in (0..).zip(shown) {
        let line = line(alert);
        if text.len() + line.len() > TEXT_BYTES_MAX {
            let more = format_count(total - index, "more alert");
            let _ = write!(
                text,
                "\nNot shown: {more}. `menzil alerts` lists those that are firing."
            );
            break;
        }
        let _ = write!(text, "\n{line}");
    }
    text
}

fn line(alert: &Alert) -> String {
    let label = if alert.is_firing() {
        "FIRING"
    } else {
        "RESOLVED"
    };
    let place = match alert.vhost.as_deref() {
        None | Some("/") => alert.node.clone(),
        Some(vhost) => format!("{}, vhost {}", alert.node, quoted(vhost)),
    };
    let text = &alert.text;
    let line = match &alert.details.fix {
        Some(fix) if alert.is_firing() => format!("{label} ({place}): {text} Fix: {fix}"),
        Some(_) => format!("{label} ({place}): This problem has ended: {text}"),
        None => format!("{label} ({place}): {text}"),
    };
    let mut shortened: String = line.chars().take(LINE_CHARS_MAX).collect();
    if shortened.len() < line.len() {
        shortened.push('…');
    }
    escape(&shortened)
}

/// Makes one line free of markup, except for commands in backticks. Chat tools share no escape
/// syntax, so characters are replaced with similar ones, or followed by a zero-width space.
pub(super) fn escape(line: &str) -> String {
    let has_clear_spans = line.matches('`').count().is_multiple_of(2)
        && !line.contains("``")
        && !line.contains("\\`");
    let mut escaped = String::with_capacity(line.len());
    let mut is_code = false;
    let mut previous = ' ';
    for character in line.chars() {
        match character {
            _ if character.is_control() => escaped.push(' '),
            // Slack reads mentions and links in angle brackets, even inside code.
            '<' => escaped.push('‹'),
            '>' => escaped.push('›'),
            '`' if has_clear_spans => {
                is_code = !is_code;
                escaped.push('`');
            }
            _ if is_code => escaped.push(character),
            '`' => escaped.push('\''),
            '*' => escaped.push('∗'),
            '~' => escaped.push('∼'),
            '_' if !previous.is_alphanumeric() => escaped.push('＿'),
            '@' | '&' | ']' | '|' => escaped.extend([character, ZERO_WIDTH_SPACE]),
            '/' if previous == ':' => escaped.extend([ZERO_WIDTH_SPACE, character]),
            _ => escaped.push(character),
        }
        previous = character;
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markup_does_not_survive() {
        for markup in [
            "<!channel>",
            "@here",
            "[a](b)",
            "http://a",
            "*a*",
            " _a_",
            "&lt;",
            "a\nb",
        ] {
            for line in [
                markup.to_owned(),
                format!("`{markup}"),
                format!("\\`{markup}`"),
            ] {
                assert!(!escape(&line).contains(markup), "{line}");
            }
        }
    }

    #[test]
    fn ordinary_names_and_commands_are_unchanged() {
        let line = "'cold/van_1' is down. Run `menzil ctl forget_cluster_node menzil@a`.";
        assert_eq!(escape(line), line);
    }
}
