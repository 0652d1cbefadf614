//! The names of files, schemas, tables and indexes. They are part of the stored format.
//!
//! Invariant: every table and index that is not a collection has a name that begins with `_`,
//! which no collection name does.

use menzil_model::CollectionName;
use sea_query::{Query, QueryBuilder, SimpleExpr};
use sha2::{Digest, Sha256};

/// The longest virtual host name that is used unchanged: PostgreSQL's 63 bytes, less `menzil_`.
const PLAIN_BYTES_MAX: usize = 56;

/// How much of any other name is kept before `__` and a hash of 32 digits.
const PREFIX_BYTES_MAX: usize = PLAIN_BYTES_MAX - 2 - 32;

/// In the names of series tables, a longer collection name is replaced by a prefix and a hash.
const SERIES_NAME_BYTES_MAX: usize = 50;
const SERIES_PREFIX_BYTES: usize = 18;

/// The schema or file name of a virtual host. Only names with a hash contain `__`.
pub(super) fn vhost_storage_name(vhost: &str) -> String {
    let is_plain = |character: char| matches!(character, 'a'..='z' | '0'..='9' | '_' | '-');
    if vhost == "/" {
        return "menzil".to_owned();
    }
    let name = format!("menzil_{vhost}");
    let is_usable_unchanged =
        vhost.len() <= PLAIN_BYTES_MAX && vhost.chars().all(is_plain) && !name.contains("__");
    if is_usable_unchanged {
        return name;
    }
    let prefix: String = vhost
        .chars()
        .take(PREFIX_BYTES_MAX)
        .map(|character| character.to_ascii_lowercase())
        .map(|character| if is_plain(character) { character } else { '_' })
        .collect();
    format!("menzil_{prefix}__{:032x}", hash(vhost))
}

/// A collection's table in SQL. A valid name contains no quotes.
pub(super) fn table(name: &CollectionName) -> String {
    format!("\"{name}\"")
}

/// The table with one row for each collection that has series.
pub(crate) const SERIES_STATE: &str = "_rollups";

/// The table with the last correction of each collection that has had one.
pub(crate) const CORRECTIONS: &str = "_corrections";

/// The tables of a collection's time series: the list of the series, and their summaries (rollups)
/// by quarter hour, hour and day.
pub(crate) fn series_tables(name: &CollectionName) -> [String; 4] {
    ["series", "rollup_15m", "rollup_1h", "rollup_1d"].map(|kind| series_table(name, kind))
}

/// The kinds of the series' tables that are created at their first use. Release 0.3.0 ignores them.
const OPTIONAL_SERIES_KINDS: &[&str] = &["arrivals", "alerts"];

pub(crate) fn optional_series_tables(name: &CollectionName) -> impl Iterator<Item = String> {
    OPTIONAL_SERIES_KINDS
        .iter()
        .map(move |kind| series_table(name, kind))
}

/// All tables that a collection's series can have.
pub(crate) fn all_series_tables(name: &CollectionName) -> impl Iterator<Item = String> {
    series_tables(name)
        .into_iter()
        .chain(optional_series_tables(name))
}

/// One table of a collection's series. `kind` has at most 10 bytes.
pub(crate) fn series_table(name: &CollectionName, kind: &str) -> String {
    let suffix = match name.as_str().split_at_checked(SERIES_PREFIX_BYTES) {
        Some((start, _)) if name.as_str().len() > SERIES_NAME_BYTES_MAX => {
            format!("{start}~{:032x}", hash(name.as_str()))
        }
        Some(_) | None => name.to_string(),
    };
    format!("_{kind}_{suffix}")
}

/// The name of the index on one of a table's columns.
pub(crate) fn column_index(name: &CollectionName, column: &str) -> String {
    format!("_{column}_{:032x}", hash(name.as_str()))
}

/// The name of the index on a path in a collection's documents.
pub(super) fn path_index(name: &CollectionName, path: &str) -> String {
    format!("_path_{:032x}", hash(&format!("{name}/{path}")))
}

/// Renders an index's expression as SQL with its values inline, because `CREATE INDEX` takes no
/// parameters. The expression is rendered as a `SELECT`, whose keyword is then removed.
pub(super) fn index_expression_sql(key: &SimpleExpr, builder: impl QueryBuilder) -> String {
    let select = Query::select().expr(key.clone()).to_string(builder);
    select.trim_start_matches("SELECT ").to_owned()
}

/// The first 128 bits of SHA-256.
pub(super) fn hash(text: &str) -> u128 {
    let digest = Sha256::digest(text);
    let bytes = digest.iter().take(16);
    bytes.fold(0, |hash, &byte| (hash << 8) | u128::from(byte))
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn virtual_hosts_get_distinct_safe_names() {
        assert_eq!(vhost_storage_name("/"), "menzil");
        assert_eq!(vhost_storage_name("cold-chain"), "menzil_cold-chain");
        assert_eq!(
            vhost_storage_name("ABC"),
            format!("menzil_abc__{:032x}", hash("ABC"))
        );
        assert_eq!(hash("abc"), 0xba78_16bf_8f01_cfea_4141_40de_5dae_2223);
        let imitation = vhost_storage_name("ABC").replace("menzil_", "");
        let long = ["x".repeat(56), "x".repeat(57), "é".repeat(127)];
        let short = [
            "", "/", "//", "..", "a/b", "a_b", "abc", "ABC", "\"\0", &imitation,
        ];
        let mut names = HashSet::new();
        for vhost in short.into_iter().chain(long.iter().map(String::as_str)) {
            let name = vhost_storage_name(vhost);
            assert!(name.len() <= 63 && !name.contains(['/', '.', '"', '\0']));
            assert!(names.insert(name), "{vhost}");
        }
    }
}
