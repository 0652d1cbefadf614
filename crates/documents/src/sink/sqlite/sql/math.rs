//! The most common of SQLite's math functions, which the bundled library lacks.

use rusqlite::Connection;
use rusqlite::functions::{Context, FunctionFlags};

type Unary = fn(f64) -> f64;
type Binary = fn(f64, f64) -> f64;

const UNARY: [(&str, Unary); 15] = [
    ("floor", f64::floor),
    ("ceil", f64::ceil),
    ("trunc", f64::trunc),
    ("sqrt", f64::sqrt),
    ("exp", f64::exp),
    ("ln", f64::ln),
    ("log10", f64::log10),
    ("radians", f64::to_radians),
    ("degrees", f64::to_degrees),
    ("sin", f64::sin),
    ("cos", f64::cos),
    ("tan", f64::tan),
    ("asin", f64::asin),
    ("acos", f64::acos),
    ("atan", f64::atan),
];

const BINARY: [(&str, Binary); 3] = [
    ("pow", f64::powf),
    ("mod", |dividend, divisor| dividend % divisor),
    ("atan2", f64::atan2),
];

/// Registers the functions. They return null for an argument that is not a number, or is outside
/// their domain.
pub(super) fn register(db: &Connection) -> rusqlite::Result<()> {
    let flags = FunctionFlags::SQLITE_DETERMINISTIC;
    let number = |call: &Context<'_>, index| call.get::<f64>(index).ok();
    for (name, function) in UNARY {
        db.create_scalar_function(
            name,
            1,
            flags,
            move |call| Ok(number(call, 0).map(function)),
        )?;
    }
    for (name, function) in BINARY {
        db.create_scalar_function(name, 2, flags, move |call| {
            match (number(call, 0), number(call, 1)) {
                (Some(first), Some(second)) => Ok(Some(function(first, second))),
                _ => Ok(None),
            }
        })?;
    }
    Ok(())
}
