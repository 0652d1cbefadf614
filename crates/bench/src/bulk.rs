//! The scenario `beside-bulk`, which measures how a bulk load affects other clients. A second
//! publisher, called the quiet one, sends small messages to its own queue and waits for each
//! confirm.

use crate::BenchError;
use crate::cli::Common;
use crate::flow;
use crate::options::{AckMode, ExchangeKind, Options};
use crate::report::Row;

const QUIET_BODY_BYTES: usize = 100;

/// Returns a row for the quiet publisher and one for the bulk load. Each runs on its own thread, so
/// that the generator's bulk writes do not add to the measured latency.
pub(crate) fn measure(options: &Options) -> Result<Vec<Row>, BenchError> {
    let quiet = quiet_options(options);
    flow::with_topology(options, |bulk_queues| {
        flow::with_topology(&quiet, |quiet_queue| {
            let (quiet_row, bulk_row) = std::thread::scope(|scope| {
                let thread = scope.spawn(|| flow::run(&quiet, quiet_queue));
                let bulk_row = flow::run(options, bulk_queues);
                (thread.join(), bulk_row)
            });
            let quiet_row = quiet_row.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            let named = |row: Row, part: &str| Row {
                scenario: format!("{}: {part}", row.scenario),
                ..row
            };
            Ok(vec![named(quiet_row?, "quiet"), named(bulk_row?, "bulk")])
        })
    })
}

fn quiet_options(options: &Options) -> Options {
    Options {
        publisher_count: 1,
        consumer_count: 0,
        queue_count: 1,
        binding_count: 1,
        exchange: ExchangeKind::Default,
        acks: AckMode::Auto,
        body_bytes: QUIET_BODY_BYTES,
        persistent: true,
        window: Some(1),
        rate: None,
        common: Common {
            pid: None,
            data_dir: None,
            // This is `--quiet`. Only the bulk load prints progress.
            quiet: true,
            ..options.common.clone()
        },
        ..options.clone()
    }
}
