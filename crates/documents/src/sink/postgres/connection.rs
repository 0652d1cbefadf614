//! A blocking connection to PostgreSQL. Invariant: every wait for the server has a time limit.

use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;
use tokio_postgres::Client;

use super::{Server, message};
use crate::Error;

pub(super) struct Connection {
    client: Client,
    driver: Driver,
}

/// The runtime that owns the socket. It runs only during a call, on the caller's thread.
struct Driver(Option<Runtime>);

impl Connection {
    pub(super) fn open(server: &Server) -> Result<Self, Error> {
        let failed = |reason: String| {
            let address = server.address();
            Error::Unavailable(format!(
                "cannot connect to PostgreSQL at {address}: {reason}"
            ))
        };
        let runtime = Builder::new_current_thread().enable_all().build();
        let driver = Driver(Some(runtime.map_err(|error| failed(error.to_string()))?));
        let client = driver.run(server.connect_timeout(), async {
            let (client, connection) = server.config.connect(server.tls.clone()).await?;
            tokio::spawn(connection);
            Ok(client)
        });
        let client = client
            .ok_or_else(|| failed(no_answer(server.connect_timeout())))?
            .map_err(|error| failed(message(&error)))?;
        Ok(Self { client, driver })
    }

    pub(super) fn run<T>(
        &mut self,
        limit: Duration,
        work: impl AsyncFnOnce(&mut Client) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let result = self.driver.run(limit, work(&mut self.client));
        result
            .ok_or_else(|| Error::Unavailable(format!("PostgreSQL failed: {}", no_answer(limit))))?
    }

    /// Whether the server has not closed the connection since the last call. It sends nothing.
    pub(super) fn is_open(&self) -> bool {
        self.driver.run(Duration::from_secs(1), async {
            // The first turn polls the socket, and the others let its task read to the end.
            for _ in 0..3 {
                tokio::task::yield_now().await;
            }
        });
        !self.client.is_closed()
    }

    /// Waits until the server has answered all earlier requests.
    pub(super) fn becomes_idle(&self, limit: Duration) -> bool {
        let answer = self.driver.run(limit, self.client.check_connection());
        matches!(answer, Some(Ok(())))
    }
}

impl Driver {
    /// Returns `None` if the time is up.
    fn run<T>(&self, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
        self.0
            .as_ref()?
            .block_on(async { timeout(limit, work).await.ok() })
    }
}

impl Drop for Driver {
    /// A plain drop waits for a name lookup that timed out, and panics inside an async task.
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

fn no_answer(limit: Duration) -> String {
    format!("no answer within {} s", limit.as_secs())
}
