//! Tracks the streams that a connection publishes or subscribes to.
//!
//! When the leader of a virtual host changes, the client must get a `MetadataUpdate` for each of
//! these streams, which makes it look up the leader again. The old leader's state is no longer
//! available at that time, so the connection keeps this list itself.

use std::collections::{BTreeMap, BTreeSet};

use menzil_core::StreamAction;
use menzil_model::Name;

use crate::command::Command;
use crate::{encode, key};

/// The length of the size field that starts a frame.
const SIZE_BYTES: usize = 4;
/// The length of a frame's size field and its key, which is the number of its command.
const HEAD_BYTES: usize = SIZE_BYTES + 2;
/// Requests above this size are skipped.
const REQUEST_BYTES_MAX: usize = 64 << 10;

/// The stream of each publisher and subscription of a connection, by its number in the protocol.
#[derive(Debug, Default)]
pub struct StreamsInUse {
    publishers: BTreeMap<u8, Name>,
    subscriptions: BTreeMap<u8, Name>,
    /// The bytes received so far of the frame that [`StreamsInUse::scan_forwarded_input`] is
    /// reading.
    frame: Vec<u8>,
    /// The bytes of that frame that are still to be skipped.
    bytes_to_skip: usize,
}

impl StreamsInUse {
    /// Records a request that adds or removes a publisher or a subscription, and ignores any other.
    pub fn record_request(&mut self, action: &StreamAction<'_>) {
        if let StreamAction::DeclarePublisher {
            publisher, stream, ..
        } = action
        {
            self.publishers
                .insert(*publisher, Name::truncated_from(stream));
        } else if let StreamAction::Subscribe {
            subscription,
            stream,
            ..
        } = action
        {
            self.subscriptions
                .insert(*subscription, Name::truncated_from(stream));
        } else if let StreamAction::DeletePublisher { publisher } = action {
            self.publishers.remove(publisher);
        } else if let StreamAction::Unsubscribe { subscription } = action {
            self.subscriptions.remove(subscription);
        }
    }

    /// Scans client input that is forwarded to another node, and records its requests as if they
    /// all succeed. The first input must start at a frame boundary; later input may be split
    /// anywhere.
    pub fn scan_forwarded_input(&mut self, mut input: &[u8]) {
        while !input.is_empty() {
            let skipped = take(&mut input, self.bytes_to_skip);
            self.bytes_to_skip -= skipped.len();

            self.fill_frame(&mut input, HEAD_BYTES);
            let Some(&[size @ .., key_high, key_low]) = self.frame.first_chunk::<HEAD_BYTES>()
            else {
                return;
            };
            let frame_bytes = (u32::from_be_bytes(size) as usize).saturating_add(SIZE_BYTES);
            let key = u16::from_be_bytes([key_high, key_low]);
            if frame_bytes > REQUEST_BYTES_MAX || !TRACKED_KEYS.contains(&key) {
                self.bytes_to_skip = frame_bytes.saturating_sub(HEAD_BYTES);
                self.frame.clear();
                continue;
            }

            self.fill_frame(&mut input, frame_bytes);
            if self.frame.len() < frame_bytes {
                return;
            }
            let frame = std::mem::take(&mut self.frame);
            if let Some(content) = frame.get(SIZE_BYTES..)
                && let Ok(Command::Request(_, action)) = Command::parse(content)
            {
                self.record_request(&action);
            }
        }
    }

    /// Encodes one `MetadataUpdate` with "stream not available" for each stream.
    pub fn encode_metadata_updates(&self) -> Vec<u8> {
        let streams: BTreeSet<_> = self
            .publishers
            .values()
            .chain(self.subscriptions.values())
            .map(Name::as_bytes)
            .collect();
        let mut frames = Vec::new();
        for stream in streams {
            encode::metadata_update(&mut frames, stream);
        }
        frames
    }

    /// Moves input to `frame` until that has `bytes` bytes or the input is empty.
    fn fill_frame(&mut self, input: &mut &[u8], bytes: usize) {
        let missing = bytes.saturating_sub(self.frame.len());
        self.frame.extend_from_slice(take(input, missing));
    }
}

const TRACKED_KEYS: [u16; 4] = [
    key::DECLARE_PUBLISHER,
    key::DELETE_PUBLISHER,
    key::SUBSCRIBE,
    key::UNSUBSCRIBE,
];

/// Removes up to `bytes_max` bytes from the start of the input, and returns them.
fn take<'a>(input: &mut &'a [u8], bytes_max: usize) -> &'a [u8] {
    let (first, rest) = input.split_at(bytes_max.min(input.len()));
    *input = rest;
    first
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_found_however_the_input_is_split() {
        let frame = |key: u8, fields: &[u8]| {
            let size = u8::try_from(8 + fields.len()).unwrap();
            [&[0, 0, 0, size, 0, key, 0, 1, 0, 0, 0, 9], fields].concat()
        };
        let input = [
            frame(1, b"\x01\0\0\0\x01a"),
            // The content of a publish is never taken for a request.
            frame(2, &frame(1, b"\x03\0\0\0\x01x")),
            frame(1, b"\x02\0\0\0\x01b"),
            frame(7, b"\x01\0\x01a\0\x01\0\x01\0\0\0\0"),
            frame(7, b"\x02\0\x01c\0\x01\0\x01\0\0\0\0"),
            frame(7, b"\x03\0\x01d\0\x01\0\x01\0\0\0\0"),
            frame(6, b"\x02"),
            frame(12, b"\x03"),
        ]
        .concat();
        let update = |name: u8| [0, 0, 0, 9, 0, 0x10, 0, 1, 0, 6, 0, 1, name];
        for size in 1..=input.len() {
            let mut streams = StreamsInUse::default();
            input
                .chunks(size)
                .for_each(|chunk| streams.scan_forwarded_input(chunk));
            assert_eq!(
                streams.encode_metadata_updates(),
                [update(b'a'), update(b'c')].concat()
            );
        }
    }
}
