//! The Tokio runtime, and the thread that keeps it reading sockets during a long command.
//!
//! Only one idle worker waits for sockets and timers. If it then runs a long command, such as a large
//! transaction, the other workers stay asleep, and no virtual host is served. Any new task wakes one of
//! them, which then takes over the waiting.

use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};

const CHECK_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) fn build() -> io::Result<Runtime> {
    let runtime = Builder::new_multi_thread()
        .enable_all()
        .thread_name("menzil")
        .build()?;
    let (running, stopped) = channel();
    // The runtime drops this task when it ends, which stops the thread.
    runtime.spawn(async move {
        let _running = running;
        std::future::pending::<()>().await;
    });
    let handle = runtime.handle().clone();
    std::thread::Builder::new()
        .name("workers".to_owned())
        .spawn(move || watch_workers(&handle, &stopped))?;
    Ok(runtime)
}

fn watch_workers(runtime: &Handle, stopped: &Receiver<()>) {
    let metrics = runtime.metrics();
    let mut counts = vec![0; metrics.num_workers()];
    while stopped.recv_timeout(CHECK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let mut is_any_busy = false;
        for (worker, previous) in counts.iter_mut().enumerate() {
            // The count is even while the worker is awake.
            let count = metrics.worker_park_unpark_count(worker);
            is_any_busy |= count == *previous && count.is_multiple_of(2);
            *previous = count;
        }
        if is_any_busy {
            runtime.spawn(async {});
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timers_fire_while_the_task_of_an_earlier_timer_does_not_yield() {
        let runtime = build().unwrap();
        if runtime.metrics().num_workers() == 1 {
            return;
        }
        let (fired, has_fired) = channel();
        runtime.spawn(async move {
            tokio::time::sleep(Duration::from_millis(400)).await;
            fired.send(()).unwrap();
        });
        let long_command = runtime.spawn(async move {
            tokio::time::sleep(Duration::from_millis(200)).await;
            has_fired.recv_timeout(Duration::from_secs(60))
        });
        assert_eq!(runtime.block_on(long_command).unwrap(), Ok(()));
    }
}
