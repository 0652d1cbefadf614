//! Consumer timeouts.

use super::{Checked, Host};

/// A queue number that no queue has.
const NONE: u64 = 0;

impl Host {
    /// Cancels timed-out consumers and requeues their messages. A late acknowledgement has no
    /// effect.
    pub(super) fn time_out(&mut self) -> Checked {
        let late = self.late();
        for (number, channel, tag) in &late {
            self.said(*channel, &format!("Cancelled {tag}"))?;
            self.remove_consumers(|one| one.number == *number);
        }
        for (number, channel, _) in late {
            let mut back = Vec::new();
            for out in self.channel(channel).out.values_mut() {
                if out.consumer == Some(number) {
                    back.push((out.queue, out.number, out.place));
                    out.consumer = None;
                    out.number = NONE;
                }
            }
            for (queue, queue_number, place) in back {
                let is_it = |queue: &&mut super::Queue| queue.number == queue_number;
                if let Some(of) = self.queues.get_mut(&queue).filter(is_it) {
                    let entry = of.out.remove(&place).unwrap();
                    self.requeue_entry(queue, place, entry, false);
                }
            }
        }
        self.trim();
        Ok(())
    }

    /// Returns the number, channel and tag of each timed-out consumer.
    pub(super) fn late(&self) -> Vec<(u64, u16, String)> {
        let consumers = self.queues.values().flat_map(|queue| &queue.consumers);
        let is_late = |one: &&super::Consumer| {
            let Some(timeout) = one.timeout else {
                return false;
            };
            self.channels[&one.channel]
                .out
                .values()
                .any(|out| out.consumer == Some(one.number) && out.since + timeout <= self.now)
        };
        consumers
            .filter(is_late)
            .map(|one| (one.number, one.channel, one.tag.clone()))
            .collect()
    }
}
