//! Finds the reloaded settings of each running listener.
//!
//! A listener's *successor* is the listener of the reloaded settings that has its address. Their
//! names can differ, because the name of one in `mosquitto.conf` depends on its options. A listener
//! without a successor is closed if its setting is now `off`. Otherwise it is *outdated*, and stays
//! open until a restart.
//!
//! Invariant: an outdated listener gains no access that was meant for another address.

use std::collections::BTreeMap;

use menzil_base::config::{Address, Anonymous, FileKind, Listener};

/// A running listener, and what a reload makes of it.
pub(super) struct Succession<'a> {
    pub(super) running: &'a Listener,
    pub(super) outcome: Outcome<'a>,
}

pub(super) enum Outcome<'a> {
    /// It stays open, or stays off.
    Continues(&'a Listener),
    Opens(&'a Listener),
    Closes,
    Outdated,
}

pub(super) fn match_listeners<'a>(
    running: &[&'a Listener],
    reloaded: &'a [Listener],
    file: FileKind,
) -> Vec<Succession<'a>> {
    let succession = |old: &&'a Listener| Succession {
        running: old,
        outcome: match outcome_of(old, running, reloaded) {
            // This file cannot say `off`. The listener may have moved to a table of its own.
            Outcome::Closes if file == FileKind::Mosquitto && is_on(old) => Outcome::Outdated,
            outcome @ (Outcome::Continues(_)
            | Outcome::Opens(_)
            | Outcome::Closes
            | Outcome::Outdated) => outcome,
        },
    };
    running.iter().map(succession).collect()
}

fn outcome_of<'a>(old: &Listener, running: &[&Listener], reloaded: &'a [Listener]) -> Outcome<'a> {
    // Several listeners can have the same address, if its port is 0.
    let is_unchanged = |name: &str, address: &Address| {
        let is_it = |listener: &Listener| listener.name == name && listener.address == *address;
        running.iter().any(|listener| is_it(listener)) && reloaded.iter().any(is_it)
    };
    let by_name = reloaded.iter().find(|new| new.name == old.name);
    if !is_on(old) {
        let is_served = |new: &Listener| {
            running.iter().any(|other| {
                other.address == new.address && !is_unchanged(&other.name, &other.address)
            })
        };
        return match by_name {
            Some(new) if is_on(new) && !is_served(new) => Outcome::Opens(new),
            Some(new) => Outcome::Continues(new),
            None => Outcome::Closes,
        };
    }
    let at_address = reloaded
        .iter()
        .filter(|new| new.address == old.address)
        .filter(|new| new.name == old.name || !is_unchanged(&new.name, &new.address))
        .min_by_key(|new| new.name != old.name);
    match at_address {
        Some(new) if new.protocol == old.protocol && new.is_tls == old.is_tls => {
            Outcome::Continues(new)
        }
        None if is_built_in(old) && by_name.is_some_and(|new| !is_on(new)) => Outcome::Closes,
        Some(_) | None => Outcome::Outdated,
    }
}

pub(super) fn is_on(listener: &Listener) -> bool {
    listener.address != Address::off()
}

/// The other listeners have no setting of their own, and only a restart opens or closes them.
pub(super) fn is_built_in(listener: &Listener) -> bool {
    !listener.name.starts_with("mqtt_listeners.")
}

impl<'a> Succession<'a> {
    pub(super) fn successor(&self) -> Option<&'a Listener> {
        match self.outcome {
            Outcome::Continues(new) | Outcome::Opens(new) => Some(new),
            Outcome::Closes | Outcome::Outdated => None,
        }
    }

    pub(super) fn is_outdated(&self) -> bool {
        matches!(self.outcome, Outcome::Outdated)
    }

    /// Returns the listener with the settings and the scope that apply from now on. `current` has
    /// those that have applied so far.
    pub(super) fn reloaded_listener(&self, current: &Listener, reloaded: &[Listener]) -> Listener {
        let mut listener = current.clone();
        let by_name = || reloaded.iter().find(|new| new.name == current.name);
        if let Some(new) = self
            .successor()
            .or_else(by_name)
            .or_else(|| reloaded.first())
        {
            listener.settings.clone_from(&new.settings);
        }
        if let Some(new) = self.successor() {
            listener.scope.clone_from(&new.scope);
        }
        if self
            .successor()
            .is_none_or(|new| has_other_restrictions(self.running, new))
        {
            limit_anonymous_access(&mut listener, current);
        }
        listener
    }
}

/// Returns the name in the reloaded settings of each TLS listener that has a successor. One that
/// is to lose its certificate login keeps its TLS options, because that login lasts until a restart.
pub(super) fn tls_names(successions: &[Succession<'_>]) -> BTreeMap<String, String> {
    let names = |succession: &Succession<'_>| {
        let new = succession.successor()?;
        let old = succession.running;
        let loses_login = is_on(old)
            && old.settings.mqtt_certificate_login
            && !new.settings.mqtt_certificate_login
            && old.protocol.accepts_mqtt();
        (new.is_tls && is_on(new) && !loses_login).then(|| (old.name.clone(), new.name.clone()))
    };
    successions.iter().filter_map(names).collect()
}

/// Whether the limits on anonymous clients have changed in a way that needs a restart.
fn has_other_restrictions(old: &Listener, new: &Listener) -> bool {
    old.settings.mqtt_anonymous_user != new.settings.mqtt_anonymous_user
        || old.settings.mqtt_anonymous_password != new.settings.mqtt_anonymous_password
        || old.settings.mqtt_virtual_host != new.settings.mqtt_virtual_host
        || old.settings.mqtt_exchange != new.settings.mqtt_exchange
        || old.settings.mqtt_certificate_login != new.settings.mqtt_certificate_login
}

/// Keeps a listener from gaining anonymous access.
pub(super) fn limit_anonymous_access(listener: &mut Listener, current: &Listener) {
    let settings = &mut listener.settings;
    let current = &current.settings;
    settings.mqtt_anonymous = match (current.mqtt_anonymous, settings.mqtt_anonymous) {
        (Anonymous::Never, _) | (_, Anonymous::Never) => Anonymous::Never,
        (Anonymous::Always, Anonymous::Always) => Anonymous::Always,
        (Anonymous::Loopback, _) | (_, Anonymous::Loopback) => Anonymous::Loopback,
    };
    settings.mqtt_unverified_users &= current.mqtt_unverified_users;
    settings.mqtt_unknown_as_anonymous &= current.mqtt_unknown_as_anonymous;
}
