//! Builds the SQL for *keys*. A key is the SQL value that represents one field of a document in an
//! index or a filter. The field is named by a dotted path into the JSON column `doc`.
//!
//! Keys sort in the order of `IndexKey`. Numbers are rounded to floats and strings are truncated,
//! so different values can share a key, but their order is never reversed. A document with an array
//! anywhere on the path has the key `Array`.
//!
//! The SQL expression of a key is part of the stored format, because a database uses an index only
//! if the query repeats the index's expression exactly.

use sea_query::{Expr, ExprTrait};

use super::path::Path;
use crate::sink::Dialect;

/// The characters of a string that its key keeps. They take at most 1 KiB, which fits in a row of a
/// PostgreSQL index.
pub(super) const TEXT_CHARS_MAX: usize = 256;

#[derive(Clone, Debug, PartialEq, PartialOrd)]
pub(super) enum IndexKey {
    Number(f64),
    Text(String),
    Missing,
    Null,
    Bool(bool),
    Object,
    Array,
}

/// Fills each `{}` of a template with an expression.
pub(super) fn fill_sql_template<const N: usize>(
    dialect: Dialect,
    template: &str,
    parts: [Expr; N],
) -> Expr {
    let mut text = format!("({template})");
    for number in 1..=N {
        text = match dialect {
            Dialect::Sqlite => text.replacen("{}", "?", 1),
            Dialect::Postgres => text.replacen("{}", &format!("${number}"), 1),
        };
    }
    Expr::cust_with_exprs(text, parts)
}

impl IndexKey {
    /// Returns the key as an SQL value that can be compared with the result of [`path_key_sql`].
    pub(super) fn to_sql(&self, dialect: Dialect) -> Expr {
        let text_parameter =
            |text: String| fill_sql_template(dialect, "CAST({} AS text)", [Expr::val(text)]);
        let tag = match (self, dialect) {
            (Self::Number(number), Dialect::Sqlite) => {
                // Pass the number through SQLite's JSON parser, so that it is rounded in the same
                // way as the numbers in documents. The literal 9e999 overflows to infinity, and
                // adding 0.0 makes the result a float.
                let text = format!("{number:e}").replace("inf", "9e999");
                return fill_sql_template(
                    dialect,
                    "json_extract({}, '$') + 0.0",
                    [text_parameter(text)],
                );
            }
            (Self::Number(number), Dialect::Postgres) => {
                // This is the encoding of `postgres_number`.
                let bits = number.abs().to_bits();
                return text_parameter(if *number < 0.0 {
                    format!("m{:016x}", !bits)
                } else {
                    format!("n{bits:016x}")
                });
            }
            (Self::Text(text), _) => return text_key(dialect, text_parameter(text.clone())),
            // The other keys are single letters, which sort after all numbers and strings.
            (Self::Missing, _) => b't',
            (Self::Null, _) => b'u',
            (Self::Bool(false), _) => b'v',
            (Self::Bool(true), _) => b'w',
            (Self::Object, _) => b'x',
            (Self::Array, _) => b'y',
        };
        Expr::cust(match dialect {
            Dialect::Sqlite => format!("x'{tag:02x}'"),
            Dialect::Postgres => format!("'{}'", char::from(tag)),
        })
    }
}

/// The key of a path in `doc`. It has no parameters, and uses only built-in functions.
pub(super) fn path_key_sql(dialect: Dialect, path: &Path) -> Expr {
    let parts = path.parts();
    let parents = (1..parts.len()).filter_map(|length| parts.get(..length));
    let mut key = value_key_sql(dialect, parts);
    // Wrap the key in a test for an array at each parent, with the outermost parent tested first.
    for parent in parents.rev() {
        let json_type = type_at(dialect, parent);
        let array = IndexKey::Array.to_sql(dialect);
        let template = "CASE WHEN {} = 'array' THEN {} ELSE {} END";
        key = fill_sql_template(dialect, template, [json_type, array, key]);
    }
    match dialect {
        Dialect::Sqlite => key,
        Dialect::Postgres => fill_sql_template(dialect, "{} COLLATE \"C\"", [key]),
    }
}

/// Returns the key of the value at a path that leads through no array.
///
/// In SQLite, numbers sort before text and text before blobs. In PostgreSQL, every key is text
/// whose first letter is its type.
fn value_key_sql(dialect: Dialect, parts: &[String]) -> Expr {
    let missing = IndexKey::Missing.to_sql(dialect);
    let null = IndexKey::Null.to_sql(dialect);
    let false_key = IndexKey::Bool(false).to_sql(dialect);
    let true_key = IndexKey::Bool(true).to_sql(dialect);
    let object = IndexKey::Object.to_sql(dialect);
    let array = IndexKey::Array.to_sql(dialect);
    let json_type = type_at(dialect, parts);
    let common_cases = "WHEN 'null' THEN {} WHEN 'object' THEN {} WHEN 'array' THEN {} ELSE {} END";
    match dialect {
        Dialect::Sqlite => {
            let value = fill_sql_template(dialect, "json_extract(doc, {})", [sqlite_path(parts)]);
            let number = value.clone().add(Expr::cust("0.0"));
            let text = text_key(dialect, value);
            let template = format!(
                "CASE {{}} WHEN 'integer' THEN {{}} WHEN 'real' THEN {{}} WHEN 'text' THEN {{}} \
                 WHEN 'false' THEN {{}} WHEN 'true' THEN {{}} {common_cases}"
            );
            let real = number.clone();
            let arguments = [
                json_type, number, real, text, false_key, true_key, null, object, array, missing,
            ];
            fill_sql_template(dialect, &template, arguments)
        }
        Dialect::Postgres => {
            let value = postgres_value(parts);
            let number = postgres_number(fill_sql_template(
                dialect,
                "CAST({} AS numeric)",
                [value.clone()],
            ));
            // `#>>` with an empty path unquotes a JSON string. The space keeps `{ }` from being a
            // placeholder.
            let text = text_key(
                dialect,
                fill_sql_template(dialect, "{} #>> '{ }'", [value.clone()]),
            );
            let template = format!(
                "CASE {{}} WHEN 'number' THEN {{}} WHEN 'string' THEN {{}} \
                 WHEN 'boolean' THEN CASE WHEN CAST({{}} AS boolean) THEN {{}} ELSE {{}} END \
                 {common_cases}"
            );
            let arguments = [
                json_type, number, text, value, true_key, false_key, null, object, array, missing,
            ];
            fill_sql_template(dialect, &template, arguments)
        }
    }
}

fn text_key(dialect: Dialect, text: Expr) -> Expr {
    let prefix = match dialect {
        Dialect::Sqlite => "",
        Dialect::Postgres => "'s' || ",
    };
    let template = format!("{prefix}substr({{}}, 1, {TEXT_CHARS_MAX})");
    fill_sql_template(dialect, &template, [text])
}

/// Encodes a number as text that sorts numerically: `n` and the float's bits in hexadecimal, or `m`
/// and the inverted bits if it is negative. The number is clamped first, because PostgreSQL's cast
/// fails outside a float's range. A magnitude below 2.5e-324 is too small for a float, and is
/// encoded as zero.
fn postgres_number(number: Expr) -> Expr {
    let bits = "encode(float8send(CAST(least(abs($1), 1.7976931348623157e308) AS float8)), 'hex')";
    let template = format!(
        "(CASE WHEN $1 >= 2.5e-324 THEN 'n' || {bits} \
         WHEN $1 <= -2.5e-324 THEN 'm' || translate({bits}, '0123456789abcdef', 'fedcba9876543210') \
         ELSE 'n0000000000000000' END)"
    );
    Expr::cust_with_exprs(template, [number])
}

fn type_at(dialect: Dialect, parts: &[String]) -> Expr {
    match dialect {
        Dialect::Sqlite => fill_sql_template(dialect, "json_type(doc, {})", [sqlite_path(parts)]),
        Dialect::Postgres => {
            fill_sql_template(dialect, "jsonb_typeof({})", [postgres_value(parts)])
        }
    }
}

/// A JSON path such as `$."a"."b"`, whose names are JSON strings.
fn sqlite_path(parts: &[String]) -> Expr {
    let mut path = "$".to_owned();
    for part in parts {
        path.push('.');
        path.push_str(&serde_json::Value::from(part.as_str()).to_string());
    }
    Expr::Constant(path.into())
}

fn postgres_value(parts: &[String]) -> Expr {
    parts.iter().fold(Expr::cust("doc"), |parent, part| {
        let name = Expr::Constant(part.as_str().into());
        fill_sql_template(Dialect::Postgres, "{} -> {}", [parent, name])
    })
}
