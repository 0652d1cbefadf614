//! Formats the results as JSON.

use super::Row;
use serde::Serializer as _;
use serde_json::Value;

/// Returns an array with one object for each row, each on its own line. Unmeasured values are
/// `null`.
pub(super) fn json(rows: &[Row]) -> std::io::Result<String> {
    let mut objects = Vec::new();
    for row in rows {
        let mut object = Vec::new();
        serde_json::Serializer::new(&mut object).collect_map(fields(row))?;
        objects.push(String::from_utf8_lossy(&object).into_owned());
    }
    Ok(format!("[{}]\n", objects.join(",\n ")))
}

#[rustfmt::skip]
fn fields(row: &Row) -> [(&'static str, Value); 30] {
    let Row { counts, broker, data_dir_size, latency, generator, .. } = row;
    [
        ("scenario", row.scenario.as_str().into()),
        ("load", row.load_description.as_str().into()),
        ("unit", row.unit.into()),
        ("done", row.completed.into()),
        ("seconds", row.seconds.into()),
        ("per_second", row.per_second().into()),
        ("published", counts.published.into()),
        ("delivered", counts.delivered.into()),
        ("confirmed", counts.confirmed.into()),
        ("nacked", counts.nacked.into()),
        ("lost", row.lost.into()),
        ("broker_cpu_seconds_per_million", row.cpu_per_million().into()),
        ("broker_resident_bytes_before", broker.map(|usage| usage.resident_before).into()),
        ("broker_resident_bytes", broker.map(|usage| usage.resident_after).into()),
        ("broker_resident_bytes_peak", broker.and_then(|usage| usage.resident_peak).into()),
        ("broker_growth_bytes_per_each", row.growth_per_item().into()),
        ("broker_dirtied_bytes", broker.and_then(|usage| usage.dirtied_bytes).into()),
        ("broker_passed_bytes", broker.and_then(|usage| usage.write_call_bytes).into()),
        ("disk_written_bytes", row.device_written_bytes.into()),
        ("disk_written_bytes_per_published_byte", row.written_per_body_byte().into()),
        ("folder_bytes", data_dir_size.map(|size| size.end_bytes).into()),
        ("folder_bytes_peak", data_dir_size.map(|size| size.peak_bytes).into()),
        ("latency_p50_ns", latency.map(|latency| latency.p50).into()),
        ("latency_p99_ns", latency.map(|latency| latency.p99).into()),
        ("latency_p999_ns", latency.map(|latency| latency.p999).into()),
        ("latency_max_ns", latency.map(|latency| latency.max).into()),
        ("own_cpu_share", generator.map(|generator| generator.running_fraction).into()),
        ("own_cpu_micros_per_each", row.generator_micros_per_operation().into()),
        ("own_waited_share", generator.map(|generator| generator.waiting_fraction).into()),
        ("void", row.invalid_reason().into()),
    ]
}

#[cfg(test)]
mod tests {
    use super::super::tests::row;
    use super::*;

    #[test]
    fn what_was_not_measured_is_null() {
        let text = json(&[row(), Row::default()]).unwrap();
        assert!(text.contains("\"broker_cpu_seconds_per_million\":0.5,"));
        assert!(text.contains("\"broker_cpu_seconds_per_million\":null"));
        assert!(text.contains("\"folder_bytes\":null"));
        assert!(text.contains("\"void\":\"saturated\"}"));
        assert!(text.contains("\"void\":null}]"));
    }

    #[test]
    fn texts_cannot_break_out() {
        let text = json(&[Row {
            load_description: "a\"b\\c\nd".to_owned(),
            ..Row::default()
        }])
        .unwrap();
        assert!(text.contains(r#""load":"a\"b\\c\nd""#));
    }
}
