//! The facts that set or clear a flag of a queue. They are stored as metadata, so that a standby of an
//! earlier release can still read the journal.

use menzil_model::{Fact, Name, QueueId};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QueueFlag {
    Paused,
    /// The queue will be deleted as soon as its dead letters have left.
    Ending,
}

impl QueueFlag {
    const ALL: [Self; 2] = [Self::Paused, Self::Ending];

    /// The section of the metadata records (`Fact::Catalogued`) that store the flag.
    fn section(self) -> &'static str {
        match self {
            Self::Paused => "queue-paused",
            Self::Ending => "queue-ending",
        }
    }

    pub(crate) fn to_fact(self, queue: QueueId, is_set: bool) -> Fact {
        Fact::Catalogued {
            section: Name::from(self.section()),
            key: vec![Name::truncated_from(queue.0.to_string().as_bytes())],
            value: is_set.then(|| "true".into()),
        }
    }
}

/// The content of a fact from [`QueueFlag::to_fact`].
#[derive(Clone, Copy)]
pub(crate) struct FlagChange {
    pub(crate) queue: QueueId,
    pub(crate) flag: QueueFlag,
    pub(crate) is_set: bool,
}

impl FlagChange {
    /// An upper bound on the size of the fact in a checkpoint.
    pub(crate) const CHECKPOINT_BYTES: u64 = 64;

    /// Parses a fact that pauses or resumes a queue.
    pub(crate) fn from_pause_fact(fact: &Fact) -> Option<Self> {
        let Fact::Catalogued {
            section,
            key,
            value,
        } = fact
        else {
            return None;
        };
        Self::from_metadata(section, key, value.as_deref())
            .filter(|change| change.flag == QueueFlag::Paused)
    }

    pub(crate) fn from_metadata(
        section: &Name,
        key: &[Name],
        value: Option<&[u8]>,
    ) -> Option<Self> {
        let has_section = |flag: &QueueFlag| flag.section().as_bytes() == section.as_bytes();
        Some(Self {
            flag: QueueFlag::ALL.into_iter().find(has_section)?,
            queue: QueueId(key.first()?.to_string().parse().ok()?),
            is_set: value.is_some(),
        })
    }
}
