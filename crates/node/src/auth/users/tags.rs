//! A user's tags, which grant rights beyond messaging. Unknown tags are stored but have no effect.

use std::sync::Arc;

/// The tags that have an effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tag {
    Administrator,
    Monitoring,
    Policymaker,
    Management,
    /// May publish with another user's `user_id`.
    Impersonator,
}

/// A user's tags as given. Those not in [`Tag`] are stored but have no effect.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tags(Arc<[String]>);

impl Tags {
    /// Whether the user has this tag, or one that implies it.
    pub fn has(&self, tag: Tag) -> bool {
        let granting_tags: &[&str] = match tag {
            Tag::Administrator => &["administrator"],
            Tag::Monitoring => &["administrator", "monitoring"],
            Tag::Policymaker => &["administrator", "policymaker"],
            Tag::Management => &["administrator", "monitoring", "policymaker", "management"],
            Tag::Impersonator => &["impersonator"],
        };
        self.0
            .iter()
            .any(|name| granting_tags.contains(&name.as_str()))
    }

    pub fn names(&self) -> &[String] {
        &self.0
    }
}

impl<T: Into<String>> FromIterator<T> for Tags {
    fn from_iter<I: IntoIterator<Item = T>>(names: I) -> Self {
        Self(names.into_iter().map(Into::into).collect())
    }
}
