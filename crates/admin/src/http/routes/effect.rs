//! The effect of a route, and how the audit trail records it.
//!
//! The guards are the checks that run before every handler. They refuse a selection, which is an
//! option that narrows a request, if the handler would ignore it.

use super::fields::Field;
use crate::http::request::body::JSON_BYTES_MAX;

#[derive(Clone, Copy)]
pub(crate) enum Effect {
    /// Changes nothing but the caller's own login or subscription.
    Reads,
    /// Returns data for storage outside the broker.
    Exports(Action),
    Changes(Action),
    /// Removes messages, documents or objects.
    Destroys(Action),
}

impl Effect {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Reads => "reads",
            Self::Exports(_) => "exports",
            Self::Changes(_) => "changes",
            Self::Destroys(_) => "destroys",
        }
    }

    pub(crate) fn action(&self) -> Option<&Action> {
        match self {
            Self::Reads => None,
            Self::Exports(action) | Self::Changes(action) | Self::Destroys(action) => Some(action),
        }
    }
}

/// What the guards need to know about a route that does more than read.
#[derive(Clone, Copy)]
pub(crate) struct Action {
    /// The action in the audit trail, or the first words that all of the route's actions share.
    pub(crate) name: &'static str,
    pub(crate) audit_mode: AuditMode,
    pub(crate) fields: &'static [Field],
    pub(crate) body_bytes_max: usize,
    pub(super) repeatable_fields: RepeatableFields,
}

/// The fields that clients may repeat in a request. They only describe the object, so the guards do
/// not refuse them as selections.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RepeatableFields {
    /// Only the parameters of the path.
    Path,
    /// A body that has a `name` may repeat the attributes that a `GET` returned for the object.
    Object,
    /// As [`RepeatableFields::Object`], and the body may also have the topic, exchange or key of an
    /// ingest rule, which stores matching messages in a database.
    IngestRule,
    /// The field `name` may repeat the virtual host of the path.
    VhostName,
    /// A routing key, headers and properties describe the binding, and do not select messages.
    Binding,
}

/// When and by whom the audit record of a request is written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum AuditMode {
    /// The record is committed before the first effect, and gets the outcome before the response.
    Committed,
    /// The record is appended to the log of its virtual host, ahead of the request's effects, and
    /// needs no commit of its own. This suits frequent requests. Without a virtual host, the record
    /// waits in memory for the catalog, which suits a request that must not wait for a quorum.
    Appended,
    /// The record is committed first and not updated after a success, because the request stops the
    /// server.
    Final,
    /// The code that makes the change also writes the record. That code belongs to the store of
    /// users and permissions, to the virtual host or to the handler.
    Delegated,
}

impl Action {
    const fn new(name: &'static str, audit_mode: AuditMode) -> Self {
        Self {
            name,
            audit_mode,
            fields: &[],
            body_bytes_max: JSON_BYTES_MAX,
            repeatable_fields: RepeatableFields::Path,
        }
    }

    /// Sets the options that the handler supports, and the values that the record keeps.
    pub(super) const fn with_fields(self, fields: &'static [Field]) -> Self {
        Self { fields, ..self }
    }

    pub(super) const fn with_repeatable(self, repeatable_fields: RepeatableFields) -> Self {
        Self {
            repeatable_fields,
            ..self
        }
    }

    /// Allows a body of more than 1 MiB.
    pub(super) const fn with_body_limit(self, body_bytes_max: usize) -> Self {
        Self {
            body_bytes_max,
            ..self
        }
    }

    /// Lets the handler read a long body as it arrives. It must limit its memory, and refuse
    /// unknown fields.
    pub(super) const fn with_streamed_body(self) -> Self {
        self.with_body_limit(usize::MAX)
    }

    pub(super) fn is_streamed(&self) -> bool {
        self.body_bytes_max == usize::MAX
    }
}

/// Returns an action with [`AuditMode::Committed`], which is the usual choice.
pub(super) const fn audit(name: &'static str) -> Action {
    Action::new(name, AuditMode::Committed)
}

pub(super) const fn appended_audit(name: &'static str) -> Action {
    Action::new(name, AuditMode::Appended)
}

pub(super) const fn final_audit(name: &'static str) -> Action {
    Action::new(name, AuditMode::Final)
}

pub(super) const fn delegated_audit(name: &'static str) -> Action {
    Action::new(name, AuditMode::Delegated)
}
