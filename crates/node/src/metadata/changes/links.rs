//! Changes to the definitions of shovels and federation upstreams, and to their state.
//!
//! Both are called *links*. A link's definition is a runtime parameter, whose *component* is the
//! kind of link. Its *creator* is the user on whose behalf it acts.

use menzil_model::Name;
use serde_json::Value;

use super::{CatalogDraft, ChangeError};
use crate::metadata::catalog::link::{self, LinkState};

impl CatalogDraft<'_> {
    /// Sets a link's definition, and returns whether it is new. The key is the virtual host, the
    /// component and the name. If `is_paused` is `None`, a new link runs and an existing one keeps
    /// its state.
    pub fn set_link(
        &mut self,
        key: [&str; 3],
        value: &Value,
        creator: Option<String>,
        is_paused: Option<bool>,
    ) -> Result<bool, ChangeError> {
        let is_new = self.catalog.parameters.get(key).is_none();
        let old = self.catalog.links.get(key).cloned();
        let [_, component, _] = key;
        let was_paused = !is_new && link::is_paused(component, old.as_ref());
        let is_paused = is_paused.unwrap_or(was_paused);
        self.set_parameter(key, value)?;
        let state = LinkState {
            id: existing_or_new_id(old.as_ref())?,
            creator,
            is_paused,
            has_run: !is_paused || old.is_some_and(|old| old.has_run),
        };
        let key = key.map(|part| Name::truncated_from(part.as_bytes()));
        self.catalog.links.set(key, state);
        Ok(is_new)
    }

    /// Pauses or resumes the links of a definition. `user` becomes the definition's creator if it
    /// has no creator and has never run.
    pub fn pause_link(
        &mut self,
        key: [&str; 3],
        user: Option<String>,
        is_paused: bool,
    ) -> Result<(), ChangeError> {
        let value = self
            .catalog
            .parameters
            .get(key)
            .cloned()
            .ok_or(ChangeError::NotFound)?;
        let creator = match self.catalog.links.get(key) {
            Some(state) if state.has_run || state.creator.is_some() => state.creator.clone(),
            _ => user,
        };
        self.set_link(key, &value, creator, Some(is_paused))?;
        Ok(())
    }

    /// Stores the state of a link that the settings define. The link is paused or resumed unless
    /// `is_paused` is `None`.
    pub fn set_static_link(
        &mut self,
        key: [&str; 3],
        is_paused: Option<bool>,
    ) -> Result<(), ChangeError> {
        let old = self.catalog.links.get(key);
        let state = LinkState {
            id: existing_or_new_id(old)?,
            creator: None,
            is_paused: is_paused.unwrap_or_else(|| old.is_some_and(|old| old.is_paused)),
            has_run: true,
        };
        let key = key.map(|part| Name::truncated_from(part.as_bytes()));
        self.catalog.links.set(key, state);
        Ok(())
    }

    /// Sets or removes the creator of a definition that is not a link: an ingest rule, or a capture
    /// of unroutable messages.
    pub fn set_creator(&mut self, key: [impl AsRef<[u8]>; 3], creator: Option<String>) {
        if creator.is_none() {
            self.catalog.links.remove(key);
            return;
        }
        // Only the creator matters here. The other fields apply to links.
        let state = LinkState {
            id: 0,
            creator,
            is_paused: false,
            has_run: true,
        };
        self.catalog
            .links
            .set(key.map(|part| Name::truncated_from(part.as_ref())), state);
    }

    /// Removes a parameter with the state of its link. Returns whether the parameter existed.
    pub fn remove_parameter(&mut self, key: [&str; 3]) -> bool {
        let existed = self.catalog.parameters.remove(key);
        let [_, component, _] = key;
        if existed && link::is_link(component) {
            self.catalog.links.remove(key);
        }
        existed
    }
}

fn existing_or_new_id(old: Option<&LinkState>) -> Result<u32, ChangeError> {
    if let Some(old) = old {
        return Ok(old.id);
    }
    getrandom::u32().map_err(|error| ChangeError::Unavailable(error.to_string()))
}

#[cfg(test)]
mod tests {
    use menzil_base::config::Settings;
    use serde_json::json;

    use super::*;
    use crate::auth::users::Users;
    use crate::metadata::catalog::Catalog;
    use crate::metadata::catalog::link::{SHOVEL, UPSTREAM, UPSTREAM_SET};

    #[test]
    fn an_edit_does_not_pause_or_resume_what_0_1_0_stored() {
        let settings = Settings::default();
        let mut draft = CatalogDraft {
            catalog: Catalog::default(),
            settings: &settings,
            configured_users: Users::new(&settings).unwrap().table(),
            vhosts: [Name::from("/")].into(),
        };
        for (component, is_paused) in [(SHOVEL, true), (UPSTREAM, true), (UPSTREAM_SET, false)] {
            let key = ["/", component, "old"];
            draft.set_parameter(key, &json!(1)).unwrap();
            draft.set_link(key, &json!(2), None, None).unwrap();
            assert_eq!(draft.catalog.links.get(key).unwrap().is_paused, is_paused);
        }
    }
}
