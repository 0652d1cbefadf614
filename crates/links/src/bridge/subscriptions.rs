//! A bridge's subscriptions on the other broker. There is one for each *route*, which is a `topic`
//! line of the bridge's settings, with the direction `in` or `both`.
//!
//! Each filter has its own packet, because brokers limit the size of a packet and the number of its
//! filters. A filter that is refused does not stop the others, and is requested again later.

use std::collections::BTreeMap;

use menzil_base::log;
use menzil_mqtt::codec::{
    self, Properties, RetainHandling, SubAck, Subscription, SubscriptionOptions, TextPolicy,
    TopicFilter,
};
use tokio::time::Instant;

use super::handshake::Limits;
use super::packets::{describe_reason, quote_for_error, to_packet_id};
use super::topic::Route;
use super::{Bridge, Direction, FAILURE_CODE_MIN};
use crate::end::LinkError;
use crate::status::Link;

pub(super) struct Subscriptions<'a> {
    bridge: &'a Bridge,
    link: &'a Link,
    limits: &'a Limits,
    /// Whether to request all retained messages, because this broker may have none of them.
    wants_all_retained: bool,
    /// The unanswered requests, by packet identifier.
    unanswered: BTreeMap<u16, Request<'a>>,
    /// The routes to subscribe to at `subscribe_at`.
    routes_to_subscribe: Vec<&'a Route>,
    subscribe_at: Option<Instant>,
    /// For each filter that has no subscription, the reason.
    failure_reasons: BTreeMap<&'a str, String>,
}

enum Request<'a> {
    Subscribe(&'a Route),
    Unsubscribe,
}

impl<'a> Subscriptions<'a> {
    pub(super) fn new(
        bridge: &'a Bridge,
        link: &'a Link,
        limits: &'a Limits,
        wants_all_retained: bool,
    ) -> Self {
        Self {
            bridge,
            link,
            limits,
            wants_all_retained,
            unanswered: BTreeMap::new(),
            routes_to_subscribe: bridge.routes(Direction::In).collect(),
            subscribe_at: Some(Instant::now()),
            failure_reasons: BTreeMap::new(),
        }
    }

    /// Whether every SUBSCRIBE and UNSUBSCRIBE has been answered.
    pub(super) fn are_all_acknowledged(&self) -> bool {
        self.unanswered.is_empty()
    }

    /// Returns why a route has no subscription, if there is such a route.
    pub(super) fn failure_reason(&self) -> Option<&str> {
        self.failure_reasons.values().next().map(String::as_str)
    }

    /// Ends the subscriptions of lines that have changed from `in` or `both` to `out`.
    pub(super) fn unsubscribe(&mut self, out: &mut Vec<u8>) -> Result<(), LinkError> {
        let bridge = self.bridge;
        if !bridge.unsubscribes || !self.limits.may_be_resumed {
            return Ok(());
        }
        let filters = bridge.routes(Direction::Out).map(Route::destination_filter);
        for (packet_id, text) in (1..=u16::MAX).zip(filters) {
            let is_wanted = bridge
                .routes(Direction::In)
                .any(|route| route.filter == text);
            if is_wanted {
                continue;
            }
            let Ok(filter) = self.parse_supported_filter(&text) else {
                continue;
            };
            let version = self.limits.version;
            let bytes = codec::unsubscribe(
                to_packet_id(packet_id)?,
                &Properties::EMPTY,
                [filter],
                version,
                out,
            )?;
            if self.limits.keep_packet_if_fits(out, bytes) {
                self.unanswered.insert(packet_id, Request::Unsubscribe);
            }
        }
        Ok(())
    }

    /// Sends the SUBSCRIBE packets if they are due, and otherwise returns when they are.
    /// `is_in_use` says whether an outgoing message already uses the given packet identifier.
    pub(super) fn subscribe(
        &mut self,
        is_in_use: impl Fn(u16) -> bool,
        out: &mut Vec<u8>,
    ) -> Result<Option<Instant>, LinkError> {
        if self.subscribe_at.is_none_or(|at| at > Instant::now()) {
            return Ok(self.subscribe_at);
        }
        self.subscribe_at = None;

        for route in std::mem::take(&mut self.routes_to_subscribe) {
            let filter = match self.parse_supported_filter(&route.filter) {
                Ok(filter) => filter,
                Err(reason) => {
                    self.record_failure(route, reason)?;
                    continue;
                }
            };
            let is_free = |packet_id: &u16| {
                !is_in_use(*packet_id) && !self.unanswered.contains_key(packet_id)
            };
            let packet_id = (1..=u16::MAX).find(is_free).unwrap_or_default();
            let options = self.options(route, &filter);
            let subscriptions = [Subscription { filter, options }];
            let version = self.limits.version;
            let bytes = codec::subscribe(
                to_packet_id(packet_id)?,
                &Properties::EMPTY,
                subscriptions,
                version,
                out,
            )?;
            if self.limits.keep_packet_if_fits(out, bytes) {
                self.unanswered.insert(packet_id, Request::Subscribe(route));
            } else {
                self.record_failure(route, "it exceeds the maximum packet size")?;
            }
        }
        Ok(None)
    }

    /// Handles SUBACK or UNSUBACK.
    pub(super) fn on_ack(&mut self, answer: &SubAck<'_>) -> Result<(), LinkError> {
        // The answer to an UNSUBSCRIBE, or to an unknown request, needs no action.
        let Some(Request::Subscribe(route)) = self.unanswered.remove(&answer.packet_id.number())
        else {
            return Ok(());
        };
        let Some(code) = answer.codes.iter().find(|code| **code >= FAILURE_CODE_MIN) else {
            self.failure_reasons.remove(route.filter.as_str());
            return Ok(());
        };
        self.routes_to_subscribe.push(route);
        self.subscribe_at = Some(Instant::now() + self.bridge.pause_max);
        let details = describe_reason(&answer.properties);
        self.record_failure(
            route,
            &format!("code {code}{details}; check its permissions"),
        )
    }

    /// Parses a topic filter, and checks that the other broker supports it.
    fn parse_supported_filter<'t>(&self, text: &'t str) -> Result<TopicFilter<'t>, &'static str> {
        let filter = TopicFilter::parse(text.as_bytes(), TextPolicy::default(), u16::MAX)
            .map_err(|_| "it is not a topic filter")?;
        if filter.has_wildcard() && !self.limits.has_wildcards {
            Err("it supports no wildcards; write one topic line for each topic")
        } else if filter.group().is_some() && !self.limits.has_shared_subscriptions {
            Err("it supports no shared subscriptions")
        } else {
            Ok(filter)
        }
    }

    fn options(&self, route: &Route, filter: &TopicFilter<'_>) -> SubscriptionOptions {
        let qos = route.qos.min(self.limits.qos_max);
        let mut options = SubscriptionOptions::of(qos);
        if self.limits.version.is_5() {
            // No Local is a protocol error on a shared subscription (MQTT-3.8.3-4).
            options.no_local = filter.group().is_none();
            options.retain_as_published = true;
            // A resumed session already delivers every change to a retained message. Requesting
            // them all again could overwrite newer local values.
            if route.is_two_way && qos.number() > 0 && !self.wants_all_retained {
                options.retain_handling = RetainHandling::SendIfNew;
            }
        }
        options
    }

    /// Records that a route has no subscription. This fails the connection if the bridge needs all
    /// subscriptions, or if it has no working route left.
    fn record_failure(&mut self, route: &'a Route, reason: &str) -> Result<(), LinkError> {
        let filter = quote_for_error(route.filter.as_bytes());
        let reason = format!("the broker refuses the subscription {filter}: {reason}");
        let is_new = self
            .failure_reasons
            .insert(&route.filter, reason.clone())
            .is_none();
        let has_failed = |route: &Route| {
            route.direction == Direction::In
                && self.failure_reasons.contains_key(route.filter.as_str())
        };
        if self.bridge.needs_all_subscriptions || self.bridge.routes.iter().all(has_failed) {
            return Err(reason.into());
        }
        if is_new {
            let message = "a bridge runs without one of its subscriptions";
            self.link.log(log::warn, message, Some(("why", &reason)));
            self.link.record_error(&reason);
        }
        Ok(())
    }
}
