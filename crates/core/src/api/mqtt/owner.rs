//! The owner of a session.
//!
//! A session record holds one name. A first byte that cannot occur in UTF-8 distinguishes
//! anonymous clients from a user who has the name under which they are listed.

use menzil_model::Name;

/// The owner of a session. Only a client of the same owner can resume it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionOwner {
    /// Clients without a user name, which are listed under this name.
    Anonymous(Name),
    /// Anonymous clients that gave a user name, by which topic rules apply.
    Unverified {
        /// The name under which anonymous clients are listed.
        listed: Name,
        /// The name that they gave.
        given: Name,
    },
    /// An authenticated user whose name is also used for anonymous clients.
    User(Name),
    /// A client whose certificate has this name, which is not a user.
    Certificate(Name),
    /// Any other user. Version 0.1.0 stored every owner in this form.
    Unmarked(Name),
}

const ANONYMOUS: u8 = 0xFF;
const USER: u8 = 0xFE;
const CERTIFICATE: u8 = 0xFD;
/// Precedes each of the two names.
const UNVERIFIED: u8 = 0xFC;

impl SessionOwner {
    /// The owner of the local sessions of bridges, which no topic rule restricts. No user has the
    /// empty name.
    pub fn bridge() -> Self {
        Self::User(Name::empty())
    }

    /// Reads the `user` of a session.
    pub fn decode(stored: &Name) -> Self {
        match stored.as_bytes().split_first() {
            Some((&ANONYMOUS, name)) => Self::Anonymous(Name::cut(name)),
            Some((&USER, name)) => Self::User(Name::cut(name)),
            Some((&CERTIFICATE, name)) => Self::Certificate(Name::cut(name)),
            Some((&UNVERIFIED, names)) => {
                let mut names = names.splitn(2, |byte| *byte == UNVERIFIED);
                let mut next = || Name::cut(names.next().unwrap_or_default());
                let (listed, given) = (next(), next());
                Self::Unverified { listed, given }
            }
            Some(_) | None => Self::Unmarked(stored.clone()),
        }
    }

    /// The value for [`crate::SessionOpen::user`].
    pub fn encode(&self) -> Name {
        let marked = |mark: u8, name: &Name| Name::cut(&[&[mark], name.as_bytes()].concat());
        match self {
            Self::Anonymous(name) => marked(ANONYMOUS, name),
            Self::Unverified { listed, given } => {
                let [listed, given] = [listed, given].map(|name| marked(UNVERIFIED, name));
                Name::cut(&[listed.as_bytes(), given.as_bytes()].concat())
            }
            Self::User(name) => marked(USER, name),
            Self::Certificate(name) => marked(CERTIFICATE, name),
            Self::Unmarked(name) => name.clone(),
        }
    }

    /// The name that operators see.
    pub fn name(&self) -> &Name {
        let (Self::Anonymous(name)
        | Self::Unverified { listed: name, .. }
        | Self::User(name)
        | Self::Certificate(name)
        | Self::Unmarked(name)) = self;
        name
    }

    /// Whether the session is known to belong to anonymous clients.
    pub fn is_anonymous(&self) -> bool {
        matches!(self, Self::Anonymous(_) | Self::Unverified { .. })
    }

    /// The user name that anonymous clients gave, if topic rules apply by it.
    pub fn unverified_name(&self) -> Option<&Name> {
        match self {
            Self::Unverified { given, .. } => Some(given),
            Self::Anonymous(_) | Self::User(_) | Self::Certificate(_) | Self::Unmarked(_) => None,
        }
    }

    /// Whether a client of `other` may resume a session of this owner.
    pub fn admits(&self, other: &Self) -> bool {
        let is_unmarked = matches!(self, Self::Unmarked(_));
        self.encode() == other.encode()
            || self.name() == other.name()
                && self.unverified_name() == other.unverified_name()
                && (is_unmarked || self.is_anonymous() == other.is_anonymous())
    }
}
