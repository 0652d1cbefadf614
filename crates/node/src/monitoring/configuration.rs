//! The parts of the configuration that a running node has not applied. The doctor reports them.

/// The descriptions of those parts.
#[derive(Clone, Debug, Default)]
pub struct UnappliedConfiguration {
    /// The entries of the `definitions` setting that the start has left out.
    pub skipped_definitions: Vec<String>,
    /// Why the last reload has failed, if it has.
    pub reload_error: Option<String>,
    /// Why a cluster member has imported none of its definitions.
    pub definitions_error: Option<String>,
    /// Why the start has left out Unix sockets.
    pub socket_errors: Vec<String>,
}
