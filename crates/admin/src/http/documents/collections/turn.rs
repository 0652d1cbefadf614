//! Limits on how many queries run at once, and for how long.
//!
//! Each query on collections of documents needs a permit. Exports have separate permits, so that
//! long exports cannot delay other queries. One user can hold at most half of the permits. A query
//! is stopped once nobody waits for its result, or its user may no longer read it.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use menzil_core::Right;
use menzil_documents::control::QueryControl;
use menzil_model::CollectionName;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::access::CollectionAccess;
use crate::http::budget;
use crate::http::prelude::*;

static QUERIES: Semaphore = Semaphore::const_new(8);
static EXPORTS: Semaphore = Semaphore::const_new(4);

/// How long a request waits for a permit.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// How long a query other than an export may take, including the transfer of its result.
pub(super) const QUERY_TIME_MAX: Duration = Duration::from_mins(1);

/// How often a running query's permissions and the node's memory are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The right to run one query.
pub(super) struct QueryPermit {
    pub(super) deadline: Option<Instant>,
    _user_permit: OwnedSemaphorePermit,
    _global_permit: SemaphorePermit<'static>,
}

/// The result of a running query. Dropping it stops the query.
pub(super) struct RunningQuery<T> {
    /// The handle that interrupts the query on its thread.
    control: QueryControl,
    /// The task that awaits the query's result and repeats the permission checks meanwhile.
    supervisor: JoinHandle<Result<T, ApiError>>,
}

impl QueryPermit {
    /// Runs a query on a blocking thread, which holds the permit until the query ends. `names`
    /// lists the collections whose permissions are checked meanwhile, and the query adds any others
    /// that it reads.
    pub(super) fn spawn_query<T: Send + 'static>(
        self,
        collections: Arc<CollectionAccess>,
        names: Arc<Mutex<Vec<CollectionName>>>,
        query: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
    ) -> RunningQuery<T> {
        let control = QueryControl::new(&collections.request.caller.name());
        report_memory(&collections.request.node, &control);
        let query_control = control.clone();
        let supervisor_control = control.clone();
        let supervisor = tokio::spawn(async move {
            let result = run_blocking(move || {
                let _permit = self;
                query_control.run(query)
            });
            tokio::select! {
                biased;
                result = result => result,
                reason = supervise(&collections, &names, &supervisor_control) => {
                    supervisor_control.stop();
                    Err(reason)
                }
            }
        });
        RunningQuery {
            control,
            supervisor,
        }
    }

    pub(super) async fn acquire(caller: &Caller) -> Result<Self, ApiError> {
        let mut permit = Self::acquire_from("queries", &caller.quota.queries, &QUERIES).await?;
        permit.deadline = Some(Instant::now() + QUERY_TIME_MAX);
        Ok(permit)
    }

    pub(super) async fn acquire_for_export(caller: &Caller) -> Result<Self, ApiError> {
        Self::acquire_from("exports", &caller.quota.exports, &EXPORTS).await
    }

    /// Acquires a permit of the user and then a global one, or fails with 503 after [`WAIT_MAX`].
    async fn acquire_from(
        kind: &str,
        user_permits: &Arc<Semaphore>,
        global_permits: &'static Semaphore,
    ) -> Result<Self, ApiError> {
        let acquire = async {
            let user_permit = Arc::clone(user_permits).acquire_owned().await.ok()?;
            // The results of the queries that ran during the wait may have used up the memory for
            // responses.
            budget::wait_for_capacity().await.ok()?;
            Some(Self {
                deadline: None,
                _user_permit: user_permit,
                _global_permit: global_permits.acquire().await.ok()?,
            })
        };
        match timeout(WAIT_MAX, acquire).await {
            Ok(Some(permit)) => Ok(permit),
            Ok(None) | Err(_) => Err(ApiError::unavailable(format_args!(
                "too many {kind} are running; try again later"
            ))),
        }
    }
}

impl<T> Future for RunningQuery<T> {
    type Output = Result<T, ApiError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let joined = Pin::new(&mut self.supervisor).poll(cx);
        joined.map(|joined| joined.map_err(ApiError::internal)?)
    }
}

impl<T> Drop for RunningQuery<T> {
    fn drop(&mut self) {
        self.control.stop();
        self.supervisor.abort();
    }
}

/// Checks the caller's access periodically, and returns only with the error of a failed check.
async fn supervise(
    collections: &CollectionAccess,
    names: &Mutex<Vec<CollectionName>>,
    control: &QueryControl,
) -> ApiError {
    loop {
        sleep(CHECK_INTERVAL).await;
        report_memory(&collections.request.node, control);
        let names = names.lock().clone();
        if let Err(reason) = check_access(collections, &names).await {
            return reason;
        }
    }
}

/// Fails unless the caller may still read the collections `names`.
pub(super) async fn check_access(
    collections: &CollectionAccess,
    names: &[CollectionName],
) -> Result<(), ApiError> {
    let request = &collections.request;
    request.caller.revalidate(&request.node)?;
    if request.shard.is_deleted() {
        return Err(ApiError::unavailable(
            "the virtual host was deleted, or has a new leader",
        ));
    }
    let vhost = menzil_model::text_of(request.shard.name.as_bytes());
    request.caller.check_vhost_access(&request.node, &vhost)?;
    for name in names {
        collections
            .require_permission(name.as_str(), Right::Read)
            .await?;
    }
    Ok(())
}

/// Tells a query how much memory the node uses, and what its limit is.
fn report_memory(node: &Node, control: &QueryControl) {
    let usage = node.alarms.usage();
    // Both are 0 if the system does not report its memory.
    let is_known = usage.memory_limit > 0 || usage.memory_total > 0;
    let limit = if is_known {
        usage.memory_limit
    } else {
        u64::MAX
    };
    control.update_memory_limit(usage.memory_used, limit);
}
