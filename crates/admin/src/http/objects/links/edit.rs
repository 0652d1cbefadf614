//! Changes some keys of a link's definition.
//!
//! A link is a shovel or a federation link. Its definition is a JSON object, whose URIs are shown
//! with the placeholder `***` instead of their passwords. Only administrators and the link's
//! creator, who is the user that stored the definition, may read the passwords.
//!
//! Invariant: a user who cannot read a stored password can neither obtain it nor change what it is
//! used for.

use menzil_node::metadata::catalog::link::is_link;
use menzil_node::metadata::changes::{CatalogDraft, ChangeError};

use super::passwords::{has_placeholder, mask, restore};
use crate::http::prelude::*;
use crate::http::request::catalog::change_catalog;
use crate::http::request::change::not_found_with_reason;

/// The keys that change neither which messages a link takes nor where they go.
const TUNING_KEYS: [&str; 4] = [
    "prefetch-count",
    "src-prefetch-count",
    "reconnect-delay",
    "rate-limit",
];

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct LinkEdit {
    /// The keys to replace, where null removes a key. For an upstream set, give the whole list.
    value: Value,
}

/// Returns the component and name of the parameter that a link's `id` stands for.
pub(super) fn parameter_for_link(id: &str) -> Option<(&str, &str)> {
    id.split_once(':')
        .filter(|(component, _)| is_link(component))
}

/// Changes some keys of a shovel or upstream, and keeps the others.
///
/// `***` in a URI keeps the stored password. The caller becomes the creator. A caller who cannot
/// read the passwords must replace them, unless only the prefetch count, `reconnect-delay` and
/// `rate-limit` change; the creator then stays.
#[cfg_attr(test, utoipa::path(patch, path = "/api/links/{vhost}/{id}", tag = "links", request_body = LinkEdit))]
pub(crate) async fn edit(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path((vhost, id)): Path<(String, String)>,
    body: Result<Body<LinkEdit>, ApiError>,
) -> Reply {
    caller.check_vhost_access(&node, &vhost)?;
    // An invalid body is reported only after the access check.
    let Body(LinkEdit { value: mut changes }) = body?;
    let (component, name) = parameter_for_link(&id).ok_or_else(|| {
        ApiError::bad_request(format_args!(
            "{id:?} has no definition of its own: change a federation link's upstream, and a \
             bridge or static shovel in the settings"
        ))
    })?;

    let parameter_key = [vhost, component.to_owned(), name.to_owned()];
    let catalog = node.catalog.read();
    let stored = catalog
        .parameters
        .get(parameter_key.each_ref())
        .cloned()
        .ok_or_else(|| not_found_with_reason(&format!("there is no {component} {name:?}")))?;
    let creator = catalog.creator(parameter_key.each_ref()).map(str::to_owned);

    // For a caller who may read the passwords, placeholders in the changes are replaced by the
    // stored passwords. Any other caller edits the masked definition.
    let mut readable = stored.clone();
    let may_read_passwords =
        caller.require_administrator().is_ok() || creator == Some(caller.name());
    if may_read_passwords {
        for (name, value) in changes.as_object_mut().into_iter().flatten() {
            restore(name, value, stored.get(name).unwrap_or(&Value::Null));
        }
    } else {
        mask(&mut readable);
    }
    let edited = apply_changes(readable.clone(), changes)?;
    let keeps_hidden_password = readable != stored && has_placeholder(&edited);
    if !keeps_hidden_password {
        super::put(node, caller, parameter_key, edited, Some(stored)).await?;
        return no_content();
    }

    // The edit keeps passwords that the caller cannot read, so only tuning keys may change.
    let value = apply_tuning_keys(&stored, &readable, &edited)?;
    put_keeping_creator(node, caller, parameter_key, value, stored).await
}

/// Replaces the `stored` definition with `value`, without making the caller its creator.
async fn put_keeping_creator(
    node: Arc<Node>,
    caller: Caller,
    parameter_key: [String; 3],
    value: Value,
    stored: Value,
) -> Reply {
    super::validate(&parameter_key, &value)?;
    change_catalog(node, caller, move |draft| {
        check_unchanged(draft, &parameter_key, &stored)?;
        let parameter_key = parameter_key.each_ref().map(String::as_str);
        let creator = draft.catalog.creator(parameter_key).map(str::to_owned);
        draft.set_link(parameter_key, &value, creator, None)?;
        draft.catalog.parameters.check_size()?;
        Ok(())
    })
    .await?;
    no_content()
}

/// Fails if the stored definition is no longer `expected`. An edit is computed outside the
/// catalog's lock, and must not undo a change or a deletion.
pub(super) fn check_unchanged(
    draft: &CatalogDraft<'_>,
    parameter_key: &[String; 3],
    expected: &Value,
) -> Result<(), ChangeError> {
    match draft.catalog.parameters.get(parameter_key.each_ref()) {
        None => Err(ChangeError::NotFound),
        Some(current) if current == expected => Ok(()),
        Some(_) => Err(ChangeError::Invalid(
            "the definition has changed meanwhile: repeat the edit".to_owned(),
        )),
    }
}

/// Applies changes to a definition. Null removes a key, and a list is replaced as a whole.
fn apply_changes(definition: Value, changes: Value) -> Result<Value, ApiError> {
    match (definition, changes) {
        (Value::Object(mut keys), Value::Object(changes)) => {
            keys.extend(changes);
            keys.retain(|_, value| !value.is_null());
            Ok(keys.into())
        }
        (Value::Object(_), _) => Err(ApiError::bad_request(
            r#"value: give the keys to change, such as {"rate-limit": 100}"#,
        )),
        (_, replacement) => Ok(replacement),
    }
}

/// Returns the stored definition with the tuning keys of `edited`, which must otherwise equal
/// `masked`.
fn apply_tuning_keys(stored: &Value, masked: &Value, edited: &Value) -> Result<Value, ApiError> {
    let mut names = [masked, edited]
        .into_iter()
        .filter_map(Value::as_object)
        .flat_map(serde_json::Map::keys);
    let is_changed = |name: &&String| masked.get(name) != edited.get(name);
    if let Some(name) = names.find(|name| is_changed(name) && !TUNING_KEYS.contains(&name.as_str()))
    {
        return Err(ApiError::bad_request(format_args!(
            "{name}: only the link's creator or an administrator can change it and keep the \
             passwords: enter each password again in place of ***"
        )));
    }
    let tuning = TUNING_KEYS.map(|name| {
        let value = edited.get(name).cloned();
        (name.to_owned(), value.unwrap_or_default())
    });
    apply_changes(stored.clone(), Value::Object(tuning.into_iter().collect()))
}
