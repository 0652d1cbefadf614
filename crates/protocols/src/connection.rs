//! What the connections of all protocols share.

pub(crate) mod blocked;
pub(crate) mod isolation;
pub(crate) mod state;
