//! The on-disk formats of segments, batches, records, checkpoints and the inventory, and the names
//! of the files.

pub(crate) mod batch;
pub(crate) mod checkpoint_file;
pub(crate) mod inventory;
pub(crate) mod names;
pub(crate) mod record;
pub(crate) mod segment;
pub(crate) mod version;
