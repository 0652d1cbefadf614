//! A blocking connection to PostgreSQL. Invariant: every wait for the server has a time limit.

use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Config};

use super::session::Session;
use super::{Server, error_message};
use crate::Error;

pub(super) struct Connection {
    client: Session,
    driver: Driver,
}

/// The runtime that owns the socket. It runs only during a call, on the caller's thread. The option
/// is `None` only during the drop.
struct Driver(Option<Runtime>);

impl Connection {
    pub(super) fn open(server: &Server, schema: &str) -> Result<Self, Error> {
        let connect_error = |reason: String| {
            let address = server.address();
            Error::Unavailable(format!(
                "cannot connect to PostgreSQL at {address}: {reason}"
            ))
        };
        if let Some(reason) = server.refusal {
            return Err(connect_error(reason.to_owned()));
        }
        let runtime = Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| connect_error(error.to_string()))?;
        let driver = Driver(Some(runtime));
        let client = driver
            .run(server.connect_timeout(), connect(server))
            .ok_or_else(|| connect_error(timeout_message(server.connect_timeout())))?
            .map_err(connect_error)?;
        let client = Session::new(client, schema);
        Ok(Self { client, driver })
    }

    pub(super) fn run<T>(
        &mut self,
        time_limit: Duration,
        work: impl AsyncFnOnce(&mut Session) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.driver
            .run(time_limit, work(&mut self.client))
            .ok_or_else(|| {
                Error::Unavailable(format!(
                    "PostgreSQL failed: {}",
                    timeout_message(time_limit)
                ))
            })?
    }

    pub(super) fn session(&self) -> &Session {
        &self.client
    }

    /// Whether the connection is still open. This processes pending input to notice a close by the
    /// server, and sends nothing.
    pub(super) fn is_open(&self) -> bool {
        self.driver.run(Duration::from_secs(1), async {
            // The first yield lets the runtime poll the socket, and the others let the connection's
            // task read to the end.
            for _ in 0..3 {
                tokio::task::yield_now().await;
            }
        });
        !self.client.is_closed()
    }

    /// Ends a transaction that has failed. Returns whether the connection can be used again.
    pub(super) fn roll_back(&self, time_limit: Duration) -> bool {
        let answer = self
            .driver
            .run(time_limit, self.client.batch_execute("ROLLBACK"));
        matches!(answer, Some(Ok(())))
    }

    /// Waits until the server has answered all earlier requests. Returns whether it did so in time.
    pub(super) fn wait_until_idle(&self, time_limit: Duration) -> bool {
        let answer = self.driver.run(time_limit, self.client.check_connection());
        matches!(answer, Some(Ok(())))
    }
}

/// Logs in. As in libpq, the `sslmode` values `allow` and `prefer` try the other choice of
/// encryption if `pg_hba.conf` rejects the first.
async fn connect(server: &Server) -> Result<Client, String> {
    let attempt = async |config: &Config| {
        let (client, connection) = config.connect(server.tls.clone()).await?;
        tokio::spawn(connection);
        Ok::<_, tokio_postgres::Error>(client)
    };
    let first_error = match attempt(&server.config).await {
        Ok(client) => return Ok(client),
        Err(error) => error,
    };
    let reason = login_failure(&first_error);
    if first_error.code() != Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION) {
        return Err(reason);
    }
    let Some(fallback) = &server.fallback else {
        return Err(reason);
    };

    attempt(fallback).await.map_err(|error| {
        let second_reason = login_failure(&error);
        if second_reason == reason {
            second_reason
        } else {
            format!("{reason}; then {second_reason}")
        }
    })
}

fn login_failure(error: &tokio_postgres::Error) -> String {
    let text = error_message(error);
    if text.ends_with("password missing") {
        return "the server needs a password: put it in the URL or in PGPASSWORD".to_owned();
    }
    text
}

impl Driver {
    /// Blocks until `work` completes. Returns `None` if the time is up first.
    fn run<T>(&self, time_limit: Duration, work: impl Future<Output = T>) -> Option<T> {
        self.0
            .as_ref()?
            .block_on(async { timeout(time_limit, work).await.ok() })
    }
}

impl Drop for Driver {
    /// Shuts the runtime down in the background. A plain drop would wait for a name lookup that
    /// timed out, and would panic inside an async task.
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

fn timeout_message(time_limit: Duration) -> String {
    format!("no answer within {} s", time_limit.as_secs())
}
