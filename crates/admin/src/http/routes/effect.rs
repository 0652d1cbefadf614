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
    /// Hands out data to be kept elsewhere.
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
    pub(crate) recording: Recording,
    pub(crate) fields: &'static [Field],
    pub(crate) body_bytes_max: usize,
    pub(super) echo: Echo,
}

/// The fields that clients may repeat in a request. They only describe the object, so the guards do
/// not refuse them as selections.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Echo {
    /// Only the parameters of the path.
    Path,
    /// A body with a `name` is what a `GET` returned for the object.
    Object,
    /// As [`Echo::Object`], and the body may also have the topic, exchange or key of an ingest
    /// rule.
    IngestRule,
    /// `name` is the path's virtual host.
    VhostName,
    /// A routing key, headers and properties are those of the binding.
    Binding,
}

/// When and by whom the audit record of a request is written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Recording {
    /// The record is committed before the first effect, and gets the outcome before the response.
    Committed,
    /// The record is appended to the log of its virtual host, ahead of the request's effects, and
    /// needs no commit of its own. This suits frequent requests.
    Appended,
    /// The record is committed first and not updated after a success, because the server stops.
    Final,
    /// The code that makes the change records it: the catalog, the shard or the handler.
    Delegated,
}

impl Action {
    const fn new(name: &'static str, recording: Recording) -> Self {
        Self {
            name,
            recording,
            fields: &[],
            body_bytes_max: JSON_BYTES_MAX,
            echo: Echo::Path,
        }
    }

    /// Sets the options that the handler obeys, and the values that the record keeps.
    pub(super) const fn with(self, fields: &'static [Field]) -> Self {
        Self { fields, ..self }
    }

    pub(super) const fn accepts(self, echo: Echo) -> Self {
        Self { echo, ..self }
    }

    /// Allows a body of more than 1 MiB.
    pub(super) const fn upload(self, body_bytes_max: usize) -> Self {
        Self {
            body_bytes_max,
            ..self
        }
    }

    /// Lets the handler read a long body as it arrives. It must limit its memory, and refuse unknown
    /// fields.
    pub(super) const fn streamed(self) -> Self {
        self.upload(usize::MAX)
    }

    pub(super) fn is_streamed(&self) -> bool {
        self.body_bytes_max == usize::MAX
    }
}

/// Returns an action with [`Recording::Committed`], which is the usual choice.
pub(super) const fn audit(name: &'static str) -> Action {
    Action::new(name, Recording::Committed)
}

pub(super) const fn appended(name: &'static str) -> Action {
    Action::new(name, Recording::Appended)
}

pub(super) const fn final_audit(name: &'static str) -> Action {
    Action::new(name, Recording::Final)
}

pub(super) const fn delegated(name: &'static str) -> Action {
    Action::new(name, Recording::Delegated)
}
