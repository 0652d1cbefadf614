//! Prints the report as text or JSON.
//!
//! Invariant: no character from the source can control the terminal or start a line.

use std::fmt::Write as _;

use super::report::{Finding, Imported, Object, Report, format_count};

/// The maximum number of objects that the text shows for one finding. JSON lists all of them.
const OBJECTS_SHOWN_MAX: usize = 10;
const COLUMNS: usize = 80;

pub(super) fn format_json(report: &impl serde::Serialize) -> String {
    // JSON itself escapes only the characters below U+0020.
    escape_controls(&serde_json::to_string(report).unwrap_or_default()) + "\n"
}

pub(super) fn format_text(report: &Report) -> String {
    let source = &report.source;
    let mut out = escape_controls(&format!(
        "{} {} ({}): {}, {}, {}",
        source.product,
        source.version,
        source.cluster_name,
        format_count(source.queues, "queue"),
        format_count(source.exchanges, "exchange"),
        format_count(source.connections, "connection"),
    ));
    out.push('\n');
    write_section(&mut out, "Blockers", &report.blockers);
    write_section(&mut out, "Differences", &report.differences);
    let blockers = format_count(report.blockers.len(), "blocker");
    let differences = format_count(report.differences.len(), "difference");
    let _ = writeln!(out, "\n{blockers}, {differences}.");
    if let Some(imported) = &report.import {
        write_import_summary(&mut out, imported);
    }
    out
}

pub(super) fn write_section(out: &mut String, heading: &str, findings: &[Finding]) {
    if !findings.is_empty() {
        let _ = writeln!(out, "\n{heading}\n{}", "-".repeat(heading.len()));
    }
    for (number, Finding { check, objects }) in (1..).zip(findings) {
        if number > 1 {
            out.push('\n');
        }
        write_wrapped(out, &format!("{number:2}. "), check.title);
        for object in objects.iter().take(OBJECTS_SHOWN_MAX) {
            let detail = object.detail.as_ref().map(|detail| format!(": {detail}"));
            let line = format_object(object) + &escape_controls(&detail.unwrap_or_default());
            let _ = writeln!(out, "    - {line}");
        }
        let more = objects.len().saturating_sub(OBJECTS_SHOWN_MAX);
        if more > 0 {
            let _ = writeln!(out, "    - and {more} more; --json lists all");
        }
        write_wrapped(out, "    Fix: ", check.fix);
    }
}

fn write_import_summary(out: &mut String, Imported { new, kept, skipped }: &Imported) {
    let count = skipped.len();
    let _ = writeln!(
        out,
        "Imported the definitions: {new} new, {kept} kept, {count} skipped."
    );
    for object in skipped {
        let _ = writeln!(out, "  skipped {}", format_object(object));
    }
}

fn format_object(object: &Object) -> String {
    let vhost = object
        .vhost
        .as_ref()
        .map_or_default(|vhost| format!(" in '{vhost}'"));
    escape_controls(&format!("{} '{}'{vhost}", object.kind, object.name))
}

/// Writes `label` and a wrapped paragraph. Continuation lines are indented by the label's width.
fn write_wrapped(out: &mut String, label: &str, paragraph: &str) {
    let mut line = label.to_owned();
    for word in paragraph.split(' ') {
        if line.len() > label.len() && line.len() + word.len() > COLUMNS {
            let _ = writeln!(out, "{}", line.trim_end());
            line = " ".repeat(label.len());
        }
        let _ = write!(line, "{word} ");
    }
    let _ = writeln!(out, "{}", line.trim_end());
}

/// Writes control characters, line separators and bidirectional controls as JSON's escapes.
fn escape_controls(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_control()
            || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
        {
            let _ = write!(escaped, "\\u{:04x}", u32::from(character));
        } else {
            escaped.push(character);
        }
    }
    escaped
}
