//! `/api/users`: lists, creates, updates and deletes users.
//!
//! The function `change_catalog` applies a closure to a draft of the catalog, which stores users,
//! permissions, virtual hosts and parameters, and then commits the draft. The user directory is a
//! read-only view of all accounts.

use axum::http::HeaderMap;
use axum::http::header::IF_NONE_MATCH;
use menzil_base::Secret;
use menzil_base::password::{Hashing, StoredPassword};
use menzil_node::metadata::catalog::{Limits, TagList};
use menzil_node::metadata::changes::{CatalogDraft, ChangeError};

use crate::definitions::export;
use crate::http::prelude::*;
use crate::http::request::catalog::change_catalog;
use crate::http::request::fields::Rest;

/// Lists all users.
#[cfg_attr(test, utoipa::path(get, path = "/api/users", tag = "users",
    responses((status = 200, body = Listing<schemas::User>))))]
pub(crate) async fn list(State(node): State<Arc<Node>>, query: Query) -> Reply {
    run_blocking(move || {
        query.list_response(node.users.with_directory(|directory| {
            directory
                .accounts()
                .map(|(name, account)| export::user(directory, name, account))
                .collect()
        }))
    })
    .await
}

/// Lists the users who have no permissions in any virtual host.
#[cfg_attr(test, utoipa::path(get, path = "/api/users/without-permissions", tag = "users",
    responses((status = 200, body = Listing<schemas::User>))))]
pub(crate) async fn without_permissions(State(node): State<Arc<Node>>, query: Query) -> Reply {
    run_blocking(move || {
        node.users.with_directory(|directory| {
            let accounts = directory
                .accounts()
                .filter(|(name, _)| export::permissions(&node, directory, name).is_empty());
            query.list_response(
                accounts
                    .map(|(name, account)| export::user(directory, name, account))
                    .collect(),
            )
        })
    })
    .await
}

/// Returns a user.
#[cfg_attr(test, utoipa::path(get, path = "/api/users/{user}", tag = "users",
    responses((status = 200, body = schemas::User))))]
pub(crate) async fn show(
    State(node): State<Arc<Node>>,
    Path(user): Path<String>,
    query: Query,
) -> Reply {
    let name = user.as_bytes();
    let found = node
        .users
        .with_directory(|directory| Some(export::user(directory, name, directory.account(name)?)));
    query.object_response(found.ok_or_else(ApiError::not_found)?)
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct UserBody {
    password: Option<String>,
    password_hash: Option<String>,
    /// The algorithm used to hash `password`. Default: the `password_hashing` setting.
    #[cfg_attr(test, schema(value_type = Option<String>))]
    #[serde(default, deserialize_with = "unless_empty")]
    hashing_algorithm: Option<Hashing>,
    /// A list or a comma-separated string. Required by `PUT`.
    #[cfg_attr(test, schema(value_type = Option<Vec<String>>))]
    tags: Option<TagList>,
    #[cfg_attr(test, schema(value_type = Option<Object>))]
    limits: Option<Limits>,
    #[serde(flatten)]
    _rest: Rest,
}

/// Treats an empty string as absent, because some clients send it for an unset field.
fn unless_empty<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Hashing>, D::Error> {
    let name = Option::<String>::deserialize(deserializer)?.filter(|name| !name.is_empty());
    serde_json::from_value(name.into()).map_err(serde::de::Error::custom)
}

/// Creates a user, or replaces its password and tags.
///
/// Without `password` or `password_hash`, the user cannot log in with a password. With the header
/// `If-None-Match: *`, an existing user is not changed and the response is 412.
#[cfg_attr(test, utoipa::path(put, path = "/api/users/{user}", tag = "users", request_body = UserBody))]
pub(crate) async fn put(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(user): Path<String>,
    headers: HeaderMap,
    Body(body): Body<UserBody>,
) -> Reply {
    if body.tags.is_none() {
        return Err(ApiError::bad_request("tags_not_present"));
    }
    let must_be_new = headers.get(IF_NONE_MATCH).is_some_and(|value| value == "*");
    let uses_control_socket = caller.identity.is_data_dir_owner;
    let is_new = change_catalog(node, caller, move |draft| {
        if must_be_new && draft.user_directory().account(user.as_bytes()).is_some() {
            return Err(ChangeError::UserExists(user));
        }
        check_unprotected(draft, &user, uses_control_socket)?;
        // `PUT` replaces the user, so it keeps no earlier password or tags.
        body.apply(draft, &user, StoredPassword::None, Vec::new())
    });
    created(is_new.await?)
}

/// Changes the given fields of an existing user, and keeps the others.
#[cfg_attr(test, utoipa::path(patch, path = "/api/users/{user}", tag = "users", request_body = UserBody))]
pub(crate) async fn patch(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(user): Path<String>,
    Body(body): Body<UserBody>,
) -> Reply {
    let uses_control_socket = caller.identity.is_data_dir_owner;
    change_catalog(node, caller, move |draft| {
        check_unprotected(draft, &user, uses_control_socket)?;
        let account = draft
            .user_directory()
            .account(user.as_bytes())
            .ok_or(ChangeError::NotFound)?;
        let password = account.password();
        let tags = account.tags();
        body.apply(draft, &user, password, tags)
    })
    .await?;
    no_content()
}

impl UserBody {
    /// Stores the user, and returns whether it is new. `password` and `tags` are used if the body
    /// omits them.
    ///
    /// Each password hash takes 19 MiB, so hashes are computed one at a time under the catalog's
    /// lock.
    fn apply(
        self,
        draft: &mut CatalogDraft<'_>,
        user: &str,
        mut password: StoredPassword,
        tags: Vec<String>,
    ) -> Result<bool, ChangeError> {
        if let Some(password) = &self.password {
            draft.check_password(password)?;
        }
        if self.password.is_some() || self.password_hash.is_some() {
            let hashing = self
                .hashing_algorithm
                .unwrap_or(draft.settings.password_hashing);
            password = StoredPassword::from_fields(
                self.password.map(Secret::new),
                self.password_hash,
                hashing,
            )?;
        }
        let tags = self.tags.map_or(tags, |given| given.names());
        let is_new = draft.put_user(user, password, tags)?;
        draft.change_user_limits(user, |limits| {
            limits.0.extend(self.limits.unwrap_or_default().0);
        })?;
        Ok(is_new)
    }
}

/// Deletes a user and closes its connections.
#[cfg_attr(test, utoipa::path(delete, path = "/api/users/{user}", tag = "users"))]
pub(crate) async fn delete(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(user): Path<String>,
) -> Reply {
    let uses_control_socket = caller.identity.is_data_dir_owner;
    change_catalog(node, caller, move |draft| {
        check_unprotected(draft, &user, uses_control_socket)?;
        draft.delete_user(&user)
    })
    .await?;
    no_content()
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct UserNames {
    users: Vec<String>,
}

/// Deletes the listed users. Unknown and protected users are skipped.
#[cfg_attr(test, utoipa::path(post, path = "/api/users/bulk-delete", tag = "users", request_body = UserNames))]
pub(crate) async fn bulk_delete(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Body(body): Body<UserNames>,
) -> Reply {
    let uses_control_socket = caller.identity.is_data_dir_owner;
    change_catalog(node, caller, move |draft| {
        for user in &body.users {
            let exists = draft.user_directory().account(user.as_bytes()).is_some();
            if exists && check_unprotected(draft, user, uses_control_socket).is_ok() {
                draft.delete_user(user)?;
            }
        }
        Ok(())
    })
    .await?;
    no_content()
}

/// Refuses to change a user with the `protected` tag, unless the request came through the control
/// socket in the data directory.
fn check_unprotected(
    draft: &CatalogDraft<'_>,
    user: &str,
    uses_control_socket: bool,
) -> Result<(), ChangeError> {
    if uses_control_socket {
        return Ok(());
    }
    let user = draft.catalog.users.get([user]);
    if user.is_some_and(|user| user.tags.iter().any(|tag| tag == "protected")) {
        return Err("Protected users cannot be modified via the HTTP API"
            .to_owned()
            .into());
    }
    Ok(())
}
