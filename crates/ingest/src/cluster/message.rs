//! The frames between a leader and another member. Numbers are varints, and texts have a length.
//!
//! ```text
//! request   virtual host | group | location | kind | fields
//! reply     kind | fields
//! ```
//!
//! The fields of a frame about series are one text, which is JSON.

use menzil_documents::document::Row;
use menzil_documents::sink::{CopyState, Cursor, Generation, Page};
use menzil_model::wire::{Reader, Writer};
use menzil_model::{CollectionName, Name};

use super::series::{SeriesReply, SeriesRequest};

/// Whose collections a request is about.
pub(super) struct Address {
    pub(super) vhost: Name,
    pub(super) group: u64,
    /// Where the leader stores them.
    pub(super) location: String,
}

pub(super) enum Request {
    List,
    /// The page after an id.
    Read(CollectionName, u64),
    Write(Page),
    Remove(CollectionName, Generation),
    /// Whether the member's file replaces a lost one. It needs feature level 2, like the next.
    IsFetching,
    /// The member has been sent the rows of all collections.
    FinishFetch,
    Series(Box<SeriesRequest>),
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
            Self::List => out.put_u8(0),
            Self::Read(name, after) => {
                out.put_u8(1);
                out.put_long_string(name.as_str().as_bytes());
                out.put_varint(*after);
            }
            Self::Write(page) => {
                out.put_u8(2);
                put_page(&mut out, page);
            }
            Self::Remove(name, generation) => {
                out.put_u8(3);
                out.put_long_string(name.as_str().as_bytes());
                put_numbers(&mut out, &[generation.group, generation.backlog]);
            }
            Self::IsFetching => out.put_u8(4),
            Self::FinishFetch => out.put_u8(5),
            Self::Series(request) => put_json(&mut out, 6, request),
        }
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<(Address, Self)> {
        let input = &mut Input(Reader::new(bytes));
        let address = Address {
            vhost: Name::cut(input.0.long_string().ok()?),
            group: input.number()?,
            location: input.text()?,
        };
        let request = match input.number()? {
            0 => Self::List,
            1 => Self::Read(input.name()?, input.number()?),
            2 => Self::Write(input.page()?),
            3 => Self::Remove(input.name()?, input.generation()?),
            4 => Self::IsFetching,
            5 => Self::FinishFetch,
            6 => Self::Series(input.json()?),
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
                put_numbers(&mut out, &[0, states.len() as u64]);
                for state in states {
                    put_state(&mut out, state);
                }
            }
            Self::Page(page) => {
                out.put_u8(1);
                put_page(&mut out, page);
            }
            Self::Refused(why) => {
                out.put_u8(2);
                out.put_long_string(why.as_bytes());
            }
            Self::IsFetching(is_fetching) => put_numbers(&mut out, &[3, u64::from(*is_fetching)]),
            Self::Series(reply) => put_json(&mut out, 4, reply),
        }
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let input = &mut Input(Reader::new(bytes));
        match input.number()? {
            0 => input.list(Input::state).map(Self::States),
            1 => input.page().map(Self::Page),
            2 => input.text().map(Self::Refused),
            3 => input.number().map(|flag| Self::IsFetching(flag != 0)),
            4 => input.json().map(Self::Series),
            _ => None,
        }
    }
}

fn put_json(out: &mut Vec<u8>, kind: u8, value: &impl serde::Serialize) {
    out.put_u8(kind);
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

struct Input<'a>(Reader<'a>);

impl Input<'_> {
    fn number(&mut self) -> Option<u64> {
        self.0.varint().ok()
    }

    fn text(&mut self) -> Option<String> {
        String::from_utf8(self.0.long_string().ok()?.to_vec()).ok()
    }

    fn json<T: serde::de::DeserializeOwned>(&mut self) -> Option<T> {
        serde_json::from_slice(self.0.long_string().ok()?).ok()
    }

    fn name(&mut self) -> Option<CollectionName> {
        self.text()?.parse().ok()
    }

    fn list<T>(&mut self, item: fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        (0..self.number()?).map(|_| item(self)).collect()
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
