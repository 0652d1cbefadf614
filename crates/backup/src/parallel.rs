//! Makes requests in parallel, and passes their results on in order.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::thread;

use crate::error::Error;

/// Runs `work` on the items in parallel, and calls `on_result` with the results in the items'
/// order. The second argument of `work` is a buffer that each thread reuses for its items.
///
/// Stops when `on_result` returns `Break` or either function fails. `work` may have run for later
/// items by then.
pub(crate) fn map_ordered<T: Sync, R: Send>(
    items: &[T],
    threads: usize,
    work: impl Fn(&T, &mut Vec<u8>) -> Result<R, Error> + Sync,
    mut on_result: impl FnMut(&T, R) -> Result<ControlFlow<()>, Error>,
) -> Result<(), Error> {
    let next_to_start = AtomicUsize::new(0);
    let (sender, receiver) = mpsc::channel();
    thread::scope(|scope| {
        for _ in 0..threads.min(items.len()) {
            let sender = sender.clone();
            let next_to_start = &next_to_start;
            let work = &work;
            scope.spawn(move || {
                let mut buffer = Vec::new();
                loop {
                    let index = next_to_start.fetch_add(1, Ordering::Relaxed);
                    let Some(item) = items.get(index) else {
                        return;
                    };
                    let result = work(item, &mut buffer);
                    if result.is_err() {
                        // No thread begins another item.
                        next_to_start.store(items.len(), Ordering::Relaxed);
                    }
                    if sender.send((index, result)).is_err() {
                        return;
                    }
                }
            });
        }
        // The loop below ends only when every sender has been dropped.
        drop(sender);

        // A result waits here until all earlier ones have been passed on.
        let mut finished = BTreeMap::new();
        let mut next_to_pass = 0;
        for (index, result) in receiver {
            finished.insert(index, result);
            while let Some(item) = items.get(next_to_pass)
                && let Some(result) = finished.remove(&next_to_pass)
            {
                next_to_pass += 1;
                if on_result(item, result?)?.is_break() {
                    return Ok(());
                }
            }
        }
        Ok(())
    })
}
