//! Updates the indexes of a *copy*, which is one cluster node's replica of a collection.

use super::create_index;
use crate::Error;
use crate::sink::{Copies, CopyState};

impl Copies {
    /// Creates and drops indexes so that a copy has exactly those of `paths`, and raises its index
    /// version to at least `version`.
    pub fn set_indexes(
        &self,
        state: &CopyState,
        paths: &[String],
        version: u64,
    ) -> Result<CopyState, Error> {
        let sink = self.sink()?;
        let name = &state.name;
        for path in state.indexes.iter().filter(|path| !paths.contains(path)) {
            sink.drop_index(name, path)?;
        }
        for path in paths.iter().filter(|path| !state.indexes.contains(path)) {
            create_index(sink, name, path)?;
        }
        // The version is not incremented, because this repeats a change that was made elsewhere.
        let increment = 0;
        self.raise_index_version(name, increment, version)
    }
}
