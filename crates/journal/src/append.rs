//! The in-memory state of the append path: pending records, their split into batches, the appended
//! and committed indexes, and the space left for more.

pub(crate) mod batch_builder;
pub(crate) mod chunks;
pub(crate) mod marks;
pub(crate) mod pending;
pub(crate) mod space;
pub(crate) mod sparse_index;
pub(crate) mod staged;
