//! A user's tags, which grant rights beyond messaging. Unknown tags are stored but have no effect.

use std::sync::Arc;

/// The tags that mean something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tag {
    Administrator,
    Monitoring,
    Policymaker,
    Management,
    /// May publish with another's `user_id`.
    Impersonator,
}

/// All of a user, as they were given; others than those of [`Tag`] are only kept.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tags(Arc<[String]>);

impl Tags {
    /// Whether it is among them, or one that includes it.
    pub fn has(&self, tag: Tag) -> bool {
        let enough: &[&str] = match tag {
            Tag::Administrator => &["administrator"],
            Tag::Monitoring => &["administrator", "monitoring"],
            Tag::Policymaker => &["administrator", "policymaker"],
            Tag::Management => &["administrator", "monitoring", "policymaker", "management"],
            Tag::Impersonator => &["impersonator"],
        };
        self.0.iter().any(|name| enough.contains(&name.as_str()))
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
