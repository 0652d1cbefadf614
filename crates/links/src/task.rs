//! The task of a link, such as a shovel. It connects, moves messages with a [`Forwarder`], and
//! reconnects after failures until its supervisor stops it.
//!
//! A link whose source is an exchange creates a queue there, which is called its *own queue*.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use menzil_base::{log, trial};
use menzil_core::Request;
use menzil_model::{Name, text_of};
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::metadata::catalog::link::{SHOVEL, STATIC_SHOVEL};
use menzil_node::metadata::changes;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use crate::bridge;
use crate::cause::ErrorCause;
use crate::end::{BrokerConnection, ConnectContext, LinkError, NOT_FOUND};
use crate::federation::{
    Bindings, INTERNAL_EXCHANGE_SUFFIXES, delete_exchange, internal_exchange_name,
    queue_bind_request,
};
use crate::leadership::wait_for_admission;
use crate::plan::{Plan, TaskKind};
use crate::pump::{DisconnectReason, Forwarder};
use crate::spec::{MessageLimit, Queue, Source, Spec};
use crate::status::{Link, State};
use crate::uri::Uri;

const BACKOFF_MIN: Duration = Duration::from_millis(100);
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);

/// What the supervisor asks of a task.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum TaskCommand {
    Run,
    Stop,
    /// Stop, and remove the bindings of the link's own queue, but keep the queue for the link's
    /// next task.
    StopAndUnbind,
    /// As `StopAndUnbind`, but no link uses the queue any more. It is deleted if it is empty.
    StopAndAbandonQueue,
    /// Stop, and delete the link's own queue with its messages.
    StopAndDeleteQueue,
}

/// What the parts of a running link share.
pub(crate) struct Context {
    pub(crate) link: Arc<Link>,
    pub(crate) spec: Arc<Spec>,
    pub(crate) shard: Arc<ShardDriver>,
    pub(crate) connect_context: ConnectContext,
    pub(crate) command: watch::Receiver<TaskCommand>,
    pub(crate) bindings: watch::Receiver<Bindings>,
    /// When `src-delete-after-duration` ends.
    pub(crate) ends_at: Option<Instant>,
    /// The latest time that an HTTP destination's `Retry-After` has named. It outlasts a lost source.
    pub(crate) not_before: Mutex<Option<Instant>>,
    /// The number of connection attempts for the source and for the destination. Each attempt uses
    /// the side's next URI.
    attempts: [AtomicUsize; 2],
}

#[derive(Clone, Copy)]
pub(crate) enum Side {
    Source,
    Destination,
}

/// Pauses that double up to a limit, with jitter.
pub(crate) struct Backoff {
    min: Duration,
    next: Duration,
    max: Duration,
}

impl Backoff {
    pub(crate) fn new(max: Duration) -> Self {
        Self {
            min: BACKOFF_MIN,
            next: BACKOFF_MIN,
            max: max.max(BACKOFF_MIN),
        }
    }

    /// Shortens the first pause.
    pub(crate) fn start_at(&mut self, min: Duration) {
        self.min = min;
        self.reset();
    }

    pub(crate) fn reset(&mut self) {
        self.next = self.min;
    }

    /// Returns the next pause, shortened at random by up to a quarter.
    pub(crate) fn next_delay(&mut self) -> Duration {
        let pause = self.next;
        self.next = self.max.min(2 * pause);
        pause.mul_f64(0.75 + fastrand::f64() / 4.0)
    }
}

impl Context {
    /// Connects to the side's next URI.
    pub(crate) async fn connect(&self, side: Side) -> Result<(BrokerConnection, &Uri), LinkError> {
        let [source, destination] = &self.attempts;
        let (uris, attempts) = match side {
            Side::Source => (&self.spec.source_uris, source),
            Side::Destination => (&self.spec.destination_uris, destination),
        };
        let attempt = attempts.fetch_add(1, Ordering::Relaxed);
        let uri = uris.get(attempt % uris.len()).ok_or("there is no URI")?;
        match side {
            Side::Source => uri
                .redacted
                .clone_into(&mut self.link.status.lock().source_uri),
            Side::Destination => uri
                .redacted
                .clone_into(&mut self.link.status.lock().destination_uri),
        }
        Ok((
            BrokerConnection::open(uri, &self.connect_context).await?,
            uri,
        ))
    }

    /// Returns the error with the side's name and URI added to its text.
    pub(crate) fn add_error_context(&self, side: Side, error: &LinkError) -> LinkError {
        let status = self.link.status.lock();
        // Released versions of `menzil migrate` depend on the wording: they match the prefixes
        // "source" and "destination", and ": 404 NOT_FOUND" where the error's text begins.
        let text = match side {
            Side::Source => format!("source {}: {}", status.source_uri, error.text),
            Side::Destination if error.cause == ErrorCause::UserIdMismatch => format!(
                "destination {}: {}; give that user the tag impersonator",
                status.destination_uri, error.text
            ),
            Side::Destination => format!("destination {}: {}", status.destination_uri, error.text),
        };
        LinkError { text, ..*error }
    }

    /// Puts the link into the failed state because of its destination.
    pub(crate) fn fail_destination(&self, error: &LinkError) {
        let error = self.add_error_context(Side::Destination, error);
        self.link.fail(error.cause, &error.text);
    }

    /// Whether another node may have taken over the link. The supervisor notices that only later.
    pub(crate) fn has_lost_leadership(&self) -> bool {
        let node = &self.connect_context.node;
        self.shard.commit_progress.has_ended() && node.has_vhost(self.shard.name.as_bytes())
    }

    /// Completes when the link is to disconnect. It is cancel safe.
    pub(crate) async fn wait_for_interrupt(&self) -> DisconnectReason {
        wait_for_interrupt(&self.link, &self.command, self.ends_at).await
    }
}

/// Completes when the supervisor stops the link, an operator restarts it, or `ends_at` is reached.
pub(crate) async fn wait_for_interrupt(
    link: &Link,
    command: &watch::Receiver<TaskCommand>,
    ends_at: Option<Instant>,
) -> DisconnectReason {
    let mut command = command.clone();
    tokio::select! {
        biased;
        _ = command.wait_for(|command| *command != TaskCommand::Run) => DisconnectReason::Stopped,
        () = link.restart.notified() => DisconnectReason::Restarted,
        () = sleep_until_or_forever(ends_at) => DisconnectReason::Finished,
    }
}

/// Sleeps until `time`, or forever if it is `None`.
pub(crate) async fn sleep_until_or_forever(time: Option<Instant>) {
    match time {
        Some(time) => sleep_until(time).await,
        None => std::future::pending().await,
    }
}

/// Runs a link until the supervisor stops it, and then cleans up its own queue if told to.
pub(crate) async fn run(
    link: Arc<Link>,
    plan: Plan,
    connect_context: ConnectContext,
    mut command: watch::Receiver<TaskCommand>,
    bindings: watch::Receiver<Bindings>,
) {
    // A trial also skips the cleanup, which would delete the original server's queue at the source.
    if trial::is_active() {
        return;
    }
    let spec = match &plan.task_kind {
        Ok(TaskKind::Forward(spec)) => spec,
        Ok(TaskKind::Bridge(bridge)) => {
            return Box::pin(bridge::run(
                &link,
                bridge,
                plan.is_paused,
                &connect_context.node,
                &plan.shard.0,
                &command,
            ))
            .await;
        }
        Ok(TaskKind::Register) => return register_shovel(&link, connect_context, &command).await,
        // The supervisor has already reported the invalid definition.
        Err(_) => return,
    };

    let cx = Arc::new(Context {
        link,
        spec: Arc::clone(spec),
        shard: Arc::clone(&plan.shard.0),
        connect_context,
        command: command.clone(),
        bindings,
        ends_at: spec
            .lifetime
            .duration
            .map(|duration| Instant::now() + duration),
        not_before: Mutex::default(),
        attempts: Default::default(),
    });
    if !plan.is_paused && plan.suspension_reason.is_none() {
        let has_finished = keep_connected(&cx).await;
        if has_finished {
            delete_definition(&cx, &plan).await;
        }
    }

    let command = command
        .wait_for(|command| *command != TaskCommand::Run)
        .await
        .map(|command| *command);
    if let Ok(command) = command
        && needs_cleanup(spec, &plan, command)
    {
        clean_up_or_warn(&cx, &plan, command).await;
    }
}

fn needs_cleanup(spec: &Spec, plan: &Plan, command: TaskCommand) -> bool {
    // The virtual host affects only the queue's name, which is not needed here.
    let has_own_queue = spec.owned_queue(&Name::empty()).is_some();
    let is_requested = !matches!(command, TaskCommand::Run | TaskCommand::Stop);
    // A link that has never run has not created the queue, which another broker may be using.
    is_requested && plan.has_run && has_own_queue
}

async fn clean_up_or_warn(cx: &Context, plan: &Plan, command: TaskCommand) {
    let result = match &plan.suspension_reason {
        // A link that is suspended for lack of a permission must not connect.
        Some(reason) => Err(reason.as_str().into()),
        None => tokio::time::timeout(CLEANUP_TIMEOUT, Box::pin(clean_up(cx, command)))
            .await
            .unwrap_or_else(|_| Err("no answer".into())),
    };
    if let Err(error) = result {
        let reason = cx.add_error_context(Side::Source, &error).text;
        let message = "a link could not remove its queue or bindings: delete them on the source";
        cx.link.log(log::warn, message, Some(("why", &reason)));
    }
}

/// Stores the state of a new shovel of the settings file. The supervisor then restarts the shovel.
async fn register_shovel(
    link: &Link,
    connect_context: ConnectContext,
    command: &watch::Receiver<TaskCommand>,
) {
    let register = move |vhost: &str, name: &str| {
        let key = [vhost, STATIC_SHOVEL, name];
        let actor = Name::from(SHOVEL);
        changes::change_catalog(&connect_context.node, &actor, |draft| {
            draft.set_static_link(key, None)
        })
        .map_err(|reason| reason.to_string())
    };
    retry_change(link, command, "its state cannot be stored", register).await;
}

/// Connects and forwards until the link stops. Returns whether it must now delete itself.
async fn keep_connected(cx: &Arc<Context>) -> bool {
    let link = &cx.link;
    let delay = cx.spec.options.reconnect_delay;
    let clock = &cx.connect_context.node.clock;
    log_warnings(link, &cx.spec);
    let mut backoff = Backoff::new(delay);
    let mut remaining = match cx.spec.lifetime.messages {
        Some(MessageLimit::Exactly(count)) => Some(count),
        Some(MessageLimit::QueueLength) | None => None,
    };
    let import = cx.spec.rewrite.import_into.as_ref();
    // Each lost connection requeues messages, which counts toward the source's delivery limit. A
    // shovel with `dest-import` may therefore limit its number of connections.
    let mut connections_left = import.and_then(|target| target.disconnects_max);
    loop {
        let Some(mut admission) = wait_for_admission(link, &cx.shard, &cx.command).await else {
            return false;
        };
        let connected = tokio::select! {
            biased;
            reason = cx.wait_for_interrupt() => Err(reason),
            () = admission.wait_for_move() => Err(DisconnectReason::LeaderChanging),
            result = Box::pin(Forwarder::connect(cx, remaining)) => {
                result.map_err(DisconnectReason::Failed)
            }
        };

        let started_ms = clock.now_ms();
        let forwarded_before = link.status.lock().forwarded;
        let mut disconnect_reason = match connected {
            Ok(forwarder) => {
                connections_left = connections_left.map(|count| count.saturating_sub(1));
                let disconnect_reason =
                    Box::pin(forwarder.run(&mut remaining, &mut admission)).await;
                link.status.lock().source_disconnects += 1;
                disconnect_reason
            }
            Err(disconnect_reason) => disconnect_reason,
        };
        drop(admission);
        // A connection that lasted or moved messages was healthy, so the next pause is short again.
        if clock.elapsed_since(started_ms) > delay
            || link.status.lock().forwarded > forwarded_before
        {
            backoff.reset();
        }

        if let DisconnectReason::Failed(error) = &disconnect_reason
            && !cx.has_lost_leadership()
        {
            let reason = &error.text;
            let is_exhausted = connections_left == Some(0);
            if is_exhausted {
                link.fail(error.cause, &format!(
                    "src-disconnects-max is reached, and the source could discard messages that are \
                     returned again; give its queue a dead-letter exchange or no delivery limit, and \
                     restart the shovel (last error: {reason})"
                ));
            } else {
                link.fail(error.cause, reason);
            }
            let may_reconnect = !delay.is_zero() && !is_exhausted;
            disconnect_reason = tokio::select! {
                disconnect_reason = cx.wait_for_interrupt() => disconnect_reason,
                _ = clock.sleep(backoff.next_delay()), if may_reconnect => continue,
            };
        }
        match disconnect_reason {
            DisconnectReason::Restarted => {
                *cx.not_before.lock() = None;
                link.set_state(State::Starting);
            }
            DisconnectReason::LeaderChanging | DisconnectReason::Failed(_) => {
                link.set_state(State::Starting);
            }
            DisconnectReason::Stopped => return false,
            DisconnectReason::Finished => return true,
        }
    }
}

fn log_warnings(link: &Link, spec: &Spec) {
    for key in &spec.ignored_keys {
        let message = "a key of the shovel has no effect, as in RabbitMQ since 4.2: remove it";
        link.log(log::warn, message, Some(("key", key)));
    }
    if spec.source.is_limited_to_one_hop() {
        let message = "max-hops is limited to 1, because loops are detected by cluster name: give \
                       each site its own with `menzil ctl set_cluster_name NAME`";
        link.log(log::warn, message, None);
    }
    let uris = spec.source_uris.iter().chain(&spec.destination_uris);
    for uri in uris.filter(|uri| uri.skips_tls_verification()) {
        let message = "the link does not verify the broker's certificate: replace \
                       verify=verify_none with cacertfile";
        link.log(log::warn, message, Some(("uri", &uri.redacted)));
    }
}

/// Deletes the parameter of a shovel that has finished, unless somebody has changed it.
async fn delete_definition(cx: &Arc<Context>, plan: &Plan) {
    let forwarded = cx.link.status.lock().forwarded;
    cx.link.log(
        log::info,
        "shovel finished",
        Some(("forwarded", &forwarded)),
    );

    let context = Arc::clone(cx);
    let definition = plan.definition.clone();
    let delete = move |vhost: &str, name: &str| {
        let node = &context.connect_context.node;
        // A shovel that is deleted must not have its last acknowledgements undone by a crash.
        let synced = node.log.sync_blocking(&context.shard.commit_progress);
        synced.map_err(|reason| reason.to_string())?;
        let deleted = changes::change_catalog(node, &Name::from(SHOVEL), |draft| {
            let key = [vhost, SHOVEL, name];
            Ok(draft.catalog.parameters.get(key) == Some(&definition)
                && draft.remove_parameter(key))
        });
        deleted.map(drop).map_err(|reason| reason.to_string())
    };
    let error_prefix = "it has finished, but cannot be deleted";
    retry_change(&cx.link, &cx.command, error_prefix, delete).await;
}

/// Calls `change` on a blocking thread with the link's virtual host and name, until it succeeds or
/// the link stops. Each error is shown in the link's status, after the text `error_prefix`.
async fn retry_change(
    link: &Link,
    command: &watch::Receiver<TaskCommand>,
    error_prefix: &str,
    change: impl Fn(&str, &str) -> Result<(), String> + Send + Sync + 'static,
) {
    let vhost = text_of(link.key.vhost.as_bytes());
    let name = text_of(link.key.name.as_bytes());
    let change = Arc::new(move || change(&vhost, &name));
    let mut backoff = Backoff::new(Duration::from_secs(5));
    while *command.borrow() == TaskCommand::Run {
        let change = Arc::clone(&change);
        match tokio::task::spawn_blocking(move || change()).await {
            Ok(Err(reason)) => link.fail(ErrorCause::Other, &format!("{error_prefix}: {reason}")),
            Ok(Ok(())) | Err(_) => return,
        }
        tokio::select! {
            DisconnectReason::Stopped = wait_for_interrupt(link, command, None) => {}
            () = sleep(backoff.next_delay()) => {}
        }
    }
}

/// Removes the bindings of the link's own queue, and deletes the queue if `command` requires it.
async fn clean_up(cx: &Context, command: TaskCommand) -> Result<(), LinkError> {
    // Each call of `connect` uses the next URI, so this tries every URI once.
    let mut opened = cx.connect(Side::Source).await;
    for _ in 1..cx.spec.source_uris.len() {
        if opened.is_err() {
            opened = cx.connect(Side::Source).await;
        }
    }
    let (mut end, uri) = opened?;

    let queue = cx.spec.source.queue(&uri.vhost);
    let unbind = match &cx.spec.source {
        Source::Exchange { exchange, key, .. } => {
            vec![Request::QueueUnbind(queue_bind_request(
                &queue.name,
                exchange,
                key,
            ))]
        }
        Source::Upstream(_) => INTERNAL_EXCHANGE_SUFFIXES
            .map(|suffix| delete_exchange(internal_exchange_name(&queue.name, suffix)))
            .into(),
        Source::Queue(_) => Vec::new(),
    };
    for request in unbind {
        end.try_call(request, NOT_FOUND).await?;
    }

    delete_queue_if_required(cx, &mut end, &queue, command).await?;
    end.close().await
}

async fn delete_queue_if_required(
    cx: &Context,
    end: &mut BrokerConnection,
    queue: &Queue,
    command: TaskCommand,
) -> Result<(), LinkError> {
    // A passive declaration returns the queue's length, or `None` if the queue is gone.
    let length = end
        .try_call(
            Request::QueueDeclare(queue.passive_declare_request()),
            NOT_FOUND,
        )
        .await?;
    let warn = |message, count: u32| {
        let description = format!("{count} in queue '{}'", queue.name);
        cx.link
            .log(log::warn, message, Some(("messages", &description)));
    };
    match (command, length) {
        (TaskCommand::StopAndAbandonQueue, Some(count @ 1..)) => warn(
            "a changed link has left messages on its source: move or delete them",
            count,
        ),
        (TaskCommand::StopAndAbandonQueue | TaskCommand::StopAndDeleteQueue, Some(count)) => {
            let queue = queue.name.clone();
            end.call(Request::QueueDelete {
                queue,
                if_unused: false,
                if_empty: false,
                nowait: false,
            })
            .await?;
            if count > 0 {
                warn(
                    "the queue of a removed link was deleted with its messages",
                    count,
                );
            }
        }
        _ => {}
    }
    Ok(())
}
