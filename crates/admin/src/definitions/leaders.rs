//! Runs the steps of a definitions import, preview or export on the cluster node that leads each
//! virtual host. A *plan* lists the objects that an import declares in one virtual host.
//!
//! Invariant: every task can be repeated, so one that a change of leader interrupts is sent to the
//! next leader. A leader answers only after a commit has shown that it still leads.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use menzil_cluster::NodeId;
use menzil_core::VirtualHostOptions;
use menzil_node::cluster::state::{Cluster, UnavailableReason};
use menzil_node::driver::Node;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::storage::commit_log::NotLeader;
use menzil_peers::{FRAME_BYTES_MAX, PeerStream, read_frame, write_frame};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};

use super::export::Export;
use super::file::Objects;
use super::ignored::{self, Ignored};
use super::import::{self, CheckResult, Imported};
use super::preview::{self, Status};
use super::space::DiskReservation;
use super::{ImportError, ParsedDefinitions, Plan, parse, wait_until_applied};

const SERVICE: &str = "definitions";
/// How long a task waits for a leader. Other changes of the catalog are blocked during this wait.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Deserialize, Serialize)]
enum Task {
    Export,
    Check,
    Compare,
    Declare,
}

/// The first frame of a request: the task, and the virtual host's options for new queues. The
/// second frame is a definitions file with that virtual host's objects.
#[derive(Deserialize, Serialize)]
struct TaskRequest {
    vhost: String,
    task: Task,
    queues_max: Option<u64>,
    prefers_quorum: bool,
    #[serde(default)]
    prefers_stream: bool,
}

/// The result of a task as JSON, or `None` if the node does not lead the virtual host.
type Answer = Option<Result<Box<RawValue>, String>>;

/// In a cluster, splits the objects by virtual host, and stores each part in [`Plan::file`] to be
/// sent to its leader.
pub(super) fn split_by_vhost(node: &Node, parsed: &mut ParsedDefinitions) -> CheckResult {
    if node.cluster.is_none() {
        return Ok(());
    }
    let Some(objects) = &parsed.objects_json else {
        return Ok(());
    };
    let objects: Objects = serde_json::from_str(objects).map_err(import_error)?;
    for (vhost, objects) in objects.split_by_vhost() {
        if let Some(plan) = vhost.and_then(|vhost| parsed.plans.get_mut(&vhost)) {
            plan.file = Some(serde_json::to_vec(&objects).map_err(import_error)?.into());
        }
    }
    Ok(())
}

pub(super) fn export(node: &Node, vhost: &str) -> Result<Objects, ImportError> {
    Ok(run_on_leader(node, vhost, &Plan::default(), Task::Export)?.unwrap_or_default())
}

/// Has the leader check the plan. Returns `None` if the virtual host is new or the plan is empty.
pub(super) fn check(node: &Node, vhost: &str, plan: &Plan) -> Option<CheckResult> {
    // A plan without a file has no objects to check.
    plan.file.as_ref()?;
    // The leader returns the index of the first refused object, and the reason.
    let refused =
        run_on_leader::<Option<(usize, String)>>(node, vhost, plan, Task::Check).transpose()?;
    Some(match refused {
        Ok(None) => Ok(()),
        Ok(Some((index, text))) => Err(plan.error_at(index, text)),
        Err(error) => Err(error),
    })
}

/// Asks the leader how each object of the plan compares with the existing one. Returns `None` if
/// the virtual host is new or the plan is empty.
pub(super) fn statuses(
    node: &Node,
    vhost: &str,
    plan: &Plan,
) -> Result<Option<Vec<Status>>, ImportError> {
    if plan.file.is_none() {
        return Ok(None);
    }
    run_on_leader(node, vhost, plan, Task::Compare)
}

pub(super) fn declare(
    node: &Node,
    vhost: &str,
    plan: &Plan,
    imported: &mut Imported,
) -> CheckResult {
    if plan.file.is_none() {
        return Ok(());
    }
    let counts = run_on_leader(node, vhost, plan, Task::Declare).map_err(|error| {
        ImportError::temporary(format!(
            "the import is incomplete, and the cluster will finish it as soon as it can: {}",
            error.what
        ))
    })?;
    let (new, kept, skipped): (u64, u64, usize) = counts.unwrap_or_default();
    imported.new += new;
    imported.kept += kept;
    if skipped > 0 {
        ignored::add(
            &mut imported.passed_over,
            Ignored {
                count: skipped,
                ..Ignored::dependency_deleted()
            },
        );
    }
    Ok(())
}

/// Runs a task on the leader, and blocks the thread. Returns `None` for an unknown virtual host.
fn run_on_leader<T: DeserializeOwned>(
    node: &Node,
    vhost: &str,
    plan: &Plan,
    task: Task,
) -> Result<Option<T>, ImportError> {
    let request = TaskRequest {
        vhost: vhost.to_owned(),
        task,
        queues_max: plan.vhost_options.queues_max,
        prefers_quorum: plan.vhost_options.prefers_quorum,
        prefers_stream: plan.vhost_options.prefers_stream,
    };
    let answer = run_with_retries(node, &request, &plan.file.clone().unwrap_or_default())?
        .map(|answer| serde_json::from_str(answer.get()));
    answer.transpose().map_err(import_error)
}

fn run_with_retries(
    node: &Node,
    request: &TaskRequest,
    file: &Bytes,
) -> Result<Option<Box<RawValue>>, ImportError> {
    let Some(cluster) = &node.cluster else {
        return Ok(None);
    };
    let vhost = &request.vhost;
    let mut deadline = None;
    loop {
        let answer = match cluster.leader_of(vhost.as_bytes()) {
            Err(UnavailableReason::NoVirtualHost) => return Ok(None),
            Err(reason) => Err(reason.to_string()),
            Ok(leader) if leader == cluster.local_id() => Ok(run_locally(node, request, file)),
            Ok(leader) => Ok(run_remotely(cluster, leader, request, file.clone())),
        };
        let reason = match answer {
            Ok(Some(answer)) => return answer.map(Some).map_err(ImportError::temporary),
            Ok(None) => format!("the leader of vhost {vhost:?} does not answer"),
            Err(reason) => reason,
        };
        // The timeout starts at the first failure, because the task itself may take longer.
        let deadline = *deadline.get_or_insert_with(|| Instant::now() + LEADER_TIMEOUT);
        if Instant::now() >= deadline || *node.stopping.borrow() {
            return Err(ImportError::temporary(reason));
        }
        std::thread::sleep(RETRY_PAUSE);
    }
}

/// Sends a task to another node. A network failure gives `None`, so that the caller retries.
fn run_remotely(cluster: &Cluster, leader: NodeId, request: &TaskRequest, file: Bytes) -> Answer {
    let peers = Arc::clone(&cluster.peers);
    let request = serde_json::to_vec(request).ok()?;
    let round_trip = Box::pin(async move {
        let mut stream = peers.open(leader, SERVICE).await.ok()?;
        write_frame(&mut stream, &request).await.ok()?;
        write_frame(&mut stream, &file).await.ok()?;
        read_frame(&mut stream, FRAME_BYTES_MAX).await.ok()
    });
    let answer = cluster.block_on(cluster.while_alive(leader, round_trip))??;
    serde_json::from_slice(&answer).ok()?
}

/// Registers the service that runs tasks for other nodes.
pub(super) fn register_service(node: &Arc<Node>, cluster: &Cluster) {
    let node = Arc::clone(node);
    cluster.peers.serve(SERVICE, move |peer, stream| {
        let node = Arc::clone(&node);
        async move {
            if let Some(cluster) = &node.cluster {
                let answered = answer_peer(Arc::clone(&node), stream);
                cluster.while_alive(peer, answered).await;
            }
        }
    });
}

/// Reads one request and writes its answer. Returns `None` if either step fails.
async fn answer_peer(node: Arc<Node>, mut stream: PeerStream) -> Option<()> {
    let request = read_frame(&mut stream, FRAME_BYTES_MAX).await.ok()?;
    let request: TaskRequest = serde_json::from_slice(&request).ok()?;
    let file = read_frame(&mut stream, FRAME_BYTES_MAX).await.ok()?;
    let work = move || serde_json::to_vec(&run_locally(&node, &request, &file));
    let answer = tokio::task::spawn_blocking(work).await.ok()?.ok()?;
    write_frame(&mut stream, &answer).await.ok()
}

/// Runs a task on this node, and then waits for a commit to confirm that the node still leads.
fn run_locally(node: &Node, request: &TaskRequest, file: &[u8]) -> Answer {
    let shard = node.shards.get(request.vhost.as_bytes())?;
    let result = run_task(node, &shard, request, file);
    match wait_until_applied(node, &shard) {
        Ok(()) => Some(result.map_err(|error| error.what)),
        Err(NotLeader) => None,
    }
}

fn run_task(
    node: &Node,
    shard: &ShardDriver,
    request: &TaskRequest,
    file: &[u8],
) -> Result<Box<RawValue>, ImportError> {
    let parsed = parse_request(request, file)?;
    let vhost = &request.vhost;
    let empty = Plan::default();
    let plan = parsed.plans.get(vhost).unwrap_or(&empty);
    let result = match request.task {
        Task::Export => to_raw_value(&Export::vhost_objects(node, shard)),
        Task::Check => {
            to_raw_value(&shard.inspect(|shard| import::first_refusal(shard, vhost, plan)))
        }
        Task::Compare => to_raw_value(&preview::statuses(shard, plan)),
        Task::Declare => {
            let _space = DiskReservation::reserve(node, &parsed)?;
            let mut imported = Imported::default();
            import::declare(node, shard, plan, &mut imported, &mut |_| ())?;
            let skipped: usize = imported
                .passed_over
                .iter()
                .map(|ignored| ignored.count)
                .sum();
            to_raw_value(&(imported.new, imported.kept, skipped))
        }
    };
    result.map_err(import_error)
}

/// Parses the file of a request, and applies the virtual host's options to its plan.
fn parse_request(request: &TaskRequest, file: &[u8]) -> Result<ParsedDefinitions, ImportError> {
    let mut parsed = parse(if file.is_empty() { b"{}" } else { file }, None)?;
    // The catalog already stores this JSON, so a reservation of disk space need not include it.
    parsed.objects_json = None;
    for plan in parsed.plans.values_mut() {
        plan.apply_options(VirtualHostOptions {
            queues_max: request.queues_max,
            prefers_quorum: request.prefers_quorum,
            prefers_stream: request.prefers_stream,
        });
    }
    Ok(parsed)
}

fn import_error(reason: impl std::fmt::Display) -> ImportError {
    ImportError::new("definitions", reason.to_string())
}
