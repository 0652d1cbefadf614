//! Extractors for path parameters and query strings.

use std::convert::Infallible;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use serde::de::DeserializeOwned;

use crate::http::response::error::ApiError;
use crate::http::response::list::ListPart;

/// Like axum's `Path` extractor, but reports errors as JSON.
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

/// The options in a query string. Unknown options are ignored, unless `routes::options` refuses
/// them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Query {
    pairs: Vec<(String, String)>,
    list_part: Option<ListPart>,
}

impl Query {
    /// Parses a query string or a URL-encoded form.
    pub(crate) fn parse(encoded: &[u8]) -> Self {
        Self {
            pairs: form_urlencoded::parse(encoded).into_owned().collect(),
            list_part: None,
        }
    }

    /// Returns the [`ListPart`] if this node's list will be merged with the lists of other nodes.
    pub(crate) fn list_part(&self) -> Option<&ListPart> {
        self.list_part.as_ref()
    }

    pub(crate) fn pairs(&self) -> &[(String, String)] {
        &self.pairs
    }

    /// Returns every value of an option.
    pub(crate) fn values(&self, key: &str) -> impl Iterator<Item = &str> {
        self.pairs
            .iter()
            .filter(move |(name, _)| name == key)
            .map(|(_, value)| value.as_str())
    }

    /// Returns the first non-empty value of an option.
    pub(crate) fn text(&self, key: &str) -> Option<&str> {
        self.values(key).find(|value| !value.is_empty())
    }

    /// Returns whether any value of the option is `true`.
    pub(crate) fn flag(&self, key: &str) -> bool {
        self.values(key)
            .any(|value| value.eq_ignore_ascii_case("true"))
    }

    /// Like [`Query::flag`], for an option that guards against a deletion. A mistyped value fails
    /// with 400 instead of counting as false.
    pub(crate) fn strict_flag(&self, key: &str) -> Result<bool, ApiError> {
        if self.flag(key) {
            return Ok(true);
        }
        let mut values = self.values(key);
        if values.all(|value| value.eq_ignore_ascii_case("false")) {
            return Ok(false);
        }
        Err(ApiError::bad_request(format_args!(
            "{key}: expected true or false"
        )))
    }

    /// Parses an option as a non-negative integer. An invalid value fails with 400.
    pub(crate) fn number(&self, key: &str) -> Result<Option<u64>, ApiError> {
        self.text(key).map(str::parse).transpose().map_err(|_| {
            ApiError::bad_request(format_args!("{key}: expected a non-negative integer"))
        })
    }
}

impl<S: Sync> FromRequestParts<S> for Query {
    type Rejection = Infallible;

    fn from_request_parts(
        parts: &mut Parts,
        _: &S,
    ) -> impl Future<Output = Result<Self, Infallible>> + Send {
        let mut query = Self::parse(parts.uri.query().unwrap_or_default().as_bytes());
        query.list_part = parts.extensions.get().cloned();
        std::future::ready(Ok(query))
    }
}
