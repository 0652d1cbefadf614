//! Schemas of the queries on collections, which `menzil_documents` parses.

use utoipa::ToSchema;

use super::FieldTable;

#[derive(ToSchema)]
pub(crate) struct FindQuery {
    /// A MongoDB filter, such as `{"temp": {"$gt": 8}}`. Default: all documents.
    filter: Option<FieldTable>,
    /// Paths with 1 (ascending) or -1 (descending). Default: arrival order.
    sort: Option<FieldTable>,
    skip: Option<u64>,
    /// Default: 1000 for `find`, and no limit for `export`.
    limit: Option<u64>,
    /// Paths with 1 (include) or 0 (exclude).
    projection: Option<FieldTable>,
}

#[derive(ToSchema)]
pub(crate) struct CountQuery {
    /// A MongoDB filter. Default: all documents.
    filter: Option<FieldTable>,
}

#[derive(ToSchema)]
pub(crate) struct AggregateQuery {
    /// MongoDB stages: `$match`, `$group`, `$sort`, `$skip`, `$limit`, `$project` and `$unwind`.
    pipeline: Vec<FieldTable>,
}

#[derive(ToSchema)]
pub(crate) struct DocumentCount {
    count: u64,
}
