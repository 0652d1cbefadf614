//! Reports that the server runs on the result of `menzil restore --trial`.

use super::finding::{Finding, Kind};
use super::report::{Audience, Report};

pub(super) fn examine(report: &mut Report) {
    if !menzil_base::trial::is_active() {
        return;
    }
    let text = "This server is a trial restore. It has no continuous backup, starts no links, and \
                does not connect to PostgreSQL, authentication servers or other nodes.";
    let fix = "Delete its data directory after the test. For a server that replaces the original, \
               restore into an empty directory without `--trial`; it will not have what was \
               written to the trial.";
    let finding = Finding::new(
        Kind::TrialRestore,
        "data_dir",
        text.to_owned(),
        fix.to_owned(),
    );
    report.add(Audience::MonitoringUsers, finding);
}
