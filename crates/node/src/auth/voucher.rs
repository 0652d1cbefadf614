//! Vouchers, which let a connection continue on a new leader without another login (ADR 0037).
//!
//! A *voucher* is an encoded identity, from which another node of the cluster rebuilds it. The
//! identity's *authority* is the source of its permissions. An *internal* user is one whose account
//! is in the broker itself. Only internal users have a password fingerprint.
//!
//! ```text
//! version | name | flags | expiry | unverified name | scope | tags | deletion | password digest |
//! kind of authority | authority
//! ```
//!
//! Invariant: a voucher has no password or token, and grants nothing that the connection would have
//! lost on its first node. It proves nothing by itself, so it is accepted only from a member of the
//! cluster.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use menzil_base::clock::{Clock, system_ms};
use menzil_base::config::Protocol;
use menzil_base::login::LoginRefused;
use menzil_base::password::StoredPassword;
use menzil_core::resume::{put_list, put_numbers, read_list, read_name, read_numbers};
use menzil_model::Name;
use menzil_model::wire::{Reader, Writer as _};

use crate::auth::access::{AuthorityKind, Identity, restore_account};
use crate::auth::backends::Backends;
use crate::auth::users::{Account, PasswordFingerprint, Users};
use crate::driver::Node;

const VERSION: u8 = 1;
const UNREADABLE: &str = "the login cannot be verified by the new leader";

/// Why a voucher is refused. The client receives the text.
#[derive(Debug)]
pub enum VoucherError {
    /// The voucher is malformed, or this node lacks the backend that granted the permissions.
    Unreadable,
    Expired,
    MqttOnly,
    LoopbackOnly(Name),
    UserDeleted(Name),
    PasswordChanged(Name),
}

impl fmt::Display for VoucherError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreadable => f.write_str(UNREADABLE),
            Self::Expired => f.write_str("credential expired"),
            Self::MqttOnly => f.write_str(LoginRefused::MqttOnly.advice()),
            Self::LoopbackOnly(user) => write!(f, "user '{user}' may log in over loopback only"),
            Self::UserDeleted(user) => write!(f, "user '{user}' is deleted"),
            Self::PasswordChanged(user) => write!(
                f,
                "user '{user}' has another password hash on the new leader"
            ),
        }
    }
}

/// Encodes an identity as a voucher. Returns `None` if no other node could rebuild the identity, or
/// if its user is deleted.
pub fn issue(node: &Node, identity: &Identity) -> Option<Vec<u8>> {
    Verifier::of(node).issue(identity)
}

/// Rebuilds the identity of a client with that address.
pub fn redeem(
    node: &Node,
    voucher: &[u8],
    client_address: IpAddr,
    protocol: Protocol,
) -> Result<Identity, VoucherError> {
    Verifier::of(node).redeem(voucher, client_address, protocol)
}

/// The name of a voucher's user, without any check.
pub fn user(voucher: &[u8]) -> Option<Name> {
    let rest = voucher.strip_prefix(&[VERSION])?;
    read_name(&mut Reader::new(rest))
}

/// The parts of a node that decide about logins.
struct Verifier<'a> {
    users: &'a Arc<Users>,
    backends: &'a Backends,
    clock: &'a Clock,
}

/// Distinguishes an internal user from others that have had, or will have, the same name.
#[derive(Clone, Copy, Default)]
struct Incarnation {
    /// The catalog numbers all deletions of users. This is the number of the last deletion of a
    /// user with this name, or 0 if there was none.
    deletion: u64,
    /// [`Account::password_digest`], or 0 if the password has changed since the login.
    password: u64,
}

impl<'a> Verifier<'a> {
    fn of(node: &'a Node) -> Self {
        Self {
            users: &node.users,
            backends: &node.backends,
            clock: &node.clock,
        }
    }

    fn issue(&self, identity: &Identity) -> Option<Vec<u8>> {
        let mut authority = Vec::new();
        let kind = identity.authority.encode(&mut authority)?;
        let incarnation = self.incarnation_at_login(identity)?;

        let flags = [
            identity.password_fingerprint.is_some(),
            identity.expires_at_ms.is_some(),
            identity.unverified_name.is_some(),
            identity.is_anonymous,
            identity.is_certificate_only,
            identity.has_user_limits,
        ];

        // The expiry is sent as system time, because the nodes' own clocks are not comparable.
        let expiry_ms = identity.expires_at_ms.map_or(0, |at_ms| {
            at_ms
                .saturating_add(system_ms())
                .saturating_sub(self.clock.now_ms())
        });
        let unverified = identity.unverified_name.as_ref();
        let mut out = vec![VERSION];
        out.put_short_string(identity.name.as_bytes());
        put_numbers(flags.map(u64::from), &mut out);
        out.put_varint(expiry_ms);
        out.put_short_string(unverified.map_or(b"", Name::as_bytes));
        out.put_short_string(identity.listener_scope.as_bytes());
        let put_tag = |tag: &String, out: &mut Vec<u8>| out.put_long_string(tag.as_bytes());
        put_list(identity.tags.names(), put_tag, &mut out);
        put_numbers([incarnation.deletion, incarnation.password], &mut out);
        out.put_u8(kind as u8);
        out.put_long_string(&authority);
        Some(out)
    }

    fn redeem(
        &self,
        voucher: &[u8],
        client_address: IpAddr,
        protocol: Protocol,
    ) -> Result<Identity, VoucherError> {
        let (mut identity, incarnation) = self.decode(voucher).ok_or(VoucherError::Unreadable)?;
        let name = identity.name.as_bytes();
        if let Some(incarnation) = incarnation {
            identity.password_fingerprint = self.restore_fingerprint(name, incarnation);
            self.check_user(&identity.name, incarnation, protocol)?;
        }
        if !identity.is_anonymous {
            self.users
                .check_source_address(name, client_address)
                .map_err(|_| VoucherError::LoopbackOnly(identity.name.clone()))?;
        }
        if identity.has_expired(self.clock) {
            return Err(VoucherError::Expired);
        }
        Ok(identity)
    }

    /// Returns the password fingerprint for a rebuilt identity. If the password was cleared after
    /// the login, the result is `OUTDATED`. The user's queues then stay on hold, which keeps them
    /// from expiring.
    fn restore_fingerprint(
        &self,
        name: &[u8],
        at_login: Incarnation,
    ) -> Option<PasswordFingerprint> {
        let is_cleared = self
            .users
            .with_directory(|directory| match directory.account(name) {
                Some(account @ Account::Catalog(user)) => {
                    user.password == StoredPassword::None
                        && account.password_digest() != at_login.password
                }
                _ => false,
            });
        if is_cleared {
            Some(PasswordFingerprint::OUTDATED)
        } else {
            self.users.password_fingerprint(name)
        }
    }

    /// Decodes a voucher. Returns `None` if it is malformed, or if this node lacks the backend that
    /// granted the permissions. The incarnation is present only for an internal user.
    fn decode(&self, voucher: &[u8]) -> Option<(Identity, Option<Incarnation>)> {
        let reader = &mut Reader::new(voucher.strip_prefix(&[VERSION])?);
        let name = read_name(reader)?;
        let [
            is_internal,
            expires,
            is_unverified,
            is_anonymous,
            is_certificate_only,
            has_user_limits,
        ] = read_numbers(reader)?.map(|flag| flag != 0);
        let expiry_ms = reader.varint().ok()?;
        let unverified = read_name(reader)?;
        let scope = read_name(reader)?;
        let tags = read_list(reader, |reader| {
            String::from_utf8(reader.long_string().ok()?.to_vec()).ok()
        })?;
        let [deletion, password] = read_numbers(reader)?;
        let kind = AuthorityKind::from_number(reader.u8().ok()?)?;
        let encoded = reader.long_string().ok()?;
        let authority = match kind {
            AuthorityKind::Account => restore_account(self.users, encoded)?,
            AuthorityKind::Scopes | AuthorityKind::Http => {
                self.backends.restore_authority(kind, encoded)?
            }
        };

        let identity = Identity {
            expires_at_ms: expires.then(|| self.clock.system_to_clock_ms(expiry_ms)),
            is_anonymous,
            unverified_name: is_unverified.then_some(unverified),
            is_certificate_only,
            listener_scope: scope,
            has_user_limits,
            ..Identity::new(name, tags.into_iter().collect(), authority)
        };
        let incarnation = is_internal.then_some(Incarnation { deletion, password });
        Some((identity, incarnation))
    }

    /// Checks that an internal user may stay connected. As on a single node, a new password closes
    /// only MQTT connections, and only if the settings or their files define the user.
    fn check_user(
        &self,
        name: &Name,
        at_login: Incarnation,
        protocol: Protocol,
    ) -> Result<(), VoucherError> {
        let current = self.incarnation(name);
        let Some(current) = current.filter(|current| current.deletion == at_login.deletion) else {
            return Err(VoucherError::UserDeleted(name.clone()));
        };

        let user = name.as_bytes();
        if !protocol.is_mqtt() {
            if self.users.is_mqtt_only(user) {
                return Err(VoucherError::MqttOnly);
            }
            return Ok(());
        }

        let is_catalog_user = self.users.with_directory(|directory| {
            matches!(directory.account(user), Some(Account::Catalog(_)))
        });
        if !is_catalog_user && current.password != at_login.password {
            return Err(VoucherError::PasswordChanged(name.clone()));
        }
        Ok(())
    }

    /// Returns the incarnation to put into a voucher, or `None` if the internal user is deleted.
    fn incarnation_at_login(&self, identity: &Identity) -> Option<Incarnation> {
        let Some(fingerprint) = identity.password_fingerprint else {
            return Some(Incarnation::default());
        };
        let mut incarnation = self.incarnation(&identity.name)?;
        if self.users.password_fingerprint(identity.name.as_bytes()) != Some(fingerprint) {
            incarnation.password = 0;
        }
        Some(incarnation)
    }

    /// Returns the current incarnation of a user, or `None` for an unknown user.
    fn incarnation(&self, name: &Name) -> Option<Incarnation> {
        self.users.with_directory(|directory| {
            Some(Incarnation {
                deletion: directory
                    .catalog
                    .deleted_users
                    .get([name])
                    .copied()
                    .unwrap_or(0),
                password: directory.account(name.as_bytes())?.password_digest(),
            })
        })
    }
}

#[cfg(test)]
mod tests;
