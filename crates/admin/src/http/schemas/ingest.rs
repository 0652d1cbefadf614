//! Ingest rules.

use utoipa::ToSchema;

/// Stores the messages of `topic`, or of `exchange` and `binding_key`, in a collection.
#[derive(ToSchema)]
pub(crate) struct IngestRule {
    #[schema(read_only)]
    vhost: String,
    #[schema(read_only)]
    name: String,
    /// Whether the rule comes from the settings, and so cannot be changed here.
    #[schema(read_only)]
    from_settings: bool,
    /// Why it stores no messages. Present only while its creator lacks a right that it needs.
    #[schema(read_only)]
    suspended: Option<String>,
    collection: String,
    /// An MQTT topic filter.
    topic: Option<String>,
    exchange: Option<String>,
    /// Default `#`.
    binding_key: Option<String>,
    /// Documents are deleted at this age.
    max_age_seconds: Option<u64>,
    /// The oldest documents beyond this number are deleted.
    max_documents: Option<u64>,
    /// The oldest documents beyond this size are deleted.
    max_bytes: Option<u64>,
    /// Messages that may wait for the sink. Default 1,000,000.
    backlog_max: Option<u64>,
    /// What happens to further messages: `refuse` (the default) or `drop`.
    overflow: Option<String>,
}
