//! The tests that need a PostgreSQL server.

#[cfg(feature = "sqlite")]
mod inbox;
mod outbox;

use menzil_client::tokio_postgres::{self, Client, NoTls};

async fn connect(port: u16) -> Result<Client, tokio_postgres::Error> {
    let url = format!("postgresql://menzil@127.0.0.1:{port}/postgres");
    let (client, connection) = tokio_postgres::connect(&url, NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}
