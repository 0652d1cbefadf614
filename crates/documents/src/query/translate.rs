//! Translates a filter into SQL, once for both databases.
//!
//! Invariant: the translation is TRUE only for a document that matches, and FALSE only for one that
//! does not. It is NULL where SQL cannot decide, which SQL's AND, OR and NOT handle correctly.
//!
//! Conditions compare keys, which are the SQL values that stand for a document's fields (see the
//! module `key`). Different values can share a key, and all arrays have the key `Array`.

use sea_query::{Expr, ExprTrait};

use super::filter::{Condition, Filter, LogicTree, Predicate};
use super::geo::{LatitudeRange, Shape};
use super::key::{self, IndexKey, fill_sql_template};
use super::keys::{self, KeySet};
use super::path::Path;
use super::plan::IndexLookup;
use crate::sink::Dialect;

/// The limits that keep a statement acceptable to the databases. The part of a filter that exceeds
/// them translates to NULL.
const TERMS_MAX: usize = 200;
const PATH_PARTS_MAX: usize = 128;
const VALUES_MAX: usize = 2000;

/// A filter in SQL.
pub(super) struct SqlFilter {
    pub(super) expression: Expr,
    /// Whether the expression is TRUE or FALSE, and not NULL, for every document that has no arrays
    /// on the filter's paths.
    pub(super) is_exact: bool,
}

/// A translation in progress, with its counts towards [`TERMS_MAX`], [`PATH_PARTS_MAX`] and
/// [`VALUES_MAX`].
struct Translator {
    dialect: Dialect,
    is_exact: bool,
    terms: usize,
    path_parts: usize,
    values: usize,
}

impl SqlFilter {
    pub(super) fn from_filter(dialect: Dialect, filter: &Filter) -> Self {
        let mut translator = Translator {
            dialect,
            is_exact: true,
            terms: 0,
            path_parts: 0,
            values: 0,
        };
        Self {
            expression: translator.translate_filter(filter),
            is_exact: translator.is_exact,
        }
    }

    /// Returns a condition that is TRUE unless the document cannot match. The `CASE` hides the
    /// filter from the database's planner, so that the filter does not affect the choice of index.
    pub(super) fn candidate_condition(&self, dialect: Dialect) -> Expr {
        let template = "CASE WHEN NOT {} THEN FALSE ELSE TRUE END";
        fill_sql_template(dialect, template, [self.expression.clone()])
    }
}

impl Translator {
    fn translate_filter(&mut self, filter: &Filter) -> Expr {
        match filter {
            LogicTree::All(parts) => self.join(parts, "{} AND {}", "TRUE"),
            LogicTree::Any(parts) => self.join(parts, "{} OR {}", "FALSE"),
            LogicTree::Not(part) => {
                fill_sql_template(self.dialect, "NOT {}", [self.translate_filter(part)])
            }
            LogicTree::Leaf(Condition::Field(path, predicate)) => {
                self.translate_predicate(path, predicate)
            }
            LogicTree::Leaf(Condition::Within(path, shape)) => {
                self.translate_within(path.as_ref(), shape)
            }
            LogicTree::Leaf(Condition::Expression(_)) => self.undecided(),
        }
    }

    /// Combines the parts with a binary SQL template. `empty` is the result if there are no parts.
    fn join(&mut self, parts: &[Filter], template: &str, empty: &'static str) -> Expr {
        let mut terms = Vec::new();
        for part in parts {
            self.terms += 1;
            if self.terms > TERMS_MAX {
                terms.push(self.undecided());
                break;
            }
            terms.push(self.translate_filter(part));
        }
        let joined = terms
            .into_iter()
            .reduce(|left, term| fill_sql_template(self.dialect, template, [left, term]));
        joined.unwrap_or_else(|| Expr::cust(empty))
    }

    fn translate_predicate(&mut self, path: &Path, predicate: &Predicate) -> Expr {
        if matches!(predicate, Predicate::Exists) {
            let missing = self.has_key(path, &KeySet::Points(vec![IndexKey::Missing]));
            return fill_sql_template(self.dialect, "NOT {}", [missing]);
        }
        if let Predicate::Time(numbers, texts) = predicate {
            let either = [
                self.translate_predicate(path, numbers),
                self.translate_predicate(path, texts),
            ];
            return fill_sql_template(self.dialect, "{} OR {}", either);
        }
        match KeySet::from_predicate(predicate) {
            Some((keys, is_sufficient)) if is_sufficient => self.has_key(path, &keys),
            Some((keys, _)) => {
                let necessary = self.has_key(path, &keys);
                self.undecided_if(necessary)
            }
            None => self.undecided(),
        }
    }

    /// Translates a geographic condition. SQL only rules out documents by their field `lat`, and
    /// only if they have no position at `path`.
    fn translate_within(&mut self, path: Option<&Path>, shape: &Shape) -> Expr {
        let LatitudeRange { south, north } = shape.latitudes();
        let mut necessary = self.has_key(&Path::from_field("lat"), &KeySet::numbers(south, north));
        if let Some(path) = path {
            let exists = self.translate_predicate(path, &Predicate::Exists);
            necessary = fill_sql_template(self.dialect, "{} OR {}", [necessary, exists]);
        }
        self.undecided_if(necessary)
    }

    /// Whether the key of a path is among `keys`; NULL if there is an array on the path.
    fn has_key(&mut self, path: &Path, keys: &KeySet) -> Expr {
        self.path_parts += path.parts().len();
        self.values += keys.parameter_count();
        if self.path_parts > PATH_PARTS_MAX || self.values > VALUES_MAX {
            return self.undecided();
        }
        if let Some(column) = column_for_path(path) {
            return column_in(self.dialect, column, keys);
        }
        let parts = [
            key::path_key_sql(self.dialect, path),
            IndexKey::Array.to_sql(self.dialect),
        ];
        key_in(
            self.dialect,
            fill_sql_template(self.dialect, "NULLIF({}, {})", parts),
            keys,
        )
    }

    /// Returns an expression that is FALSE where a necessary condition fails, and NULL elsewhere.
    fn undecided_if(&mut self, necessary: Expr) -> Expr {
        fill_sql_template(self.dialect, "{} AND {}", [necessary, self.undecided()])
    }

    fn undecided(&mut self) -> Expr {
        self.is_exact = false;
        Expr::cust("CAST(NULL AS boolean)")
    }
}

/// Returns the table column that holds a copy of the field at `path`, if there is one.
pub(super) fn column_for_path(path: &Path) -> Option<&'static str> {
    if path.is_field("_id") {
        Some("id")
    } else if path.is_field("_received_at") {
        Some("received_at")
    } else {
        None
    }
}

/// What the index of a column or path is ordered by.
pub(super) fn index_expression(dialect: Dialect, path: &Path) -> Expr {
    column_for_path(path).map_or_else(|| key::path_key_sql(dialect, path), Expr::col)
}

/// Returns the condition that a document has one of `keys` at `path`. If `keys` is an empty list,
/// the condition selects the documents with an array on the path.
pub(super) fn key_condition(dialect: Dialect, path: &Path, keys: &KeySet) -> Expr {
    match column_for_path(path) {
        Some(column) => column_in(dialect, column, keys),
        None => key_in(dialect, key::path_key_sql(dialect, path), keys),
    }
}

/// A condition that the index of a column or path can answer. It is TRUE for all documents that
/// have one of the lookup's keys or an array.
pub(super) fn lookup_condition(dialect: Dialect, lookup: &IndexLookup) -> Expr {
    let IndexLookup { path, keys, .. } = lookup;
    if let Some(column) = column_for_path(path) {
        return column_in(dialect, column, keys);
    }
    let key = key::path_key_sql(dialect, path);
    if let KeySet::Points(points) = keys {
        // With `OR`, PostgreSQL would read all of the index's matches before it applies a limit.
        let wanted = points.iter().chain([&IndexKey::Array]);
        return parenthesize(
            dialect,
            key.is_in(wanted.map(|point| point.to_sql(dialect))),
        );
    }
    let array = key.clone().eq(IndexKey::Array.to_sql(dialect));
    let range = key_in(dialect, key.clone(), keys);
    if lookup.includes_texts {
        let texts = key_in(dialect, key, &KeySet::all_texts());
        return fill_sql_template(dialect, "{} OR {} OR {}", [array, range, texts]);
    }
    fill_sql_template(dialect, "{} OR {}", [array, range])
}

fn column_in(dialect: Dialect, column: &'static str, keys: &KeySet) -> Expr {
    let condition = match keys {
        KeySet::Points(keys) => {
            let values: Vec<_> = keys.iter().filter_map(keys::key_to_integer).collect();
            if values.is_empty() {
                return Expr::cust("FALSE");
            }
            Expr::col(column).is_in(values)
        }
        KeySet::Range(low, high) => {
            let range = keys::integer_bounds(low, high);
            Expr::col(column).between(range.first, range.last)
        }
    };
    parenthesize(dialect, condition)
}

fn parenthesize(dialect: Dialect, condition: Expr) -> Expr {
    fill_sql_template(dialect, "{}", [condition])
}

fn key_in(dialect: Dialect, key: Expr, keys: &KeySet) -> Expr {
    match keys {
        // `has_key` turns the key of an array into NULL. This comparison stays NULL then, whereas
        // an empty IN list would be FALSE.
        KeySet::Points(keys) if keys.is_empty() => {
            fill_sql_template(dialect, "{} = {}", [key, IndexKey::Array.to_sql(dialect)])
        }
        KeySet::Points(keys) => {
            let list = Expr::tuple(keys.iter().map(|key| key.to_sql(dialect)));
            fill_sql_template(dialect, "{} IN {}", [key, list])
        }
        KeySet::Range(low, high) => {
            let low_operator = if low.included { ">=" } else { ">" };
            let high_operator = if high.included { "<=" } else { "<" };
            let low = low.key.to_sql(dialect);
            let high = high.key.to_sql(dialect);
            let template = format!("{{}} {low_operator} {{}} AND {{}} {high_operator} {{}}");
            fill_sql_template(dialect, &template, [key.clone(), low, key, high])
        }
    }
}
