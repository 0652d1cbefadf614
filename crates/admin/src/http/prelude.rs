//! The imports that most handlers need.

pub(super) use std::sync::Arc;

pub(super) use axum::extract::State;
pub(super) use axum::http::StatusCode;
pub(super) use serde::{Deserialize, Serialize};
pub(super) use serde_json::{Value, json};

pub(super) use super::Admin;
pub(super) use super::access::caller::Caller;
pub(super) use super::request::body::{Body, read_body};
pub(super) use super::request::query::{Path, Query};
pub(super) use super::response::error::ApiError;
pub(super) use super::response::reply::{Reply, created, no_content, ok, run_blocking};
#[cfg(test)]
pub(super) use super::{schemas, schemas::Listing};
pub(super) use menzil_node::driver::Node;
