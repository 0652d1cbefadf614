//! The streams that a connection publishes or subscribes to, for the `MetadataUpdate` that tells
//! its client to look up their leader again.
//!
//! It needs no shard, because that is gone when the leader changes.

use std::collections::{BTreeMap, BTreeSet};

use menzil_core::StreamAction;
use menzil_model::Name;

use crate::command::Command;
use crate::{encode, key};

/// The size and the key of a frame.
const HEAD_BYTES: usize = 6;
/// A larger request is skipped.
const REQUEST_BYTES_MAX: usize = 64 << 10;

/// The one-byte numbers limit publishers and subscriptions to 256 each.
#[derive(Debug, Default)]
pub struct StreamsInUse {
    publishers: BTreeMap<u8, Name>,
    subscriptions: BTreeMap<u8, Name>,
    /// The start of the current frame of [`StreamsInUse::follow`].
    frame: Vec<u8>,
    /// The bytes of that frame that are still to be skipped.
    skipped_bytes: usize,
}

impl StreamsInUse {
    /// Records a request.
    pub fn note(&mut self, action: &StreamAction<'_>) {
        if let StreamAction::DeclarePublisher {
            publisher, stream, ..
        } = action
        {
            self.publishers.insert(*publisher, Name::cut(stream));
        } else if let StreamAction::Subscribe {
            subscription,
            stream,
            ..
        } = action
        {
            self.subscriptions.insert(*subscription, Name::cut(stream));
        } else if let StreamAction::DeletePublisher { publisher } = action {
            self.publishers.remove(publisher);
        } else if let StreamAction::Unsubscribe { subscription } = action {
            self.subscriptions.remove(subscription);
        }
    }

    /// Records the requests in input that another node executes, as if they all succeed. The input
    /// starts with a frame, and may be split anywhere.
    pub fn follow(&mut self, mut input: &[u8]) {
        while !input.is_empty() {
            self.skipped_bytes -= take(&mut input, self.skipped_bytes).len();
            self.fill(&mut input, HEAD_BYTES);
            let Some(&[a, b, c, d, high, low]) = self.frame.first_chunk::<HEAD_BYTES>() else {
                return;
            };
            let bytes = (u32::from_be_bytes([a, b, c, d]) as usize).saturating_add(4);
            if bytes > REQUEST_BYTES_MAX || !KEYS.contains(&u16::from_be_bytes([high, low])) {
                self.skipped_bytes = bytes.saturating_sub(HEAD_BYTES);
                self.frame.clear();
            } else if self.fill(&mut input, bytes) {
                let frame = std::mem::take(&mut self.frame);
                if let Some(Ok(Command::Request(_, action))) = frame.get(4..).map(Command::parse) {
                    self.note(&action);
                }
            }
        }
    }

    /// One `MetadataUpdate` with "stream not available" for each stream.
    pub fn updates(&self) -> Vec<u8> {
        let all = self.publishers.values().chain(self.subscriptions.values());
        let mut frames = Vec::new();
        for stream in all.map(Name::as_bytes).collect::<BTreeSet<_>>() {
            encode::metadata_update(&mut frames, stream);
        }
        frames
    }

    /// Returns whether `frame` has that many bytes now.
    fn fill(&mut self, input: &mut &[u8], bytes: usize) -> bool {
        let missing = bytes.saturating_sub(self.frame.len());
        self.frame.extend_from_slice(take(input, missing));
        self.frame.len() >= bytes
    }
}

const KEYS: [u16; 4] = [
    key::DECLARE_PUBLISHER,
    key::DELETE_PUBLISHER,
    key::SUBSCRIBE,
    key::UNSUBSCRIBE,
];

fn take<'a>(input: &mut &'a [u8], most: usize) -> &'a [u8] {
    let (first, rest) = input.split_at(most.min(input.len()));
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
            input.chunks(size).for_each(|chunk| streams.follow(chunk));
            assert_eq!(streams.updates(), [update(b'a'), update(b'c')].concat());
        }
    }
}
