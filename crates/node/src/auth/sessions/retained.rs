//! Applies the topic rules to the publishers of retained messages, as mosquitto's `check_retain_source` does.

use std::fmt;
use std::sync::Arc;

use menzil_core::{RetainedSource, RetainedSourceCheck};
use parking_lot::Mutex;

use super::TopicRules;

/// The node's topic rules, which a reload replaces.
pub(crate) struct SourceRules(pub(crate) Arc<Mutex<Option<Arc<TopicRules>>>>);

impl RetainedSourceCheck for SourceRules {
    fn may_publish(&self, source: &RetainedSource, topic: &[u8]) -> bool {
        let Some(rules) = self.0.lock().clone() else {
            return true;
        };
        rules
            .owner_rights(
                source.listener().as_bytes(),
                &source.client_id,
                &source.owner(),
            )
            .is_none_or(|rights| rights.may_write(topic))
    }
}

impl fmt::Debug for SourceRules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SourceRules").finish_non_exhaustive()
    }
}
