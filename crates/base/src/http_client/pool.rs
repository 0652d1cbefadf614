//! Keeps connections open between requests, in the pool of `hyper-util`.
//!
//! The library *releases* a connection, which means returning it to the pool, in a background task.
//! A request waits for that task, because the next request could otherwise find the pool empty and
//! open a needless connection.

use std::cell::Cell;
use std::pin::Pin;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::rt::Executor;
use hyper::{Request, Response};
use hyper_util::client::legacy::connect::{CaptureConnection, capture_connection};
use hyper_util::client::legacy::{Client, Error};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::connector::Connector;
use super::limiter::CONCURRENT_REQUESTS_MAX;
use crate::config::Settings;

/// How long a connection may be idle and still be reused. Firewalls silently drop idle connections.
const IDLE_MAX: Duration = Duration::from_secs(30);
/// The longest wait for a release, so that a connection that is slow to close cannot delay a
/// complete response for long.
const RELEASE_WAIT_MAX: Duration = Duration::from_millis(250);

/// The open connections to an authentication backend.
pub(super) struct Pool {
    client: Client<Connector, String>,
}

impl Pool {
    pub(super) fn new(mut connector: Connector, settings: &Settings) -> Self {
        // Connecting needs its own timeout: if a pooled connection becomes free first, the library
        // continues the attempt in the background, after its request has ended.
        connector.timeout = Duration::from_secs(settings.auth_timeout_seconds);
        // The library's retries and `pool_timer` are not used, because `Spawner` would mistake
        // their tasks for a release. The caller retries instead, and the pool drops expired
        // connections when it is next used.
        let client = Client::builder(Spawner)
            .pool_max_idle_per_host(CONCURRENT_REQUESTS_MAX)
            .pool_idle_timeout(IDLE_MAX)
            .retry_canceled_requests(false)
            .build(connector);
        Self { client }
    }

    /// Sends a request. The caller reads the response's body, and then waits for the release.
    pub(super) async fn send(
        &self,
        mut request: Request<String>,
    ) -> Result<(Response<Incoming>, ConnectionRelease), Error> {
        let state = RequestState {
            connection: capture_connection(&mut request),
            release_task: Cell::new(None),
        };
        let exchange = async {
            let response = self.client.request(request).await?;
            let task = CURRENT_REQUEST.with(|state| state.release_task.take());
            Ok((response, ConnectionRelease { task }))
        };
        CURRENT_REQUEST.scope(state, exchange).await
    }
}

/// The return of a connection to the pool.
pub(super) struct ConnectionRelease {
    /// `None` if the connection has already been returned.
    task: Option<JoinHandle<()>>,
}

impl ConnectionRelease {
    /// Waits until the connection is idle or closed.
    pub(super) async fn wait(self) {
        if let Some(task) = self.task {
            let _ = timeout(RELEASE_WAIT_MAX, task).await;
        }
    }
}

tokio::task_local! {
    static CURRENT_REQUEST: RequestState;
}

/// The state through which [`Spawner`] passes the release task to the request that spawned it.
struct RequestState {
    connection: CaptureConnection,
    release_task: Cell<Option<JoinHandle<()>>>,
}

/// Starts the library's background tasks, and records the one that releases a connection.
#[derive(Clone)]
struct Spawner;

type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

impl Executor<Task> for Spawner {
    fn execute(&self, task: Task) {
        let handle = tokio::spawn(task);
        // Once a request has its connection, the release is the only task that it starts.
        let _ = CURRENT_REQUEST.try_with(|state| {
            if state.connection.connection_metadata().is_some() {
                state.release_task.set(Some(handle));
            }
        });
    }
}
