//! Limits on how many queries run at once, and for how long.
//!
//! Exports have their own turns, so that long ones cannot delay other queries. A user gets half of
//! the turns.

use std::time::{Duration, Instant};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::timeout;

use crate::http::prelude::*;

static QUERIES: Semaphore = Semaphore::const_new(8);
static EXPORTS: Semaphore = Semaphore::const_new(4);

/// How long a request waits for its turn.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// How long a query other than an export may take, including the transfer of its result.
pub(super) const QUERY_TIME_MAX: Duration = Duration::from_mins(1);

/// The right to run one query.
pub(super) struct Turn {
    pub(super) deadline: Option<Instant>,
    _own: OwnedSemaphorePermit,
    _shared: SemaphorePermit<'static>,
}

impl Turn {
    pub(super) async fn of_query(caller: &Caller) -> Result<Self, ApiError> {
        let mut turn = Self::wait("queries", &caller.quota.queries, &QUERIES).await?;
        turn.deadline = Some(Instant::now() + QUERY_TIME_MAX);
        Ok(turn)
    }

    pub(super) async fn of_export(caller: &Caller) -> Result<Self, ApiError> {
        Self::wait("exports", &caller.quota.exports, &EXPORTS).await
    }

    async fn wait(
        kind: &str,
        own: &Arc<Semaphore>,
        shared: &'static Semaphore,
    ) -> Result<Self, ApiError> {
        let both = async {
            Some(Self {
                deadline: None,
                _own: Arc::clone(own).acquire_owned().await.ok()?,
                _shared: shared.acquire().await.ok()?,
            })
        };
        let turn = timeout(WAIT_MAX, both).await.ok().flatten();
        turn.ok_or_else(|| {
            ApiError::unavailable(format_args!("too many {kind} are running; try again later"))
        })
    }
}
