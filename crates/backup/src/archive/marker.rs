//! The object `removals/ID`, which hides a history from the start of its removal to the end.
//!
//! Invariant: a marker hides only what existed when it was written. If a server continues the
//! history, the history is visible again.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::archive::Archive;
use crate::error::Error;
use crate::names::{BaseName, LogPosition, is_writer_id};

const DIRECTORY: &str = "removals";

#[derive(Serialize, Deserialize)]
pub(crate) struct Marker {
    pub(crate) writers: BTreeMap<String, End>,
}

/// A writer's last base, and the position after its last log object.
#[derive(Serialize, Deserialize)]
pub(crate) struct End {
    pub(crate) base: Option<BaseName>,
    pub(crate) generation: u64,
    pub(crate) next_log: u64,
}

/// Takes the writers that are being removed out of the list of a store's directories.
pub(crate) fn hide_removed(archive: &Archive, directories: &mut Vec<String>) -> Result<(), Error> {
    if !directories.iter().any(|name| name == DIRECTORY) {
        return Ok(());
    }
    for marker in Marker::read_all(archive)?.values() {
        directories.retain(|id| !marker.writers.contains_key(id));
    }
    Ok(())
}

impl Marker {
    pub(crate) fn key(id: &str) -> String {
        format!("{DIRECTORY}/{id}")
    }

    /// Reads the markers that are in effect, by the ID of their history.
    pub(crate) fn read_all(archive: &Archive) -> Result<BTreeMap<String, Self>, Error> {
        let mut markers = BTreeMap::new();
        for id in archive.list_names(DIRECTORY)? {
            let mut body = Vec::new();
            match archive.get(&Self::key(&id), &mut body) {
                Err(Error::Damaged { .. } | Error::Unreadable(_)) => continue,
                Err(error) if error.is_object_inaccessible() => continue,
                read => read?,
            }
            if let Ok(marker) = serde_json::from_slice::<Self>(&body)
                && marker.writers.keys().all(|id| is_writer_id(id))
                && !marker.has_later_objects(archive)?
            {
                markers.insert(id, marker);
            }
        }
        Ok(markers)
    }

    pub(crate) fn has_later_objects(&self, archive: &Archive) -> Result<bool, Error> {
        for (id, end) in &self.writers {
            let next = LogPosition {
                generation: end.generation,
                number: end.next_log,
            };
            if archive.has_log_from(id, next)?
                || !archive.list_bases(id, end.base.as_ref())?.is_empty()
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
