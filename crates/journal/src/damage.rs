//! Descriptions of damaged bytes. Recovery decides on the consequences.

use std::fmt;

/// A range of a segment whose bytes differ from those written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Damage {
    /// Number in the segment's file name.
    pub segment: u64,
    /// The offset of the first damaged byte, as far as it is known.
    pub offset: u64,
    /// The number of bytes that cannot be trusted.
    pub length: u64,
    /// The kind of damage.
    pub kind: DamageKind,
}

/// The kind of a [`Damage`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DamageKind {
    /// A payload does not match its checksum.
    Payload {
        /// The checksum in the record's header.
        expected: u32,
        /// The checksum of the bytes found.
        actual: u32,
    },
    /// A record header is invalid.
    RecordHeader,
    /// A batch header is invalid, although valid batches follow in the segment.
    BatchHeader,
    /// The segment's own header is not valid.
    SegmentHeader,
    /// Batches are missing between this offset and the next segment.
    MissingBatches,
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            DamageKind::Payload { expected, actual } => {
                write!(
                    f,
                    "payload with checksum {actual:08x} instead of {expected:08x}"
                )?;
            }
            DamageKind::RecordHeader => f.write_str("damaged record header")?,
            DamageKind::BatchHeader => f.write_str("damaged batch header")?,
            DamageKind::SegmentHeader => f.write_str("damaged segment header")?,
            DamageKind::MissingBatches => f.write_str("missing batches")?,
        }
        let Self {
            segment,
            offset,
            length,
            ..
        } = self;
        write!(f, " in segment {segment} at byte {offset} ({length} bytes)")
    }
}
