//! A login attempt and the reasons for refusing one.
//!
//! Invariant: a temporary refusal is never reported as a wrong password.

use std::net::IpAddr;

use crate::Secret;
use crate::config::Protocol;

/// The credentials and origin of a login.
#[derive(Clone, Debug)]
pub struct Attempt<'a> {
    pub user: &'a [u8],
    /// A password or a token.
    pub password: Secret,
    pub from: IpAddr,
    pub protocol: Protocol,
}

/// Why a login was refused. The client learns little more than whether to try again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoginRefused {
    /// Unknown user or wrong password.
    Credentials,
    /// The user may log in from loopback addresses only.
    NotLoopback,
    /// The user may log in over MQTT only.
    MqttOnly,
    /// The password was not checked: the wait timed out, or the server is stopping.
    Busy,
    /// A token or certificate is invalid, for the given reason.
    Unproved(&'static str),
    /// A backend that might know the user is unavailable.
    Unreachable,
    /// Too many wrong passwords came from that address for this user.
    Guessing,
}

impl LoginRefused {
    /// Whether the credentials may be right, so that the client should try again. Such a refusal
    /// is never reported as a wrong password, which clients may take as final.
    pub fn is_temporary(self) -> bool {
        matches!(self, Self::Busy | Self::Unreachable | Self::Guessing)
    }

    /// What the client is told about a temporary refusal.
    pub fn retry_text(self) -> &'static str {
        if self == Self::Unreachable {
            "an authentication backend is unavailable, try again later"
        } else if self == Self::Guessing {
            "too many login attempts, try again later"
        } else {
            "the server is too busy to check the login, try again later"
        }
    }

    /// The reason and what to do, for the log.
    pub fn advice(self) -> &'static str {
        match self {
            Self::Credentials => "unknown user or wrong password",
            Self::Unproved(reason) => reason,
            Self::Unreachable => {
                "a backend in auth_backends is unavailable, and no other backend accepted the \
                 login"
            }
            Self::Guessing => {
                "this address reached login_failures_max wrong passwords for this user: it is \
                 blocked for up to a minute"
            }
            Self::MqttOnly => {
                "this user is for MQTT only: create a user for AMQP with `menzil hash-password`"
            }
            Self::Busy => {
                "timed out waiting for a password check: raise password_checks_max, or choose a \
                 faster password_hashing for large numbers of clients"
            }
            Self::NotLoopback => {
                "this user may log in over loopback only: use another user, or open it to all \
                 hosts with RABBITMQ_DEFAULT_USER=guest (for guest) or loopback_users"
            }
        }
    }
}
