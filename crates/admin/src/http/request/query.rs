//! Extractors for path parameters and query strings.

use std::convert::Infallible;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use serde::de::DeserializeOwned;

use crate::http::response::error::ApiError;
use crate::http::response::list::Part;

/// axum's, with an error in JSON.
pub(crate) struct Path<T>(pub(crate) T);

impl<T: DeserializeOwned + Send, S: Send + Sync> FromRequestParts<S> for Path<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        match axum::extract::Path::from_request_parts(parts, state).await {
            Ok(path) => Ok(Self(path.0)),
            Err(rejection) => Err(ApiError::bad_request(rejection.body_text())),
        }
    }
}

/// The options behind `?`. Unknown ones are ignored, unless `routes::options` refuses them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Query(Vec<(String, String)>, Option<Part>);

impl Query {
    /// Of a query string or a form.
    pub(crate) fn parse(encoded: &[u8]) -> Self {
        Self(form_urlencoded::parse(encoded).into_owned().collect(), None)
    }

    /// `None` unless this node's list is merged with those of others.
    pub(crate) fn part(&self) -> Option<&Part> {
        self.1.as_ref()
    }

    pub(crate) fn pairs(&self) -> &[(String, String)] {
        &self.0
    }

    /// Every value of an option.
    pub(crate) fn all(&self, key: &str) -> impl Iterator<Item = &str> {
        self.0
            .iter()
            .filter(move |(one, _)| one == key)
            .map(|(_, value)| value.as_str())
    }

    /// The first that is not empty.
    pub(crate) fn text(&self, key: &str) -> Option<&str> {
        self.all(key).find(|value| !value.is_empty())
    }

    /// Whether it is `true`.
    pub(crate) fn flag(&self, key: &str) -> bool {
        self.all(key)
            .any(|value| value.eq_ignore_ascii_case("true"))
    }

    /// As [`Query::flag`], of one that keeps something from being deleted: a slip is 400, not no.
    pub(crate) fn condition(&self, key: &str) -> Result<bool, ApiError> {
        let is_set = self.flag(key);
        if is_set
            || self
                .all(key)
                .all(|value| value.eq_ignore_ascii_case("false"))
        {
            return Ok(is_set);
        }
        Err(ApiError::bad_request(format_args!(
            "{key}: expected true or false"
        )))
    }

    /// 400 where it is there and no whole number.
    pub(crate) fn number(&self, key: &str) -> Result<Option<u64>, ApiError> {
        self.text(key).map(str::parse).transpose().map_err(|_| {
            ApiError::bad_request(format_args!("{key}: expected a non-negative integer"))
        })
    }
}

impl<S: Sync> FromRequestParts<S> for Query {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        let Self(options, _) = Self::parse(parts.uri.query().unwrap_or_default().as_bytes());
        Ok(Self(options, parts.extensions.get().cloned()))
    }
}
