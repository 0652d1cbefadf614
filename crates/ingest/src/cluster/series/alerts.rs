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

impl Leader {
    /// Waits until a majority has a collection's feed up to a position. Returns false at the timeout.
    pub(crate) fn wait_for_alerts(&self, name: &CollectionName, position: u64) -> bool {
        self.wait_for_voters(TIMEOUT, &|followers, node| {
            let opened = followers.open_collections.get(name);
            let sent = opened.and_then(|opened| followers.alert_positions.get(&opened.generation));
            sent.and_then(|sent| sent.get(&node)) >= Some(&position)
        })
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
        .map(AlertState::version)
        .unwrap_or_default()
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

/// Copies the alerts of the most advanced of `members`, if it is ahead of this new leader.
pub(super) fn pull(
    leader: &Leader,
    series: Series<'_>,
    key: &CollectionKey,
    members: &[NodeId],
) -> Result<(), Error> {
    let local = version_of(series.state()?.as_ref());
    let mut versions = Vec::new();
    for member in members {
        let mut connection = Connection::new(leader, *member);
        versions.push((request_version(&mut connection, key)?, connection));
    }
    let furthest = versions.into_iter().max_by_key(|(version, _)| *version);
    let Some((_, mut connection)) = furthest.filter(|(version, _)| version.is_ahead_of(local))
    else {
        return Ok(());
    };
    let mut next = Some(AlertPosition::start(local));
    while let Some(position) = next {
        let read = SeriesRequest::ReadAlerts(key.clone(), position);
        let SeriesReply::Alerts(Some((page, following))) = connection.request_series(read)? else {
            return Err(malformed());
        };
        series.write_alert_page(&page)?;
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
