//! Keeps the alerts of a collection equal on all cluster members.
//!
//! Invariant: a member gets the alerts that some documents caused before it is told to count those
//! documents. So it evaluates nothing itself, and as the next leader it continues without a gap.

use menzil_cluster::NodeId;
use menzil_documents::Error;
use menzil_documents::series::alerts::{AlertPosition, AlertState, AlertVersion};
use menzil_documents::series::{Series, State};
use menzil_documents::sink::Generation;
use menzil_model::CollectionName;

use super::{CollectionKey, Connection, Leader, SeriesReply, SeriesRequest, malformed};
use crate::cluster::followers::TIMEOUT;
use crate::cluster::{node_name, not_leader};

/// Why a new leader has not got a member's alerts.
enum PullError {
    Member(Error),
    Local(Error),
}

impl Leader {
    /// Waits until a majority has a collection's feed up to a position. Returns false at the timeout.
    pub(crate) fn wait_for_alerts(&self, name: &CollectionName, position: u64) -> bool {
        self.wait_for_voters(TIMEOUT, &|followers, node| {
            let opened = followers.open_collections.get(name);
            let sent = opened.and_then(|opened| followers.alert_positions.get(&opened.generation));
            sent.and_then(|sent| sent.get(&node)) >= Some(&position)
        })
    }

    /// Whether every majority includes this node or one of `members`, with a complete file.
    fn overlaps_every_majority(&self, members: &[NodeId]) -> Result<bool, Error> {
        let local_id = self.cluster()?.local_id();
        let is_fetching = self.is_fetching();
        let fetching = self.followers.lock().fetching_members.clone();
        let is_unknown = |node: NodeId| {
            if node == local_id {
                is_fetching
            } else {
                !members.contains(&node) || fetching.contains(&node)
            }
        };
        Ok(!self
            .members()
            .ok_or_else(not_leader)?
            .has_quorum(is_unknown))
    }

    pub(super) fn record_sent_alerts(&self, node: NodeId, generation: Generation, position: u64) {
        let mut followers = self.followers.lock();
        let sent = followers.alert_positions.entry(generation).or_default();
        if sent.insert(node, position) != Some(position) {
            self.changed.notify_all();
        }
    }
}

pub(super) fn version_of(state: Option<&State>) -> AlertVersion {
    state
        .and_then(State::alerts)
        .map_or_default(AlertState::version)
}

/// Sends a member the alerts that it lacks.
pub(super) fn send(
    series: Series<'_>,
    connection: &mut Connection<'_>,
    key: &CollectionKey,
) -> Result<(), Error> {
    let mut next = Some(AlertPosition::start(request_version(connection, key)?));
    while let Some(position) = next
        && let Some((page, following)) = series.read_alert_page(position)?
    {
        connection.request_series(SeriesRequest::WriteAlerts(key.clone(), page))?;
        next = following;
    }
    Ok(())
}

/// Copies the alerts of the most advanced of `members`, if it is ahead of this new leader. A
/// member that fails is left out if the others have every change that a majority has stored.
pub(super) fn pull(
    leader: &Leader,
    series: Series<'_>,
    key: &CollectionKey,
    members: &[NodeId],
) -> Result<(), Error> {
    let mut answered = Vec::new();
    let mut failure = None;
    let mut ahead = Vec::new();
    let mut local_error = None;
    for member in members {
        match pull_from(&mut Connection::new(leader, *member), series, key) {
            Ok(()) => answered.push(*member),
            Err(PullError::Member(error)) => failure = Some((*member, error)),
            Err(PullError::Local(error)) => {
                ahead.push(*member);
                local_error = Some(error);
            }
        }
    }
    if let Some(error) = local_error {
        leader.hand_over_to(&ahead);
        return Err(error);
    }
    match failure {
        Some((member, error)) if !leader.overlaps_every_majority(&answered)? => {
            Err(Error::Unavailable(format!(
                "cannot copy the alerts from node {}: {error}; repair that node, or start the \
                 virtual host's other nodes",
                node_name(leader.cluster()?, member)
            )))
        }
        Some(_) | None => Ok(()),
    }
}

fn pull_from(
    connection: &mut Connection<'_>,
    series: Series<'_>,
    key: &CollectionKey,
) -> Result<(), PullError> {
    let remote = request_version(connection, key).map_err(PullError::Member)?;
    let local = version_of(series.state().map_err(PullError::Local)?.as_ref());
    let mut next = remote
        .is_ahead_of(local)
        .then(|| AlertPosition::start(local));
    while let Some(position) = next {
        let read = SeriesRequest::ReadAlerts(key.clone(), position);
        let reply = connection.request_series(read).map_err(PullError::Member)?;
        let SeriesReply::Alerts(Some((page, following))) = reply else {
            return Err(PullError::Member(malformed()));
        };
        series.write_alert_page(&page).map_err(PullError::Local)?;
        next = following;
    }
    Ok(())
}

fn request_version(
    connection: &mut Connection<'_>,
    key: &CollectionKey,
) -> Result<AlertVersion, Error> {
    let request = SeriesRequest::AlertVersion(key.clone());
    let SeriesReply::AlertVersion(version) = connection.request_series(request)? else {
        return Err(malformed());
    };
    Ok(version)
}
