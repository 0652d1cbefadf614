//! Sorting. Invariant: documents with equal keys keep their order.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::budget::Allowance;
use super::json::{Document, Needs};
use super::path::{self, Path};
use super::syntax::{self, needs};
use super::value::Value;
use crate::Error;

const KEYS_MAX: usize = 32;
/// The memory that the tree needs for an entry, besides its contents.
const ENTRY_BYTES: usize = 160;

pub(super) struct Sort {
    pub(super) keys: Vec<SortKey>,
    needs: Needs,
}

pub(super) struct SortKey {
    pub(super) path: Path,
    pub(super) descending: bool,
}

/// What a document has for one key. `None` is an empty array, which comes before null.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Ascending(Option<Value>),
    Descending(Reverse<Option<Value>>),
}

/// A sort in progress, which keeps only the first documents of its result.
pub(super) struct Sorter<'a> {
    sort: &'a Sort,
    keep: u64,
    arrivals: u64,
    /// Each document with its size in memory.
    held: BTreeMap<(Vec<Rank>, u64), (Document<'static>, usize)>,
}

impl Sort {
    pub(super) fn parse(operator: &str, keys: &Value) -> Result<Self, Error> {
        let fields = syntax::object(operator, keys)?;
        if !(1..=KEYS_MAX).contains(&fields.len()) {
            return Err(needs(operator, "1 to 32 fields"));
        }
        let (mut keys, mut read) = (Vec::new(), Needs::default());
        for (name, direction) in fields {
            let path = Path::parse_plain(operator, name)?;
            let Some(direction @ (1 | -1)) = direction.as_i64() else {
                let form = format!("1 (ascending) or -1 (descending) for {name:?}");
                return Err(needs(operator, &form));
            };
            read.add(path.first());
            let descending = direction < 0;
            keys.push(SortKey { path, descending });
        }
        Ok(Self { keys, needs: read })
    }
}

impl SortKey {
    /// An array sorts by its lowest element when ascending, and by its highest when descending.
    fn rank(&self, document: &Value) -> Rank {
        let mut found = Vec::new();
        collect(document, self.path.parts(), &mut found);
        if self.descending {
            Rank::Descending(Reverse(found.into_iter().max().flatten().cloned()))
        } else {
            Rank::Ascending(found.into_iter().min().flatten().cloned())
        }
    }
}

fn collect<'a>(value: &'a Value, parts: &[String], found: &mut Vec<Option<&'a Value>>) {
    const NULL: &Value = &Value::Null;
    match (value.as_array(), parts.split_first()) {
        (None, None) => found.push(Some(value)),
        (None, Some((part, rest))) => collect(value.get(part).unwrap_or(NULL), rest, found),
        (Some([]), None) => found.push(None),
        (Some([]), Some(_)) => found.push(Some(NULL)),
        (Some(items), None) => found.extend(items.iter().map(Some)),
        (Some(items), Some((part, rest))) => {
            match path::position(part).and_then(|at| items.get(at)) {
                Some(item @ Value::Array(nested)) if rest.is_empty() && !nested.is_empty() => {
                    found.push(Some(item));
                }
                Some(item) => collect(item, rest, found),
                None => {
                    for item in items {
                        collect(item.get(part).unwrap_or(NULL), rest, found);
                    }
                }
            }
        }
    }
}

impl Rank {
    fn bytes(&self) -> usize {
        let (Self::Ascending(value) | Self::Descending(Reverse(value))) = self;
        size_of::<Self>() + value.as_ref().map_or(0, Value::bytes)
    }
}

impl<'a> Sorter<'a> {
    pub(super) fn new(sort: &'a Sort, keep: u64) -> Self {
        Self {
            sort,
            keep,
            arrivals: 0,
            held: BTreeMap::new(),
        }
    }

    pub(super) fn push(
        &mut self,
        document: Document<'_>,
        budget: &mut Allowance,
    ) -> Result<(), Error> {
        let fields = document.read(&self.sort.needs)?;
        let ranks: Vec<_> = self.sort.keys.iter().map(|key| key.rank(&fields)).collect();
        if self.held.len() as u64 >= self.keep {
            match self.held.last_entry() {
                Some(last) if ranks < last.key().0 => budget.release(last.remove().1),
                _ => return Ok(()),
            }
        }
        let bytes = ENTRY_BYTES + document.bytes() + ranks.iter().map(Rank::bytes).sum::<usize>();
        budget.hold(
            bytes,
            "the sort",
            "lower the limit and skip, narrow the filter, or sort by _id or _received_at",
        )?;
        self.arrivals += 1;
        let entry = (document.into_owned(), bytes);
        self.held.insert((ranks, self.arrivals), entry);
        Ok(())
    }

    /// Takes the next document of the result.
    pub(super) fn pop(&mut self, budget: &mut Allowance) -> Option<Document<'static>> {
        let (_, (document, bytes)) = self.held.pop_first()?;
        budget.release(bytes);
        Some(document)
    }
}
