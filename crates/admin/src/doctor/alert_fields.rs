//! Finds alerts on readings that cannot fire, because no device has sent their field.

use std::collections::BTreeSet;

use menzil_ingest::Ingest;
use menzil_ingest::alerts::Definition;

use super::Host;
use super::finding::{Finding, Kind};
use super::report::Report;
use super::words::quoted;

/// The number of alerts that a finding names.
const EXAMPLES_MAX: usize = 5;

pub(super) fn examine(host: &Host<'_>, ingest: &Ingest, report: &mut Report) {
    for (name, alerts) in ingest.unmatched_alerts(host.shard) {
        if alerts.is_empty() {
            continue;
        }
        let texts: BTreeSet<_> = alerts.iter().map(describe).collect();
        let examples: Vec<_> = texts.into_iter().take(EXAMPLES_MAX).collect();
        let name = name.as_str();
        let text = format!(
            "In collection {}, {}.",
            quoted(name),
            examples.join("; and ")
        );
        let fix = "Check that the rule's topic matches that of the devices, and correct the alert's \
                   `field`; a nested field has a dotted name. If the devices send numbers as text, \
                   set the rule's `text_numbers`. `menzil documents preview` shows the readings of \
                   a payload. Alerts also do not see the readings that `series_limit` reports.";
        let finding = Finding::new(Kind::AlertFieldMissing, name, text, fix.to_owned());
        report.add(host.audience(), finding);
    }
}

fn describe(alert: &Definition) -> String {
    let field = match &alert.field {
        Some(field) => format!("field {}", quoted(field)),
        None => "any field".to_owned(),
    };
    let cause = if alert.is_field_excluded() {
        ", which the `fields` of the first matching rule leave out"
    } else {
        ""
    };
    format!(
        "alert {} of ingest rule {} cannot fire, because there are no readings of {field}{cause}",
        quoted(&alert.name),
        quoted(&alert.rule)
    )
}
