//! What the node's own users may do.

use super::{Ask, Authority};

/// Says yes.
pub(super) struct Everything;

impl Authority for Everything {
    fn answer(&self, _: Ask<'_>) -> Option<bool> {
        Some(true)
    }

    fn allows_everything(&self, _: &[u8]) -> bool {
        true
    }
}
