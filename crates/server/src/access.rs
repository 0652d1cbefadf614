//! Who somebody is, and what they may do.
//!
//! A login gives an [`Identity`], whichever back-end vouched for it and whichever protocol it came
//! by. Every question of permission is an [`Ask`], answered by the identity's [`Authority`].

mod ask;
mod attempts;
mod guard;
mod identity;
mod internal;
mod login;
mod rehash;
mod seats;
mod tags;

#[cfg(feature = "auth-http")]
pub(crate) use ask::Lookup;
pub(crate) use ask::{Ask, Authority, has_wildcard};
pub(crate) use attempts::{Logins, Trial};
pub(crate) use guard::Guard;
pub(crate) use identity::Identity;
pub(crate) use login::{Attempt, Door, absent, anonymous, by_password, known, login, login_proved};
pub(crate) use menzil_core::{Right, Subject};
pub(crate) use rehash::{Rehashes, rehash_loop};
pub(crate) use seats::{Seat, Seats, why_unseated};
pub(crate) use tags::{Tag, Tags};
