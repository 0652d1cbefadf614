//! The owner of an MQTT session: the identity of the clients that may resume it.
//!
//! A session's journal record stores its owner as a single name. *Markers*, which are bytes that
//! cannot occur in UTF-8, say what kind of owner it is. This distinguishes anonymous clients, for
//! example, from a real user who has the name that listings show for anonymous clients.
//!
//! The stored name has up to three parts, in this order: the marker `EXTERNAL`; the marker
//! `LISTENER` with the listener's name, if that listener has its own access rules; and the owner's
//! marker and name.

use menzil_model::Name;

/// The owner of a session. Only a client of the same owner can resume it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionOwner {
    /// Clients without a user name, which are listed under this name.
    Anonymous(Name),
    /// Anonymous clients that sent an unauthenticated user name, which selects their topic rules.
    Unverified {
        /// The name under which anonymous clients are listed.
        listed: Name,
        /// The user name that the client sent in CONNECT.
        given: Name,
    },
    /// An authenticated user who is defined in a configuration or password file, or whose name is
    /// also used for anonymous clients.
    User(Name),
    /// A client identified by this name in its TLS certificate, without a user account.
    Certificate(Name),
    /// Any other user, stored as the bare name. Version 0.1.0 stored every owner in this form.
    Unmarked(Name),
}

const ANONYMOUS: u8 = 0xFF;
const USER: u8 = 0xFE;
const CERTIFICATE: u8 = 0xFD;
/// In an encoded [`SessionOwner::Unverified`], this byte precedes each of the two names.
const UNVERIFIED: u8 = 0xFC;
/// The marker that is followed by the length of a listener's name, that name, and the encoded
/// owner.
const LISTENER: u8 = 0xFB;
/// The marker of a user of an external authentication backend. It precedes all other markers.
const EXTERNAL: u8 = 0xFA;

impl SessionOwner {
    /// The owner of MQTT bridges' local sessions, which no topic permission restricts. No user has
    /// the empty name.
    pub fn bridge() -> Self {
        Self::User(Name::empty())
    }

    /// Decodes the owner from the `user` field of a session.
    pub fn decode(stored: &Name) -> Self {
        let (_, owner) = split_listener(stored.as_bytes());
        match owner.split_first() {
            Some((&ANONYMOUS, name)) => Self::Anonymous(Name::truncated_from(name)),
            Some((&USER, name)) => Self::User(Name::truncated_from(name)),
            Some((&CERTIFICATE, name)) => Self::Certificate(Name::truncated_from(name)),
            Some((&UNVERIFIED, names)) => {
                let mut names = names.splitn(2, |byte| *byte == UNVERIFIED);
                let mut next = || Name::truncated_from(names.next().unwrap_or_default());
                let listed = next();
                let given = next();
                Self::Unverified { listed, given }
            }
            Some(_) | None => Self::Unmarked(Name::truncated_from(owner)),
        }
    }

    /// Encodes the owner as the value for [`crate::SessionOpen::user`].
    pub fn encode(&self) -> Name {
        let marked =
            |marker: u8, name: &Name| Name::truncated_from(&[&[marker], name.as_bytes()].concat());
        match self {
            Self::Anonymous(name) => marked(ANONYMOUS, name),
            Self::Unverified { listed, given } => {
                let listed = marked(UNVERIFIED, listed);
                let given = marked(UNVERIFIED, given);
                Name::truncated_from(&[listed.as_bytes(), given.as_bytes()].concat())
            }
            Self::User(name) => marked(USER, name),
            Self::Certificate(name) => marked(CERTIFICATE, name),
            Self::Unmarked(name) => name.clone(),
        }
    }

    /// Encodes the owner together with the listener whose access rules apply to the session. An
    /// empty listener name is left out. Returns `None` if the result is too long for a name.
    #[doc(hidden)]
    pub fn encode_with_listener(&self, listener: &[u8]) -> Option<Name> {
        let owner = self.encode();
        if listener.is_empty() {
            return Some(owner);
        }
        let head = [LISTENER, u8::try_from(listener.len()).ok()?];
        Name::new(&[&head, listener, owner.as_bytes()].concat())
    }

    /// Marks an encoded owner as a user of an external backend, if the name has room for the
    /// marker.
    #[doc(hidden)]
    pub fn mark_external(stored: Name) -> Name {
        Name::new(&[&[EXTERNAL], stored.as_bytes()].concat()).unwrap_or(stored)
    }

    /// Whether an encoded owner is marked as a user of an external backend.
    #[doc(hidden)]
    pub fn is_external(stored: &Name) -> bool {
        stored.as_bytes().starts_with(&[EXTERNAL])
    }

    /// The listener that [`SessionOwner::encode_with_listener`] recorded, or the empty name.
    pub(crate) fn decode_listener(stored: &Name) -> Name {
        let (listener, _) = split_listener(stored.as_bytes());
        Name::truncated_from(listener)
    }

    /// Whether two encoded owners are the same. The `USER` marker is ignored, because a user has
    /// that marker only while a configuration or password file defines the user, and the file can
    /// change during the life of a session.
    pub(crate) fn is_same(left: &Name, right: &Name) -> bool {
        split_without_user_marker(left) == split_without_user_marker(right)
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

    /// Returns the unauthenticated user name that an anonymous client sent, if it selects topic
    /// rules.
    pub fn unverified_name(&self) -> Option<&Name> {
        match self {
            Self::Unverified { given, .. } => Some(given),
            Self::Anonymous(_) | Self::User(_) | Self::Certificate(_) | Self::Unmarked(_) => None,
        }
    }

    /// Whether a client that logged in as `other` may resume a session of this owner.
    pub fn admits(&self, other: &Self) -> bool {
        // A client keeps its session when its name gets a password.
        if let (Self::Unverified { given, .. }, Self::User(name) | Self::Unmarked(name)) =
            (self, other)
        {
            return given == name;
        }
        // Version 0.1.0 did not record whether an owner was anonymous, so an unmarked owner matches
        // both kinds of client with that name.
        let is_unmarked = matches!(self, Self::Unmarked(_));
        let is_same_kind = is_unmarked || self.is_anonymous() == other.is_anonymous();
        let has_same_names =
            self.name() == other.name() && self.unverified_name() == other.unverified_name();
        self.encode() == other.encode() || (has_same_names && is_same_kind)
    }
}

/// Like [`split_listener`], but removes the `USER` marker if the name is unambiguous without it.
fn split_without_user_marker(stored: &Name) -> (&[u8], &[u8]) {
    let (listener, owner) = split_listener(stored.as_bytes());
    match owner {
        // `EXTERNAL` is the lowest marker, so a smaller byte cannot be mistaken for a marker.
        [USER, name @ ..] if name.first().is_some_and(|byte| *byte < EXTERNAL) => (listener, name),
        _ => (listener, owner),
    }
}

/// Splits the `user` field of a session into the listener's name and the encoded owner.
fn split_listener(stored: &[u8]) -> (&[u8], &[u8]) {
    let stored = stored.strip_prefix(&[EXTERNAL]).unwrap_or(stored);
    let parts = match stored {
        [LISTENER, length, rest @ ..] => rest.split_at_checked(usize::from(*length)),
        _ => None,
    };
    parts.unwrap_or((&[], stored))
}
