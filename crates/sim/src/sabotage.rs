//! Bugs injected into the simulated driver, log and disk to show that the simulation detects them
//! (`PLANTED.md`).

/// A planted bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Sabotage {
    /// The `fdatasync` of a commit is skipped.
    SyncSkipped,
    /// Confirms are sent without waiting for the commit.
    ConfirmEarly,
    /// A settlement is written before a publish that preceded it in the same batch.
    SettleBeforePublish,
    /// A checkpoint includes uncommitted state.
    CheckpointUncommitted,
    /// A checkpoint releases records that the state still needs.
    LiveSegmentRecycled,
    /// The record that marks messages as possibly delivered is not written.
    DeliveringLost,
    /// Drops caused by a length limit are not written.
    OverflowLost,
    /// An atomic group of facts is written as one record for each fact.
    GroupSplit,
    /// A message for many queues is written as one record for each queue.
    FanOutSplit,
    /// A requeued message goes to the end of its queue.
    RequeueAtEnd,
    /// Some settlements are not written.
    SettleLost,
    /// Recovery applies some publishes twice, the second time as a new message.
    RecordTwice,
    /// Some reads from the journal return a different message.
    FetchSwapped,
    /// Some reads from the journal omit the last chunk of a large body.
    ChunkMissing,
    /// Purges are not written.
    PurgeLost,
    /// The expiry time of an entry is not written.
    ExpiryLost,
    /// The node ignores a failed sync.
    FailedSyncIgnored,
    /// Publishes are accepted although the disk has no room for them.
    RoomIgnored,
    /// A dead letter is written without its removal from the source queue.
    LetterKept,
    /// A dead letter is removed from its source queue, but its new entries are not written.
    LetterLost,
    /// A cold file, into which space reclamation copies old records, is used without being synced.
    ColdUnsynced,
    /// A delayed message is written as due before its time.
    DelayEarly,
    /// A delayed message is routed, but its removal from the exchange is not written.
    DelayKept,
    /// A delayed message is removed from its exchange, but its queue entries are not written.
    DelayLost,
    /// A rejected message is requeued without counting towards the delivery limit.
    LimitIgnored,
    /// A message read from the journal loses its headers, and therefore its message group.
    GroupForgotten,
    /// Deduplication keys are not written.
    KeyLost,
    /// Setting a policy is not written.
    PolicyLost,
}

impl Sabotage {
    /// All planted bugs.
    pub const ALL: [Self; 28] = [
        Self::SyncSkipped,
        Self::ConfirmEarly,
        Self::SettleBeforePublish,
        Self::CheckpointUncommitted,
        Self::LiveSegmentRecycled,
        Self::DeliveringLost,
        Self::OverflowLost,
        Self::GroupSplit,
        Self::FanOutSplit,
        Self::RequeueAtEnd,
        Self::SettleLost,
        Self::RecordTwice,
        Self::FetchSwapped,
        Self::ChunkMissing,
        Self::PurgeLost,
        Self::ExpiryLost,
        Self::FailedSyncIgnored,
        Self::RoomIgnored,
        Self::ColdUnsynced,
        Self::LetterKept,
        Self::LetterLost,
        Self::DelayEarly,
        Self::DelayKept,
        Self::DelayLost,
        Self::LimitIgnored,
        Self::GroupForgotten,
        Self::KeyLost,
        Self::PolicyLost,
    ];

    /// Whether the bug alters dead-letter records.
    pub(crate) fn affects_dead_letters(self) -> bool {
        matches!(self, Self::LetterKept | Self::LetterLost)
    }

    /// Whether the bug alters the records that route delayed messages.
    pub(crate) fn affects_delays(self) -> bool {
        matches!(self, Self::DelayKept | Self::DelayLost)
    }

    /// Looks up a bug by its variant name, ignoring case.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|bug| format!("{bug:?}").eq_ignore_ascii_case(name))
    }
}
