//! Detects and handles segment files that are truncated, unreadable or wrongly named.
//!
//! The log walk reports their records as missing. Invariant: a file's bytes are preserved, and no
//! file replaces another.

use std::collections::BTreeMap;
use std::io;

use crate::disk::{Disk, DiskFile};
use crate::error::OpenError;
use crate::folder::{Name, quarantine};
use crate::layout::{to_usize, u64_at};
use crate::segment::{self, SegmentHeader};
use crate::survey::{Survey, Surveyed, survey};

/// Describes a problem with the file as a whole, if there is one. The log walk, not this function,
/// reports the damaged header of a used segment.
pub(crate) fn misfit<F: DiskFile>(
    surveyed: &Surveyed<F>,
    used: bool,
) -> io::Result<Option<String>> {
    let segment = &surveyed.segment;
    let head = read_head(surveyed)?;
    if let Some(header) = SegmentHeader::decode(&head, segment.id) {
        let (length, made) = (segment.length, header.length);
        return Ok((length < made).then(|| format!("is truncated to {length} of {made} bytes")));
    }
    if used {
        return Ok(None);
    }
    Ok(Some(match id_of(&head) {
        Some(id) => format!("was originally named {}", Name::Segment(id)),
        None => format!(
            "cannot be read ({} bytes): its contents are unknown",
            segment.length
        ),
    }))
}

/// Whether the header is damaged in a few bytes only. An unused segment then has lost nothing,
/// whereas one that was overwritten may have held the end of the log.
pub(crate) fn has_flipped_header<F: DiskFile>(surveyed: &Surveyed<F>) -> io::Result<bool> {
    let (head, segment) = (read_head(surveyed)?, &surveyed.segment);
    Ok(id_of(&head).is_none() && SegmentHeader::resembles(&head, segment.id, segment.length))
}

/// Returns the segment number stored in the header, if the header is intact.
pub(crate) fn original_id<F: DiskFile>(surveyed: &Surveyed<F>) -> io::Result<Option<u64>> {
    read_head(surveyed).map(|head| id_of(&head))
}

/// Returns the length stored in the header, if the header is intact and matches the file name.
pub(crate) fn made_length<F: DiskFile>(surveyed: &Surveyed<F>) -> io::Result<Option<u64>> {
    let head = read_head(surveyed)?;
    let header = SegmentHeader::decode(&head, surveyed.segment.id);
    Ok(header.map(|header| header.length))
}

fn read_head<F: DiskFile>(surveyed: &Surveyed<F>) -> io::Result<Vec<u8>> {
    let segment = &surveyed.segment;
    let mut head = vec![0; to_usize(segment.length.min(segment::HEADER_BYTES))];
    segment.file.read_at(&mut head, 0)?;
    Ok(head)
}

fn id_of(head: &[u8]) -> Option<u64> {
    u64_at(head, 8).filter(|id| SegmentHeader::decode(head, *id).is_some())
}

/// Renames segment files to the names stored in their headers, unless another file rightly has that
/// name. Two files may have been swapped, so the renames go through intermediate names that a start
/// ignores.
pub(crate) fn rename_back<D: Disk>(disk: &D) -> Result<Vec<String>, OpenError> {
    let survey = survey(disk)?;
    let mut made_as: BTreeMap<u64, u64> = BTreeMap::new();
    for surveyed in &survey.unused {
        let (id, name) = (surveyed.segment.id, Name::Segment(surveyed.segment.id));
        let original = original_id(surveyed).map_err(OpenError::io(name.to_string()))?;
        if let Some(original) = original.filter(|original| *original != id) {
            made_as.insert(original, id);
        }
    }
    let files = survey.used.iter().chain(&survey.unused);
    let ids: Vec<u64> = files.map(|surveyed| surveyed.segment.id).collect();
    // Cancel each rename whose target is held by a file that stays. That may block further renames.
    while let Some(original) = made_as.keys().copied().find(|original| {
        let leaves = made_as.values().any(|id| id == original);
        ids.contains(original) && !leaves
    }) {
        made_as.remove(&original);
    }
    let aside = |name: &str| format!("{name}-by-its-header");
    let renamed = || -> io::Result<()> {
        for (original, id) in &made_as {
            let name = Name::Segment(*original).to_string();
            disk.rename(&Name::Segment(*id).to_string(), &aside(&name))?;
        }
        for original in made_as.keys() {
            let name = Name::Segment(*original).to_string();
            disk.rename(&aside(&name), &name)?;
        }
        disk.sync_folder()
    };
    if !made_as.is_empty() {
        renamed().map_err(OpenError::io("restoring segment names"))?;
    }
    let line = |(original, id): (&u64, &u64)| {
        let (name, original) = (Name::Segment(*id), Name::Segment(*original));
        format!("{name} was renamed to its original name, {original}")
    };
    Ok(made_as.iter().map(line).collect())
}

/// Quarantines the segment files that are completely unreadable.
pub(crate) fn set_aside_unreadable<D: Disk>(
    disk: &D,
    survey: &Survey<D::File>,
) -> Result<Vec<String>, OpenError> {
    let mut actions = Vec::new();
    for surveyed in &survey.unused {
        let name = Name::Segment(surveyed.segment.id).to_string();
        let set_aside = || -> io::Result<Option<String>> {
            let Some(what) = misfit(surveyed, false)? else {
                return Ok(None);
            };
            let target = quarantine(disk, &name)?;
            disk.rename(&name, &target)?;
            disk.sync_folder()?;
            Ok(Some(format!("{name} quarantined as {target}: it {what}")))
        };
        actions.extend(set_aside().map_err(OpenError::io(name.as_str()))?);
    }
    Ok(actions)
}

/// Accepts the loss of all segments after the last existing one, so that the log continues there.
pub(crate) fn accept_end<D: Disk>(disk: &D) -> Result<Option<String>, OpenError> {
    let Some(id) = survey(disk)?.false_end() else {
        return Ok(None);
    };
    let (name, sidecar) = (Name::Segment(id), Name::Directory(id).to_string());
    let removed = disk.remove(&sidecar).and_then(|()| disk.sync_folder());
    removed.map_err(OpenError::io(sidecar))?;
    Ok(Some(format!(
        "the journal now ends with {name}: later records are lost"
    )))
}
