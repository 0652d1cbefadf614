//! Who somebody is, and what they may do.
//!
//! A login gives an [`Identity`], whichever back-end vouched for it and whichever protocol it came
//! by. Every question of permission is an [`Ask`], answered by the identity's [`Authority`].

mod ask;
mod identity;
mod internal;
mod login;
mod tags;

pub(crate) use ask::{Ask, Authority, Lookup, Right, Subject};
pub(crate) use identity::Identity;
pub(crate) use login::{Attempt, Door, anonymous, by_password, known, login, login_proved};
pub(crate) use tags::{Tag, Tags};
