//! Metrics of the continuous backup. They are absent unless `backup_url` is set.

use menzil_backup::{Monitor, Status};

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
}

#[rustfmt::skip]
const COUNTERS: &[Family<Status>] = &[
    ("menzil_backup_uploaded_bytes_total", |status| status.uploaded_bytes,
        "Bytes uploaded to the backup's store."),
    ("menzil_backup_failures_total", |status| status.failures,
        "Requests and reads of the backup that failed."),
];
