//! Metrics of the continuous backup. They are absent unless `backup_url` is set.

use menzil_backup::{Monitor, Status, Verification};

use super::page::{Family, MetricsWriter};

pub(super) fn write(writer: &mut MetricsWriter<'_>, monitor: &Monitor) {
    let Some(status) = monitor.status() else {
        return;
    };
    // These metrics belong to no group, so a detailed scrape omits them.
    writer.begin_group(&[]).write_scalar(
        "menzil_backup_lag_seconds",
        status.lag_seconds(),
        "Age of the oldest record that is not yet in the backup.",
    );
    writer.write_scalars(COUNTERS, &status);
    writer.write_scalars(VERIFICATION, &status.verification);
}

#[rustfmt::skip]
const COUNTERS: &[Family<Status>] = &[
    ("menzil_backup_uploaded_bytes_total", |status| status.uploaded_bytes,
        "Bytes uploaded to the backup's store."),
    ("menzil_backup_failures_total", |status| status.failures,
        "Requests and reads of the backup that failed."),
];

#[rustfmt::skip]
const VERIFICATION: &[Family<Verification>] = &[
    ("menzil_backup_restorable_timestamp_seconds", |status| status.restorable_ms.unwrap_or(0) / 1000,
        "The newest point that was found to be restorable; 0 if none is known."),
    ("menzil_backup_verified_timestamp_seconds", |status| status.verified_ms.unwrap_or(0) / 1000,
        "When that restore point was verified; 0 if none is known."),
    ("menzil_backup_damaged", |status| status.damage.is_some().into(),
        "Whether the newest base or its log is damaged."),
    ("menzil_backup_repairs_total", |status| status.repairs,
        "Bases that repaired a damaged backup."),
];
