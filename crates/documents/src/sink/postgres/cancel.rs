//! Cancels the statement of a query that was stopped.

use std::pin::pin;

use tokio::time::timeout;
use tokio_postgres::Client;

use super::{CANCEL_TIMEOUT, Server};
use crate::Error;
use crate::control::{CHECK_INTERVAL, QueryControl};

/// Runs a statement of `client`, and cancels it if the query is stopped. The resulting error makes
/// the caller close the connection.
pub(super) async fn run_cancellable<T>(
    server: &Server,
    client: &Client,
    statement: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let control = QueryControl::current();
    let mut statement = pin!(statement);
    loop {
        if let Ok(result) = timeout(CHECK_INTERVAL, &mut statement).await {
            return result;
        }
        if let Err(error) = control.check_not_stopped() {
            // PostgreSQL would notice the closed connection only when it sends a row.
            let token = client.cancel_token();
            let _ = timeout(CANCEL_TIMEOUT, token.cancel_query(server.tls.clone())).await;
            return Err(error);
        }
    }
}
