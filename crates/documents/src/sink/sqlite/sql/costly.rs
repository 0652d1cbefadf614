//! Limits SQLite's functions whose work is the product of two arguments' lengths.
//!
//! SQLite cannot interrupt a function. Each costly function is therefore replaced by a wrapper that
//! checks the lengths, and then calls the original on a second connection, so its results do not
//! change.

use std::sync::Arc;

use parking_lot::Mutex;
use rusqlite::functions::{Context, FunctionFlags};
use rusqlite::types::{Assign, Value, ValueRef};
use rusqlite::{Connection, ToSql, params_from_iter};

/// The largest product of the two lengths, in bytes, for functions that compare character by
/// character. One call then takes about a second at most.
const CHARACTER_PRODUCT_MAX: u64 = 1 << 29;
/// The same limit for the faster functions, which compare blocks of memory.
const BLOCK_PRODUCT_MAX: u64 = 1 << 34;

/// Each function's name, its number of arguments, and the largest product of the lengths of its
/// first two arguments.
const FUNCTIONS: [(&str, i32, u64); 11] = [
    ("trim", 2, CHARACTER_PRODUCT_MAX),
    ("ltrim", 2, CHARACTER_PRODUCT_MAX),
    ("rtrim", 2, CHARACTER_PRODUCT_MAX),
    ("unhex", 2, CHARACTER_PRODUCT_MAX),
    ("like", 2, CHARACTER_PRODUCT_MAX),
    ("like", 3, CHARACTER_PRODUCT_MAX),
    ("glob", 2, CHARACTER_PRODUCT_MAX),
    ("instr", 2, BLOCK_PRODUCT_MAX),
    ("replace", 3, BLOCK_PRODUCT_MAX),
    ("json_patch", 2, BLOCK_PRODUCT_MAX),
    ("jsonb_patch", 2, BLOCK_PRODUCT_MAX),
];

/// Marks a text as JSON for SQLite's other JSON functions.
const JSON_SUBTYPE: u32 = 74;

/// A value whose text need not be UTF-8.
enum Output {
    Text(Vec<u8>),
    Other(Value),
}

/// Replaces the costly functions of `db`. They run on `originals`, which must have the same limits.
pub(super) fn register(db: &Connection, originals: Connection) -> rusqlite::Result<()> {
    originals.set_prepared_statement_cache_capacity(FUNCTIONS.len());
    let originals = Arc::new(Mutex::new(originals));
    for (name, argument_count, product_max) in FUNCTIONS {
        let originals = Arc::clone(&originals);
        let parameters = if argument_count == 2 {
            "?, ?"
        } else {
            "?, ?, ?"
        };
        let select = format!("SELECT {name}({parameters})");
        let subtype = (name == "json_patch").then_some(JSON_SUBTYPE);
        let mut flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC;
        flags.set(FunctionFlags::SQLITE_RESULT_SUBTYPE, subtype.is_some());

        db.create_scalar_function(name, argument_count, flags, move |call| {
            check_argument_lengths(name, call, product_max)?;
            let values = (0..call.len()).map(|index| call.get_raw(index));
            let originals = originals.lock();
            let mut select = originals.prepare_cached(&select)?;
            let output = select.query_one(params_from_iter(values), |row| {
                Ok(match row.get_ref(0)? {
                    ValueRef::Text(text) => Output::Text(text.to_vec()),
                    ValueRef::Null
                    | ValueRef::Integer(_)
                    | ValueRef::Real(_)
                    | ValueRef::Blob(_) => Output::Other(row.get(0)?),
                })
            })?;
            Ok((output, subtype))
        })?;
    }
    Ok(())
}

fn check_argument_lengths(
    name: &str,
    call: &Context<'_>,
    product_max: u64,
) -> rusqlite::Result<()> {
    let length = |index| call.get_raw(index).as_bytes().map_or(0, <[u8]>::len) as u64;
    let mut first = length(0);
    let second = length(1);
    if name.ends_with("patch") {
        // The keys of the patch are also compared with each other.
        first += second;
    }
    if first.saturating_mul(second) <= product_max {
        return Ok(());
    }
    let text = format!(
        "{name} would compare {first} with {second} bytes, and their product may be at most \
         {product_max}: shorten an argument, for example with substr"
    );
    let code = rusqlite::ffi::Error::new(rusqlite::ffi::SQLITE_ERROR);
    Err(rusqlite::Error::SqliteFailure(code, Some(text)))
}

impl ToSql for Output {
    fn to_sql(&self, to: Assign<'_>) -> rusqlite::Result<()> {
        match self {
            Self::Text(text) => ValueRef::Text(text).to_sql(to),
            Self::Other(value) => value.to_sql(to),
        }
    }
}
