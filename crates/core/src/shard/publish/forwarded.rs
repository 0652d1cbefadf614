//! Duplicate detection for shovels and federation links: the identifiers of the messages that each
//! link has stored here, and this virtual host's identity as a message source. See
//! [`crate::forwarding`].
//!
//! A link resends messages whose confirms it has not received, so each message has an identifier.
//! As a destination, the shard remembers the latest identifiers of each link in a *window*. As a
//! source, it derives identifiers from its random *identity* and from a seed that changes at each
//! start. The period from one start to the next is an *epoch*.

use std::collections::VecDeque;
use std::sync::Arc;

use menzil_model::{Fact, Map, Name, QueueId, Set};
use smallvec::smallvec;

use crate::api::forwarding::{
    IDS_MAX, Identify, RESENT, hash_with_seed, redeliveries_after_crash_max,
};
use crate::api::{ChannelKey, Context, Refusal};
use crate::delivery::{AnnouncedMessageIds, ForwardedMessageId, MessageIdGenerator, RestartEpoch};
use crate::shard::{Clients, Shard};

/// Limits on the shovel and federation links, and their message identifiers, that are remembered
/// for duplicate detection. Beyond either, the least recently used link is forgotten.
const LINKS_MAX: usize = 8192;
const TOTAL_IDS_MAX: usize = 8 << 20;
/// The maximum number of message identifiers in one record of a checkpoint.
const IDS_PER_FACT: usize = 2048;
/// A bit that is set in a remembered identifier if the message is not in the journal. It reuses the
/// position of the `RESENT` flag, which is never part of a stored identifier.
const TRANSIENT_BIT: u64 = RESENT;
/// A reserved link ID under which epochs are stored. Each epoch is encoded as two message
/// identifiers, so that a cluster member of version 0.2.0, which does not know epochs, stores them
/// like those of any link.
const EPOCHS_LINK: u64 = u64::from_be_bytes(*b"\xffepochs\xff");
/// The number of epochs (starts of the shard) that are remembered. A message from an earlier epoch
/// gets a different identifier when it is delivered again, and may then be forwarded twice.
const EPOCHS_MAX: u32 = 1024;
/// The estimated checkpoint size of one message identifier.
const ID_BYTES: usize = 9;
/// The estimated checkpoint size of the fact for a link or an epoch, without its identifiers.
const FACT_BYTES: usize = 64;

/// The identifiers of the messages that links have recently stored in this shard.
#[derive(Debug, Default)]
pub(crate) struct ForwardedIds {
    /// The random number that identifies this virtual host as a source. It is created on first use.
    identity: Option<u64>,
    epochs: Vec<RestartEpoch>,
    /// The recent identifiers of each link, by the link's id.
    windows: Map<u64, RecentForwardedIds>,
    /// The number of identifiers in all windows.
    id_count: usize,
    /// A logical clock that advances with each addition, for least-recently-used eviction.
    clock: u64,
}

/// The window of one link.
#[derive(Debug, Default)]
struct RecentForwardedIds {
    /// The identifiers of one link's forwarded messages, oldest first. Shared with checkpoints.
    ids: Arc<VecDeque<u64>>,
    /// The number of identifiers to remember.
    capacity: u32,
    /// The identifiers of messages that were stored when the link resent them. The first attempt
    /// may still arrive, on a connection that the link has abandoned.
    resent: Set<u64>,
    /// The index of the last journal record that stored one of these message identifiers.
    last_journal_index: u64,
    /// The value of the logical clock at the last addition.
    used_at: u64,
}

#[derive(Debug)]
pub(crate) struct ForwardedIdsSnapshot {
    identity: Option<u64>,
    epochs: Vec<RestartEpoch>,
    windows: Vec<WindowSnapshot>,
}

/// The remembered identifiers of one link, copied for a checkpoint.
#[derive(Debug)]
struct WindowSnapshot {
    link: u64,
    capacity: u32,
    used_at: u64,
    ids: Arc<VecDeque<u64>>,
}

/// The remembered identifiers of one link, copied for a planned change of leader.
#[derive(Debug)]
pub(crate) struct MovedWindow {
    pub(crate) link: u64,
    pub(crate) capacity: u32,
    pub(crate) ids: Vec<u64>,
}

impl ForwardedMessageId {
    pub(crate) fn to_fact(self) -> Fact {
        Fact::Forwarded {
            link: self.link,
            keep: self.window_size,
            ids: smallvec![self.number],
        }
    }
}

impl RestartEpoch {
    fn to_fact(self) -> Fact {
        // Checkpoints leave out identifiers with `TRANSIENT_BIT`, which is the lowest bit. The
        // index is shifted left so that this bit is clear, and seeds are generated with the bit
        // clear.
        Fact::Forwarded {
            link: EPOCHS_LINK,
            keep: 2 * EPOCHS_MAX,
            ids: smallvec![self.starts_after_index << 1, self.seed],
        }
    }
}

impl ForwardedIds {
    pub(crate) fn set_source_identity(&mut self, identity: u64) {
        self.identity = Some(identity);
    }

    /// If a forwarded message is already stored, returns the journal index that its confirm must
    /// wait for. Only a resend searches the link's identifiers, so a linear search is enough.
    pub(crate) fn find_original_of_resend(&self, id: ForwardedMessageId) -> Option<u64> {
        let window = self.windows.get(&id.link)?;
        let mut newest_first = window.ids.iter().rev();
        let is_known = window.resent.contains(&id.number)
            || (id.is_resent && newest_first.any(|other| other & !TRANSIENT_BIT == id.number));
        is_known.then_some(window.last_journal_index)
    }

    /// Remembers the identifier of an accepted forwarded message whose confirm waits for the
    /// journal index `index`. If the message `is_written` to the journal, call this after it is
    /// enqueued.
    pub(crate) fn remember_id(&mut self, id: ForwardedMessageId, is_written: bool, index: u64) {
        // The identifier of a written message was already added when its record was applied.
        if !is_written {
            self.add_message_ids(index, id.link, id.window_size, &[id.number | TRANSIENT_BIT]);
        }
        if id.is_resent
            && let Some(window) = self.windows.get_mut(&id.link)
        {
            window.resent.insert(id.number);
        }
    }

    /// Adds identifiers to a link's window, which keeps the latest `capacity` of them. `index` is
    /// the journal index that the confirm of a resend must wait for.
    pub(crate) fn add_message_ids(&mut self, index: u64, link: u64, capacity: u32, added: &[u64]) {
        if link == EPOCHS_LINK {
            return self.add_restart_epochs(added);
        }
        self.clock += 1;
        let window = self.windows.entry(link).or_default();
        window.capacity = capacity;
        window.used_at = self.clock;
        window.last_journal_index = window.last_journal_index.max(index);
        let ids = Arc::make_mut(&mut window.ids);
        self.id_count -= ids.len();
        for id in added {
            while ids.len() >= capacity as usize
                && let Some(oldest) = ids.pop_front()
            {
                if !window.resent.is_empty() {
                    window.resent.remove(&(oldest & !TRANSIENT_BIT));
                }
            }
            ids.push_back(*id);
        }

        self.id_count += ids.len();
        self.evict_windows_over_limits();
    }

    /// Removes the least recently used windows until the shard is within both limits.
    #[inline]
    fn evict_windows_over_limits(&mut self) {
        while self.id_count > TOTAL_IDS_MAX || self.windows.len() > LINKS_MAX {
            let least_recent = self
                .windows
                .iter()
                .min_by_key(|(_, window)| window.used_at)
                .map(|(link, _)| *link);
            let Some(window) = least_recent.and_then(|link| self.windows.remove(&link)) else {
                break;
            };
            self.id_count -= window.ids.len();
        }
    }

    fn add_restart_epochs(&mut self, numbers: &[u64]) {
        let (pairs, _) = numbers.as_chunks();
        for &[shifted_index, seed] in pairs {
            self.epochs.push(RestartEpoch {
                starts_after_index: shifted_index >> 1,
                seed,
            });
        }
        let excess = self.epochs.len().saturating_sub(EPOCHS_MAX as usize);
        self.epochs.drain(..excess);
    }

    pub(crate) fn snapshot(&self) -> ForwardedIdsSnapshot {
        let windows = self.windows.iter();
        ForwardedIdsSnapshot {
            identity: self.identity,
            epochs: self.epochs.clone(),
            windows: windows
                .map(|(&link, window)| WindowSnapshot {
                    link,
                    capacity: window.capacity,
                    used_at: window.used_at,
                    ids: Arc::clone(&window.ids),
                })
                .collect(),
        }
    }

    /// Returns the windows with identifiers that the journal lacks.
    fn transient_windows(&self) -> impl Iterator<Item = (&u64, &RecentForwardedIds)> {
        self.windows
            .iter()
            .filter(|(_, window)| window.ids.iter().any(|id| id & TRANSIENT_BIT != 0))
    }

    /// Estimates the encoded size of [`Self::export_windows`].
    pub(crate) fn handoff_bytes(&self) -> u64 {
        self.transient_windows()
            .map(|(_, window)| (ID_BYTES * window.ids.len()) as u64)
            .sum()
    }

    /// Copies the windows that the next leader cannot rebuild, the least recently used one first.
    pub(crate) fn export_windows(&self) -> Vec<MovedWindow> {
        let mut windows: Vec<_> = self.transient_windows().collect();
        windows.sort_unstable_by_key(|(_, window)| window.used_at);
        windows
            .into_iter()
            .map(|(&link, window)| MovedWindow {
                link,
                capacity: window.capacity,
                ids: window.ids.iter().copied().collect(),
            })
            .collect()
    }

    /// Replaces windows with those of the previous leader. That leader's log is committed, so the
    /// confirm of a resend need not wait for any of its records.
    pub(crate) fn import_windows(&mut self, windows: &[MovedWindow]) {
        for moved in windows {
            if let Some(replaced) = self.windows.remove(&moved.link) {
                self.id_count -= replaced.ids.len();
            }
            self.add_message_ids(0, moved.link, moved.capacity, &moved.ids);
        }
    }

    pub(crate) fn checkpoint_bytes(&self) -> u64 {
        (ID_BYTES * self.id_count + FACT_BYTES * (self.windows.len() + self.epochs.len())) as u64
    }
}

impl ForwardedIdsSnapshot {
    pub(crate) fn write_to_checkpoint(mut self, sink: &mut dyn FnMut(&Fact)) {
        if let Some(identity) = self.identity {
            sink(&Fact::Identity(identity));
        }
        for epoch in self.epochs {
            sink(&epoch.to_fact());
        }
        // Writing the least recently used link first preserves the eviction order across a restart.
        self.windows.sort_unstable_by_key(|window| window.used_at);
        for window in self.windows {
            let durable_ids: Vec<_> = window
                .ids
                .iter()
                .copied()
                .filter(|id| id & TRANSIENT_BIT == 0)
                .collect();
            for ids in durable_ids.chunks(IDS_PER_FACT) {
                sink(&Fact::Forwarded {
                    link: window.link,
                    keep: window.capacity,
                    ids: ids.into(),
                });
            }
        }
    }
}

impl Shard {
    /// Begins a new epoch (hash seed) for message identifiers, unless the shard has no identity
    /// yet. Call it at each start, before anything is published. The identity is recorded again to
    /// obtain a current journal index.
    pub(crate) fn begin_message_id_epoch(&mut self, cx: &mut Context<'_>) {
        if let Some(identity) = self.forwarded_ids.identity {
            let durable = true;
            let index = self.journal_and_apply(cx, Fact::Identity(identity), durable);
            let epoch = RestartEpoch {
                starts_after_index: index,
                seed: hash_with_seed(index, &cx.now.to_be_bytes()) & !TRANSIENT_BIT,
            };
            self.journal_and_apply(cx, epoch.to_fact(), durable);
        }
    }

    /// Returns a number that distinguishes a queue from all others, even in a virtual host that was
    /// created again. The first call on a shard journals a topology change, whose commit the caller
    /// must wait for.
    pub(crate) fn queue_identity(
        &mut self,
        cx: &mut Context<'_>,
        queue: QueueId,
        entropy: u128,
    ) -> u64 {
        let random = hash_with_seed(cx.now, &entropy.to_be_bytes());
        if self.forwarded_ids.identity.is_none() {
            self.journal_and_apply(cx, Fact::Identity(random), true);
        }
        let identity = self.forwarded_ids.identity.unwrap_or(random);
        hash_with_seed(identity, &queue.0.to_be_bytes())
    }

    /// Creates the generator of message identifiers for a new consumer of a shovel or federation
    /// link. The consumer's reply must wait for the commit of the last topology change. Each named
    /// reader of a stream gets different identifiers, so that a new reader can read the stream
    /// again.
    pub(crate) fn create_message_id_generator(
        &mut self,
        cx: &mut Context<'_>,
        queue: QueueId,
        reader: Option<&Name>,
        entropy: u128,
    ) -> MessageIdGenerator {
        let random = hash_with_seed(cx.now, &entropy.to_be_bytes());
        let source = self.queue_identity(cx, queue, entropy);
        MessageIdGenerator {
            source: reader.map_or(source, |name| hash_with_seed(source, name.as_bytes())),
            transient_seed: self.ensure_transient_identity(random).key,
            epochs: self.forwarded_ids.epochs.as_slice().into(),
        }
    }
}

impl Clients {
    /// Handles `confirm.identify`, which announces the identifiers of the channel's next publishes.
    pub(crate) fn set_announced_message_ids(
        &mut self,
        key: ChannelKey,
        identify: Identify,
    ) -> Result<(), Refusal> {
        if identify.ids.len() > IDS_MAX {
            return Err(Refusal::LimitReached {
                what: "identifiers in confirm.identify",
                limit: IDS_MAX as u64,
            });
        }
        if let Some(channel) = self.channel(key) {
            channel.publish_ids = Some(Box::new(AnnouncedMessageIds {
                // A client must not write under the ID that is reserved for epochs, so that ID is
                // changed.
                link: if identify.link == EPOCHS_LINK {
                    EPOCHS_LINK ^ 1
                } else {
                    identify.link
                },
                window_size: redeliveries_after_crash_max(identify.prefetch),
                ids: identify.ids.into(),
            }));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resent_message_id(link: u64, number: u64) -> ForwardedMessageId {
        ForwardedMessageId {
            link,
            window_size: 3,
            number,
            is_resent: true,
        }
    }

    #[test]
    fn a_window_keeps_the_newest_identifiers() {
        let mut forwarded = ForwardedIds::default();
        for number in [2, 4, 6, 8] {
            forwarded.remember_id(resent_message_id(1, number), false, 0);
        }
        let known = [2, 4, 6, 8].map(|number| {
            forwarded
                .find_original_of_resend(resent_message_id(1, number))
                .is_some()
        });
        assert_eq!(known, [false, true, true, true]);
        assert_eq!(
            (forwarded.id_count, forwarded.windows[&1].resent.len()),
            (3, 3)
        );
    }

    #[test]
    fn the_least_recently_used_link_is_evicted() {
        let mut forwarded = ForwardedIds::default();
        for link in (0..LINKS_MAX as u64).chain([0, u64::MAX]) {
            forwarded.add_message_ids(7, link, 3, &[2]);
        }
        let known = [0, 1, 2, u64::MAX]
            .map(|link| forwarded.find_original_of_resend(resent_message_id(link, 2)));
        assert_eq!(known, [Some(7), None, Some(7), Some(7)]);
        forwarded.add_message_ids(8, 0, u32::MAX, &vec![4; TOTAL_IDS_MAX - 3]);
        assert_eq!(
            (forwarded.id_count, forwarded.windows.len()),
            (TOTAL_IDS_MAX, 2)
        );
    }
}
