//! Reads a damaged payload, to show the operator what was lost.
//!
//! Invariant: the bytes are only displayed, never replayed.

use crate::damage::{Damage, DamageKind};
use crate::disk::{Disk, DiskFile};
use crate::format::names::FileName;
use crate::format::record::{self, RecordHeader};
use crate::layout::to_usize;

/// Returns the bytes of a damaged payload, or `None` if the damage is not limited to the payload.
/// At least one of the bytes is wrong.
pub fn damaged_payload<D: Disk>(disk: &D, damage: &Damage) -> Option<Vec<u8>> {
    let DamageKind::Payload { expected, .. } = damage.kind else {
        return None;
    };
    // The file number may belong to a log segment or to a cold (compacted) file.
    let names = [
        FileName::Segment(damage.segment),
        FileName::Cold(damage.segment),
    ];
    names.iter().find_map(|name| {
        let file = disk.open(&name.to_string()).ok()?;
        let end = damage.offset.checked_add(damage.length)?;
        if file.len().ok()? < end {
            return None;
        }
        let mut bytes = vec![0; to_usize(damage.length)];
        file.read_at(&mut bytes, damage.offset).ok()?;
        let header = RecordHeader::decode_if_magic_matches(&bytes)
            .filter(|header| header.payload_crc == expected)?;
        record::payload(&bytes, &header).map(<[u8]>::to_vec)
    })
}
