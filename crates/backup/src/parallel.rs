//! Makes requests in parallel, and passes their results on in order.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::thread;

use crate::error::Error;

/// Runs `work` on the items, each thread with a buffer of its own, until `each` returns false or
/// something fails. `work` may have run for later items by then.
pub(crate) fn in_order<T: Sync, R: Send>(
    items: &[T],
    threads: usize,
    work: impl Fn(&T, &mut Vec<u8>) -> Result<R, Error> + Sync,
    mut each: impl FnMut(&T, R) -> Result<bool, Error>,
) -> Result<(), Error> {
    let next = AtomicUsize::new(0);
    let (sender, receiver) = mpsc::channel();
    thread::scope(|scope| {
        for _ in 0..threads.min(items.len()) {
            let sender = sender.clone();
            let next = &next;
            let work = &work;
            scope.spawn(move || {
                let mut buffer = Vec::new();
                let numbers = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
                for (number, item) in numbers.map_while(|at| Some((at, items.get(at)?))) {
                    let result = work(item, &mut buffer);
                    if result.is_err() {
                        next.store(items.len(), Ordering::Relaxed);
                    }
                    if sender.send((number, result)).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);
        let mut early = BTreeMap::new();
        let mut due = items.iter().enumerate().peekable();
        for (number, result) in receiver {
            early.insert(number, result);
            while let Some((number, item)) = due.next_if(|(number, _)| early.contains_key(number))
                && let Some(result) = early.remove(&number)
            {
                if !each(item, result?)? {
                    return Ok(());
                }
            }
        }
        Ok(())
    })
}
