//! Success and error responses, lists and rates.

pub(crate) mod answer;
pub(crate) mod error;
pub(crate) mod list;
pub(crate) mod payload;
pub(crate) mod rates;
pub(crate) mod reply;
