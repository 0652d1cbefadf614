//! The reports of `menzil journal` for the data directory of a cluster member.
//!
//! A repair never drops a member's records, because the member has acknowledged them and a quorum
//! may depend on its copy.

use std::path::Path;

use menzil_journal::Report;
use menzil_model::{Escaped, Name, Position};

use super::findings;
use super::lost::LostRecordDescriptions;
use super::needed::RecoveredState;
use crate::Failure;

/// Formats the findings without the lines about their effects, which apply only to a single node.
pub(super) fn describe(report: &Report, missing: &[Position], state: &RecoveredState) -> String {
    let text = findings::describe(
        report,
        missing,
        &state.virtual_hosts(),
        &LostRecordDescriptions::new(),
    );
    let lines = text.split_inclusive('\n');
    let mut text: String = lines.filter(|line| !line.starts_with("effect: ")).collect();
    if let Some(names) = quoted_names(&state.remote_vhosts) {
        text.push_str(
            "warning: this copy lacks the virtual hosts whose replicas are on other nodes: ",
        );
        text.push_str(&names);
        text.push('\n');
    }
    text
}

/// Whether no record is lost, so that a repair only rewrites redundant data.
pub(super) fn is_repairable(report: &Report, missing: &[Position]) -> bool {
    report.quarantined.is_empty() && report.refusals.is_empty() && missing.is_empty()
}

pub(super) fn unrepairable_error(dir: &Path) -> Failure {
    Failure::new(format!(
        "{}: damaged (see above), and the records of a cluster member cannot be repaired. Remove \
         the node with `menzil ctl forget_cluster_node`, then join again with an empty data \
         directory; if there is no other member, restore an intact backup",
        dir.display()
    ))
}

/// Formats names as a list, such as `"a", "b"`. Returns `None` if there are no names.
pub(crate) fn quoted_names(names: &[Name]) -> Option<String> {
    let quoted = |name: &Name| format!("\"{}\"", Escaped(name.as_bytes()));
    let names: Vec<String> = names.iter().map(quoted).collect();
    (!names.is_empty()).then(|| names.join(", "))
}
