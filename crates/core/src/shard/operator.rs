//! What operators do with messages: view, move, copy, import and delete them, with an audit record.

pub(crate) mod audit;
pub(crate) mod destination;
pub(crate) mod import;
pub(crate) mod peek;
pub(crate) mod reroute;
pub(crate) mod transfer;
pub(crate) mod viewers;
