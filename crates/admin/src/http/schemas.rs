//! Response schemas of objects that are assembled at run time from views, rates and policies.
//!
//! These types only describe JSON. The wire suite `cases-api_schemas` compares them with real
//! responses. A response that is a plain struct is defined beside its handler instead.
#![expect(dead_code, reason = "the types are described and never constructed")]

mod access;
mod clients;
mod ingest;
mod list;
mod node;
mod objects;
mod queries;
mod rates;

pub(super) use access::{Definitions, Parameter, Permission, TopicPermission, User, VirtualHost};
pub(super) use clients::{Channel, Connection, Consumer};
pub(super) use ingest::{
    IngestPreview, IngestRule, SeriesBucket, SeriesExcursions, SeriesFields, SeriesValue,
};
pub(super) use list::Listing;
pub(super) use node::{AnyNode, HealthCheck, NodeMemory, Overview, Replica};
pub(super) use objects::{Exchange, Queue};
pub(super) use queries::{AggregateQuery, CountQuery, DocumentCount, FindQuery};

/// A table with arbitrary keys and values.
#[derive(utoipa::ToSchema)]
#[schema(value_type = Object)]
pub(super) struct FieldTable(());
