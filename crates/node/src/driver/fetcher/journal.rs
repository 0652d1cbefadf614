//! Reads the messages of a fetch from the journal.

use std::sync::Arc;

use menzil_core::FetchRequest;
use menzil_model::fact::{read_chunk, read_message, read_parts, read_short_message};
use menzil_model::{FactIndex, Map, Message};

use super::kept_records::Part;
use super::{Fetch, ReadResult};
use crate::driver::Node;
use crate::driver::chunks::move_out_of_heap;
use crate::storage::commit_log::FactReader;

/// Reads the messages that are not among the kept records.
pub(super) fn read_from_journal(
    node: &Node,
    facts: FactReader<'_>,
    fetch: &Fetch,
    spare: Vec<Arc<Message>>,
) -> ReadResult {
    let kept_records = &node.fetch_queue.kept_records;
    let Some(kept) = kept_records.find(fetch.instance, &fetch.wanted) else {
        return read_records(node, facts, fetch, spare);
    };
    let missing = std::iter::zip(&fetch.wanted, &kept).filter(|(_, message)| message.is_none());
    let rest = Fetch {
        wanted: missing.map(|(request, _)| *request).collect(),
        spare: Vec::new(),
        ..*fetch
    };
    let mut result = read_records(node, facts, &rest, spare);
    let mut read = result.messages.into_iter();
    result.messages = std::iter::zip(&fetch.wanted, kept)
        .map(|(request, message)| (request.sequence, message.or_else(|| read.next()?.1)))
        .collect();
    result
}

/// Reads messages from the journal in one pass, because most of their records are adjacent.
fn read_records(
    node: &Node,
    facts: FactReader<'_>,
    fetch: &Fetch,
    spare: Vec<Arc<Message>>,
) -> ReadResult {
    let is_ascending = fetch
        .wanted
        .is_sorted_by(|request, next| request.origin.index < next.origin.index);
    let is_simple = |request: &FetchRequest| request.chunks.count == 0 && request.origin.part == 0;
    if is_ascending && fetch.wanted.iter().all(is_simple) {
        read_in_order(node, facts, fetch, spare)
    } else {
        read_general(node, facts, fetch)
    }
}

/// The fast path: decodes each message directly from the read buffer, with a single copy.
fn read_in_order(
    node: &Node,
    facts: FactReader<'_>,
    fetch: &Fetch,
    mut spare: Vec<Arc<Message>>,
) -> ReadResult {
    let wanted = &fetch.wanted;
    let origins = wanted.iter().map(|request| request.origin.fact());
    let absent = |request: &FetchRequest| (request.sequence, None);
    let mut messages: Vec<_> = wanted.iter().map(absent).collect();
    let mut unreadable = Vec::new();
    let kept_records = &node.fetch_queue.kept_records;
    let watermark = node.alarms.usage().memory_limit;
    facts.read_each(origins, &mut |position, record| {
        let (Some(request), Some((_, slot))) = (wanted.get(position), messages.get_mut(position))
        else {
            return;
        };
        let record_bytes = record.as_ref().map_or(0, |record| record.len() as u64);
        let message = record
            .map_err(|error| error.to_string())
            .and_then(|record| {
                read_short_message(record, request.origin.part, spare.pop())
                    .map_err(|error| error.to_string())
            });
        match message {
            Ok(message) => {
                *slot = Some(message);
                let key = (fetch.instance, request.origin.index);
                kept_records.offer(key, std::slice::from_ref(slot), record_bytes, watermark);
            }
            Err(error) => unreadable.push((request.origin.index, error)),
        }
    });
    ReadResult {
        messages,
        unreadable,
    }
}

/// The general path: handles chunked bodies, and records that hold several messages.
fn read_general(node: &Node, facts: FactReader<'_>, fetch: &Fetch) -> ReadResult {
    let mut requests: Vec<_> = fetch.wanted.iter().enumerate().collect();
    requests.sort_by_key(|(_, request)| request.origin.index);
    let by_record: Vec<_> = requests
        .chunk_by(|(_, request), (_, next)| request.origin.index == next.origin.index)
        .collect();
    let origins = by_record
        .iter()
        .filter_map(|requests| Some(requests.first()?.1.origin.fact()));

    let absent = |request: &FetchRequest| (request.sequence, None);
    let mut messages: Vec<_> = fetch.wanted.iter().map(absent).collect();
    // The records of the messages that are still missing after this pass, such as chunked ones.
    let mut records = Map::default();
    facts.read_each(origins, &mut |position, record| {
        let record = record.map_err(|error| error.to_string());
        let mut parts = None;
        for (place, request) in by_record.get(position).copied().unwrap_or_default() {
            let index = request.origin.index;
            let message = match record {
                Ok(record) if request.chunks.count == 0 => parts
                    .get_or_insert_with(|| decode_parts(node, fetch, index, record))
                    .get(request.origin.part as usize)
                    .cloned()
                    .flatten(),
                Ok(_) | Err(_) => None,
            };
            if message.is_none() {
                records
                    .entry(index)
                    .or_insert_with(|| record.clone().map(<[u8]>::to_vec));
            } else if let Some((_, slot)) = messages.get_mut(*place) {
                *slot = message;
            }
        }
    });

    let record = |index: u64| match records.get(&index) {
        Some(record) => record.as_ref().map_err(String::clone),
        None => Err("the read returned no result".to_owned()),
    };
    let mut unreadable = Vec::new();
    for (request, (_, slot)) in std::iter::zip(&fetch.wanted, &mut messages) {
        if slot.is_none() {
            match load_message(node, facts, fetch, request, record) {
                Ok(message) => *slot = Some(message),
                Err(error) => unreadable.push((request.origin.index, error)),
            }
        }
    }
    ReadResult {
        messages,
        unreadable,
    }
}

/// Decodes the messages of a record, and keeps them if the next reads will need them.
fn decode_parts(node: &Node, fetch: &Fetch, index: u64, record: &[u8]) -> Vec<Part> {
    let parts = read_parts(record).unwrap_or_default();
    let watermark = node.alarms.usage().memory_limit;
    let kept_records = &node.fetch_queue.kept_records;
    kept_records.offer(
        (fetch.instance, index),
        &parts,
        record.len() as u64,
        watermark,
    );
    parts
}

fn load_chunk(
    node: &Node,
    facts: FactReader<'_>,
    fetch: &Fetch,
    index: u64,
) -> Result<bytes::Bytes, String> {
    let key = (fetch.instance, index);
    node.fetch_queue.chunks.get_or_read(key, || {
        let record = facts.read(FactIndex(index));
        let chunk = read_chunk(&record.map_err(|error| error.to_string())?)
            .map_err(|error| error.to_string())?;
        Ok(if fetch.is_for_delivery {
            chunk
        } else {
            move_out_of_heap(chunk)
        })
    })
}

fn load_message<'a>(
    node: &Node,
    facts: FactReader<'_>,
    fetch: &Fetch,
    request: &FetchRequest,
    record: impl Fn(u64) -> Result<&'a Vec<u8>, String>,
) -> Result<Arc<Message>, String> {
    let chunks = request
        .chunks
        .indexes()
        .map(|index| load_chunk(node, facts, fetch, index))
        .collect::<Result<_, String>>()?;
    let origin = request.origin;
    read_message(record(origin.index)?, origin.part, chunks).map_err(|error| error.to_string())
}
