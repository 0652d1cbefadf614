//! The frames with which a leader replicates collections to another member. Numbers are varints,
//! and texts are prefixed with their length.
//!
//! `request = virtual host | group | location | kind | fields`
//!
//! `reply = kind | fields`
//!
//! A frame about time series has a single field, which is a JSON text.
//!
//! A *collection* is a table of documents, of which each cluster member has its own copy. A *page*
//! is a batch of its rows. A *generation* distinguishes a collection from deleted collections of
//! the same name.

use menzil_documents::document::Row;
use menzil_documents::sink::{CopyState, Cursor, Generation, Page};
use menzil_model::wire::{Reader, Writer};
use menzil_model::{CollectionName, Name};

use super::series::{SeriesReply, SeriesRequest};

const REQUEST_LIST: u64 = 0;
const REQUEST_READ: u64 = 1;
const REQUEST_WRITE: u64 = 2;
const REQUEST_REMOVE: u64 = 3;
const REQUEST_IS_FETCHING: u64 = 4;
const REQUEST_FINISH_FETCH: u64 = 5;
const REQUEST_SERIES: u64 = 6;
const REQUEST_READ_ROW: u64 = 7;
const REQUEST_COMPARE: u64 = 8;

const REPLY_STATES: u64 = 0;
const REPLY_PAGE: u64 = 1;
const REPLY_REFUSED: u64 = 2;
const REPLY_IS_FETCHING: u64 = 3;
const REPLY_SERIES: u64 = 4;

/// The virtual host whose collections a request is about.
pub(super) struct Address {
    pub(super) vhost: Name,
    /// The ID of the virtual host's Raft group.
    pub(super) group: u64,
    /// Where the leader stores the collections.
    pub(super) location: String,
}

pub(super) enum Request {
    /// Asks for the state of the member's copy of each collection.
    List,
    /// Asks for the page of rows that follows the row with the given id.
    Read(CollectionName, u64),
    /// Stores a page of rows in the member's copy.
    Write(Page),
    /// Deletes the member's copy of a collection, if it has the given generation.
    Remove(CollectionName, Generation),
    /// Asks whether the member has lost its file and is still fetching the rows again. The request
    /// needs feature level 2.
    IsFetching,
    /// Tells the member that it has been sent the rows of all collections. The request needs
    /// feature level 2.
    FinishFetch,
    Series(Box<SeriesRequest>),
    /// Asks for a page with only the row of the given id. The request needs release 0.4.
    ReadRow(CollectionName, u64),
    /// Sends the checksums of the recent rows up to an id, and asks for a page with a row that
    /// differs. The request needs release 0.4.
    Compare(CollectionName, u64, Vec<u8>),
}

pub(super) enum Reply {
    States(Vec<CopyState>),
    Page(Page),
    Refused(String),
    IsFetching(bool),
    Series(Box<SeriesReply>),
}

impl Request {
    pub(super) fn encode(&self, address: &Address) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_long_string(address.vhost.as_bytes());
        out.put_varint(address.group);
        out.put_long_string(address.location.as_bytes());
        match self {
            Self::List => out.put_varint(REQUEST_LIST),
            Self::Read(name, after) => {
                out.put_varint(REQUEST_READ);
                out.put_long_string(name.as_str().as_bytes());
                out.put_varint(*after);
            }
            Self::ReadRow(name, id) => {
                out.put_varint(REQUEST_READ_ROW);
                out.put_long_string(name.as_str().as_bytes());
                out.put_varint(*id);
            }
            Self::Compare(name, id, checksums) => {
                out.put_varint(REQUEST_COMPARE);
                out.put_long_string(name.as_str().as_bytes());
                out.put_varint(*id);
                out.put_long_string(checksums);
            }
            Self::Write(page) => {
                out.put_varint(REQUEST_WRITE);
                put_page(&mut out, page);
            }
            Self::Remove(name, generation) => {
                out.put_varint(REQUEST_REMOVE);
                out.put_long_string(name.as_str().as_bytes());
                put_numbers(&mut out, &[generation.group, generation.backlog]);
            }
            Self::IsFetching => out.put_varint(REQUEST_IS_FETCHING),
            Self::FinishFetch => out.put_varint(REQUEST_FINISH_FETCH),
            Self::Series(request) => put_json(&mut out, REQUEST_SERIES, request),
        }
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<(Address, Self)> {
        let mut input = FieldReader {
            reader: Reader::new(bytes),
        };
        let address = Address {
            vhost: Name::truncated_from(input.reader.long_string().ok()?),
            group: input.number()?,
            location: input.text()?,
        };
        let request = match input.number()? {
            REQUEST_LIST => Self::List,
            REQUEST_READ => Self::Read(input.name()?, input.number()?),
            REQUEST_READ_ROW => Self::ReadRow(input.name()?, input.number()?),
            REQUEST_COMPARE => Self::Compare(input.name()?, input.number()?, input.bytes()?),
            REQUEST_WRITE => Self::Write(input.page()?),
            REQUEST_REMOVE => Self::Remove(input.name()?, input.generation()?),
            REQUEST_IS_FETCHING => Self::IsFetching,
            REQUEST_FINISH_FETCH => Self::FinishFetch,
            REQUEST_SERIES => Self::Series(input.json()?),
            _ => return None,
        };
        Some((address, request))
    }
}

impl Reply {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            Self::States(states) => {
                put_numbers(&mut out, &[REPLY_STATES, states.len() as u64]);
                for state in states {
                    put_state(&mut out, state);
                }
            }
            Self::Page(page) => {
                out.put_varint(REPLY_PAGE);
                put_page(&mut out, page);
            }
            Self::Refused(reason) => {
                out.put_varint(REPLY_REFUSED);
                out.put_long_string(reason.as_bytes());
            }
            Self::IsFetching(is_fetching) => {
                put_numbers(&mut out, &[REPLY_IS_FETCHING, u64::from(*is_fetching)]);
            }
            Self::Series(reply) => put_json(&mut out, REPLY_SERIES, reply),
        }
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut input = FieldReader {
            reader: Reader::new(bytes),
        };
        match input.number()? {
            REPLY_STATES => input.list(FieldReader::state).map(Self::States),
            REPLY_PAGE => input.page().map(Self::Page),
            REPLY_REFUSED => input.text().map(Self::Refused),
            REPLY_IS_FETCHING => input.number().map(|flag| Self::IsFetching(flag != 0)),
            REPLY_SERIES => input.json().map(Self::Series),
            _ => None,
        }
    }
}

fn put_json(out: &mut Vec<u8>, kind: u64, value: &impl serde::Serialize) {
    out.put_varint(kind);
    out.put_long_string(&serde_json::to_vec(value).unwrap_or_default());
}

fn put_numbers(out: &mut Vec<u8>, numbers: &[u64]) {
    for number in numbers {
        out.put_varint(*number);
    }
}

fn put_state(out: &mut Vec<u8>, state: &CopyState) {
    out.put_long_string(state.name.as_str().as_bytes());
    put_numbers(out, &[state.generation.group, state.generation.backlog]);
    put_numbers(out, &[state.cursor.sequence, state.cursor.last_id]);
    put_numbers(out, &[state.position, state.first_id]);
    put_numbers(out, &[state.first_received_at, state.index_version]);
    out.put_varint(state.indexes.len() as u64);
    for path in &state.indexes {
        out.put_long_string(path.as_bytes());
    }
}

fn put_page(out: &mut Vec<u8>, page: &Page) {
    put_state(out, &page.source);
    let count = page.rows.len() as u64;
    put_numbers(out, &[page.after, page.is_last.into(), count]);
    for row in &page.rows {
        put_numbers(out, &[row.id, row.received_at]);
        out.put_long_string(row.topic.as_bytes());
        out.put_long_string(row.doc.as_bytes());
    }
}

/// Reads the fields of a frame. Each method returns `None` if the frame is malformed.
struct FieldReader<'a> {
    reader: Reader<'a>,
}

impl FieldReader<'_> {
    fn number(&mut self) -> Option<u64> {
        self.reader.varint().ok()
    }

    fn bytes(&mut self) -> Option<Vec<u8>> {
        Some(self.reader.long_string().ok()?.to_vec())
    }

    fn text(&mut self) -> Option<String> {
        String::from_utf8(self.bytes()?).ok()
    }

    fn json<T: serde::de::DeserializeOwned>(&mut self) -> Option<T> {
        serde_json::from_slice(self.reader.long_string().ok()?).ok()
    }

    fn name(&mut self) -> Option<CollectionName> {
        self.text()?.parse().ok()
    }

    fn list<T>(&mut self, read_item: fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        (0..self.number()?).map(|_| read_item(self)).collect()
    }

    fn generation(&mut self) -> Option<Generation> {
        Some(Generation {
            group: self.number()?,
            backlog: self.number()?,
        })
    }

    fn state(&mut self) -> Option<CopyState> {
        Some(CopyState {
            name: self.name()?,
            generation: self.generation()?,
            cursor: Cursor {
                sequence: self.number()?,
                last_id: self.number()?,
            },
            position: self.number()?,
            first_id: self.number()?,
            first_received_at: self.number()?,
            index_version: self.number()?,
            indexes: self.list(Self::text)?,
        })
    }

    fn page(&mut self) -> Option<Page> {
        Some(Page {
            source: self.state()?,
            after: self.number()?,
            is_last: self.number()? == 1,
            rows: self.list(Self::row)?,
        })
    }

    fn row(&mut self) -> Option<Row> {
        Some(Row {
            id: self.number()?,
            received_at: self.number()?,
            topic: self.text()?,
            doc: self.text()?,
        })
    }
}
