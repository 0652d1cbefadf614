//! `menzil migrate --messages`: empties the source's queues with shovels that run on the target.
//!
//! The command keeps no state. What is left to move is what the source's queues still hold.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use indicatif::{HumanCount, ProgressBar, ProgressStyle};
use menzil_ctl::Client;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use super::limits::{DISCONNECTS_MAX, DeliveryLimit, room_of};
use super::source::{Source, flag, items, key, number, text};
use super::{Arguments, EXIT_BLOCKERS};
use crate::lines::Signals;
use crate::{Failure, print};

const QUEUES_AT_ONCE: usize = 16;
const NOT_IMPORTED: &str =
    "the target does not have it: import the definitions first, with --apply";
const POLL: Duration = Duration::from_millis(100);
/// The reason for a wait is printed after this long.
const NOTICE_DELAY: Duration = Duration::from_secs(2);
/// A queue is given up when its shovel has moved nothing for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);

/// The source's AMQP listener with its login, as the parts before and after a virtual host.
pub(super) struct Address(String, String);

impl Address {
    pub(super) fn of(url: &str, arguments: &Arguments, source: &Source) -> Result<Self, Failure> {
        let (scheme, login, host) = split(url);
        let is_tls = scheme.eq_ignore_ascii_case("https");
        if let Some(given) = &arguments.from_amqp {
            let (given, query) = given.split_at(given.find('?').unwrap_or(given.len()));
            let (scheme, own_login, host) = split(given);
            let login = if own_login.is_empty() {
                login
            } else {
                own_login
            };
            return Ok(Self(format!("{scheme}://{login}{host}"), query.to_owned()));
        }
        let (scheme, protocol) = if is_tls {
            ("amqps", "amqp/ssl")
        } else {
            ("amqp", "amqp")
        };
        let mut listeners = items(&source.overview, "listeners").iter();
        let port = listeners
            .find(|one| text(one, "protocol") == protocol)
            .and_then(|one| number(one, "port"));
        let port = port.ok_or_else(|| {
            Failure::usage(format!(
                "the source lists no {scheme} listener: pass --from-amqp"
            ))
        })?;
        let host = host
            .rsplit_once(':')
            .filter(|(_, port)| !port.ends_with(']'))
            .map_or(host, |(host, _)| host);
        let roots = arguments
            .from_ca_file
            .as_ref()
            .filter(|_| is_tls)
            .and_then(|file| std::path::absolute(file).ok());
        let query = roots.map(|file| format!("?cacertfile={}", escaped(&file.to_string_lossy())));
        Ok(Self(
            format!("{scheme}://{login}{host}:{port}"),
            query.unwrap_or_default(),
        ))
    }
}

/// The scheme, the login with its `@`, and the host with its port.
fn split(url: &str) -> (&str, &str, &str) {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    let (login, rest) = rest.split_at(rest.rfind('@').map_or(0, |at| at + 1));
    (scheme, login, rest.split('/').next().unwrap_or(rest))
}

fn escaped(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

/// A queue of the source that is to be emptied.
#[derive(Clone, Copy)]
struct SourceQueue<'a> {
    broker: &'a Source,
    /// Its entry in the list of queues.
    listed: &'a Value,
    definition: &'a Value,
}

enum StartError {
    /// The target's queue has room for only this many messages.
    NoRoom(u64),
    /// The source would discard a message that is returned more often than this.
    LowDeliveryLimit(u64),
    Refused(String),
}

/// A queue whose shovel runs.
struct Moving<'a> {
    vhost: &'a str,
    queue: &'a str,
    shovel: String,
    has_delivery_limit: bool,
    /// The messages that the source listed, or 0 if its own consumers may take them.
    expected: u64,
    moved: u64,
    moved_at: Instant,
    /// The last poll found nothing left.
    was_empty: bool,
    /// The reason for a wait has been printed.
    is_explained: bool,
}

pub(super) fn move_all(
    source: &Source,
    address: &Address,
    target: &Client,
    allows_discard: bool,
) -> Result<(), Failure> {
    let is_interrupted = watch_signals()?;
    let own = target.get(&["overview"]).map_err(Failure::new)?;
    if ["node", "listeners"]
        .iter()
        .all(|key| own.get(key) == source.overview.get(key))
    {
        return Err(Failure::usage(
            "the source is also the target: select the target with --url or --data-dir",
        ));
    }
    let Choice {
        queues: mut waiting,
        total,
        skipped,
    } = choose(source);
    let bar = ProgressBar::new(total);
    if let Ok(style) =
        ProgressStyle::with_template("{wide_bar} {human_pos}/{human_len} messages, {eta} left")
    {
        bar.set_style(style);
    }
    let (mut moving, mut failures, mut emptied) = (Vec::new(), Vec::new(), 0_u64);
    let result =
        loop {
            if is_interrupted.load(Ordering::Relaxed) {
                break Err("interrupted".to_owned());
            }
            if moving.len() < QUEUES_AT_ONCE
                && let Some(queue) = waiting.pop_front()
            {
                let name = describe(key(queue.listed));
                match Moving::start(queue, address, target, allows_discard) {
                Ok(one) => moving.push(one),
                Err(StartError::NoRoom(room)) => failures.push(format!(
                    "{name}: not started, because the target has room for only {room} of its \
                     messages; start its consumers on the target, or raise its length limit"
                )),
Err(StartError::LowDeliveryLimit(_)) if number(queue.listed, "messages") == Some(0) => {
bar.suspend(|| print(&format!("Skipped {name}, which is listed as empty.\n")));
}
                Err(StartError::LowDeliveryLimit(limit)) => failures.push(format!(
                    "{name}: not started, because its delivery limit of {limit} could discard the \
                     messages that a lost connection returns; on the source, give the queue a \
                     dead-letter exchange that routes to another queue, or add --allow-discard"
                )),
                Err(StartError::Refused(why)) => break Err(format!("{name}: {why}")),
            }
                continue;
            }
            if moving.is_empty() {
                break Ok(());
            }
            std::thread::sleep(POLL);
            moving.retain_mut(|one| {
                let Some(outcome) = one.poll(target, &bar) else {
                    return true;
                };
                let name = describe((one.vhost, one.queue));
                match outcome.map(|()| one.stop(target)) {
                    Ok(Ok(())) if one.has_delivery_limit && one.moved < one.expected => {
                        failures.push(format!(
                        "{name}: only {} of its {} listed messages arrived; the source may have \
                         dead-lettered or discarded the rest for its delivery limit or a TTL, so \
                         check its dead-letter queue",
                        one.moved, one.expected
                    ));
                    }
                    Ok(Ok(())) => emptied += 1,
                    Ok(Err(why)) => failures.push(format!("{name}: {why}")),
                    Err(why) => {
                        failures.push(format!("{name}: {why}"));
                        failures.extend(one.give_up(target));
                    }
                }
                false
            });
        };
    failures.extend(moving.iter().filter_map(|one| one.give_up(target)));
    failures.extend(result.err());
    let moved = bar.position();
    bar.finish_and_clear();
    print(&format!(
        "Messages moved: {}. Queues emptied: {}.\n",
        HumanCount(moved),
        HumanCount(emptied)
    ));
    if failures.is_empty() {
        return check_none_skipped(skipped);
    }
    failures.push("run the command again for the messages that are still in the source".to_owned());
    let failure = if is_interrupted.load(Ordering::Relaxed) {
        Failure::interrupted
    } else {
        Failure::new
    };
    Err(failure(failures.join("\n")))
}

fn describe((vhost, queue): (&str, &str)) -> String {
    format!("queue {queue:?} in vhost {vhost:?}")
}

fn check_none_skipped(skipped: u64) -> Result<(), Failure> {
    if skipped == 0 {
        return Ok(());
    }
    Err(Failure {
        text: format!(
            "messages that were not moved: {}; consume them from the source before you remove it",
            HumanCount(skipped)
        ),
        code: EXIT_BLOCKERS,
    })
}

#[derive(Default)]
struct Choice<'a> {
    queues: VecDeque<SourceQueue<'a>>,
    /// The messages in these queues.
    total: u64,
    /// The messages in all others.
    skipped: u64,
}

/// Prints the queues that hold messages and cannot be emptied.
fn choose(source: &Source) -> Choice<'_> {
    let exported = source
        .section("queues")
        .iter()
        .filter(|one| !flag(one, "auto_delete"));
    let exported: BTreeMap<_, _> = exported.map(|one| (key(one), one)).collect();
    let mut choice = Choice::default();
    for queue in &source.queues {
        let (place, count) = (
            (text(queue, "vhost"), text(queue, "name")),
            number(queue, "messages").unwrap_or(0),
        );
        let why = if text(queue, "type") == "stream" {
            "reading does not empty a stream"
        } else if !exported.contains_key(&place) || place.1.starts_with("amq.") {
            "it is temporary, or belongs to an MQTT session"
        } else if place.1.starts_with("federation: ") {
            "it belongs to another broker's federation link"
        } else {
            if ["consumers", "messages_unacknowledged"]
                .iter()
                .any(|key| number(queue, key) > Some(0))
            {
                print(&format!(
                    "Clients use {}. Run the command again when they have left, for the messages that they return.\n",
                    describe(place)
                ));
            }
            choice
                .queues
                .extend(exported.get(&place).map(|definition| SourceQueue {
                    broker: source,
                    listed: queue,
                    definition,
                }));
            choice.total += count;
            continue;
        };
        if count > 0 {
            choice.skipped += count;
            print(&format!(
                "Not moved: {}, because {why}. Messages in it: {}.\n",
                describe(place),
                HumanCount(count)
            ));
        }
    }
    choice
}

/// Refuses to start a shovel that could lose messages. Returns the queue's delivery limit.
fn check_quorum_queue(
    source: SourceQueue<'_>,
    shovel: &str,
    target: &Client,
    allows_discard: bool,
) -> Result<Option<DeliveryLimit>, StartError> {
    let (vhost, queue) = key(source.listed);
    // The shovel reports a missing queue.
    let imported = target.get(&["queues", vhost, queue]).unwrap_or_default();
    let limit = DeliveryLimit::of(source.broker, source.definition, source.listed, &imported);
    if target.get(&["parameters", "shovel", vhost, shovel]).is_ok() {
        return Ok(limit);
    }
    if let Some(room) = room_of(&imported)
        && number(source.listed, "messages") > Some(room)
    {
        return Err(StartError::NoRoom(room));
    }
    match limit {
        Some(limit) if limit.is_too_low() && !allows_discard => {
            Err(StartError::LowDeliveryLimit(limit.count))
        }
        Some(_) | None => Ok(limit),
    }
}

impl<'a> Moving<'a> {
    /// It takes over the shovel that an earlier run has left.
    fn start(
        source: SourceQueue<'a>,
        Address(start, query): &Address,
        target: &Client,
        allows_discard: bool,
    ) -> Result<Self, StartError> {
        let (vhost, queue) = key(source.listed);
        let kind = text(source.listed, "type");
        let hash = queue.bytes().fold(0_u32, |hash, byte| {
            hash.wrapping_mul(31).wrapping_add(byte.into())
        });
        let shovel = format!(
            "migrate-{hash:08x}: {}",
            queue.chars().take(50).collect::<String>()
        );
        let has_delivery_limit = kind == "quorum"
            && check_quorum_queue(source, &shovel, target, allows_discard)?.is_some();
        // The shovel leaves transient messages transient only if it knows that they are not on disk.
        let arguments = if kind == "classic" {
            json!({"x-queue-type": "classic"})
        } else {
            json!({})
        };
        let value = json!({
            "src-uri": format!("{start}/{}{query}", escaped(vhost)),
            "src-queue": queue,
            "src-queue-args": arguments,
            "src-predeclared": true,
            "dest-uri": format!("amqp:///{}", escaped(vhost)),
            "dest-queue": queue,
            "dest-predeclared": true,
            "dest-import": true,
            "dest-allow-transient": !flag(source.definition, "durable"),
            "src-disconnects-max": has_delivery_limit.then_some(DISCONNECTS_MAX),
        });
        let put = target.put(
            &["parameters", "shovel", vhost, &shovel],
            &json!({"value": value}),
        );
        put.map_err(|error| match error.status {
            Some(400 | 404) if error.to_string().contains("vhost_not_found") => {
                NOT_IMPORTED.to_owned()
            }
            _ => error.to_string(),
        })
        .map_err(StartError::Refused)?;
        Ok(Self {
            vhost,
            queue,
            shovel,
            has_delivery_limit,
            expected: match number(source.listed, "consumers") {
                Some(1..) => 0,
                Some(0) | None => number(source.listed, "messages").unwrap_or(0),
            },
            moved: 0,
            moved_at: Instant::now(),
            was_empty: false,
            is_explained: false,
        })
    }

    /// `None` while there is more to move.
    fn poll(&mut self, target: &Client, bar: &ProgressBar) -> Option<Result<(), String>> {
        let status = target.get(&["shovels", "vhost", self.vhost, &self.shovel]);
        let status = status.unwrap_or_else(|error| json!({"reason": error.to_string()}));
        let moved = number(&status, "forwarded").unwrap_or(self.moved);
        let before = std::mem::replace(&mut self.moved, moved);
        bar.inc(moved.saturating_sub(before));
        bar.set_length(bar.position().max(bar.length().unwrap_or(0)));
        let is_empty = number(&status, "lag") == Some(0) && text(&status, "state") == "running";
        if std::mem::replace(&mut self.was_empty, is_empty) && is_empty && moved == before {
            return Some(Ok(()));
        }
        if moved != before {
            self.moved_at = Instant::now();
        }
        let why = ["reason", "blocked"]
            .into_iter()
            .find_map(|key| status.get(key).and_then(Value::as_str));
        if why.is_some_and(|why| why.contains(": 404 NOT_FOUND") && why.starts_with("destination"))
        {
            return Some(Err(NOT_IMPORTED.to_owned()));
        }
        if let Some(why) = why
            && self.moved_at.elapsed() > NOTICE_DELAY
            && !std::mem::replace(&mut self.is_explained, true)
        {
            let queue = describe((self.vhost, self.queue));
            bar.suspend(|| print(&format!("Waiting for {queue}: {why}.\n")));
        }
        let why = why.unwrap_or(
            "no message arrives, for example because another consumer is the only active one",
        );
        (self.moved_at.elapsed() > STALL_TIMEOUT).then(|| {
            let advice = "; check --from-amqp, and the user's permissions in that virtual host";
            Err([
                why,
                if why.starts_with("source") {
                    advice
                } else {
                    ""
                },
            ]
            .concat())
        })
    }

    /// Deletes an unfinished shovel, unless the source could discard the messages that it returns.
    /// Returns what the user must know about a shovel that remains.
    fn give_up(&self, target: &Client) -> Option<String> {
        if self.has_delivery_limit && self.may_hold_messages(target) {
            return Some(format!(
                "shovel {:?} is not deleted and keeps running if it can, because its queue has a \
                 delivery limit and could discard returned messages; let it finish, or stop it \
                 with `menzil ctl delete_shovel`",
                self.shovel
            ));
        }
        self.stop(target).err()
    }

    /// A shovel that has returned messages counts too, because a new one would return them again.
    fn may_hold_messages(&self, target: &Client) -> bool {
        let Ok(status) = target.get(&["shovels", "vhost", self.vhost, &self.shovel]) else {
            return true;
        };
        text(&status, "state") == "starting"
            || number(&status, "lag") > Some(0)
            || text(&status, "reason").starts_with("src-disconnects-max")
    }

    fn stop(&self, target: &Client) -> Result<(), String> {
        let deleted = target.delete(&["parameters", "shovel", self.vhost, &self.shovel]);
        deleted.map_err(|error| format!("cannot delete shovel {:?}: {error}", self.shovel))
    }
}

/// The flag is set by SIGINT and SIGTERM.
fn watch_signals() -> Result<Arc<AtomicBool>, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build();
    let runtime = runtime.map_err(Failure::new)?;
    let mut signals = runtime.block_on(async { Signals::new() })?;
    let flag = Arc::new(AtomicBool::new(false));
    let own = Arc::clone(&flag);
    std::thread::spawn(move || {
        runtime.block_on(signals.next());
        own.store(true, Ordering::Relaxed);
    });
    Ok(flag)
}
