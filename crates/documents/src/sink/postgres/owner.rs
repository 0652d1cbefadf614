//! Ensures that only one broker at a time writes to a PostgreSQL schema.
//!
//! A schema stores a *claim*, which consists of an owner and an epoch. The *owner* is the ID of a
//! single node or of a cluster. The *epoch* is a number that increases whenever another process or
//! cluster leader starts to write.
//!
//! Invariant: every write transaction holds the schema's advisory lock, and has checked that the
//! claim has this writer's ID and epoch. A new writer therefore sees every commit of the previous
//! writer, which can write nothing more.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use tokio_postgres::error::SqlState;

use super::schema::{self, Claim};
use super::session::Session;
use crate::Error;
use crate::sink::{Fence, Identity, errors, names};

/// One writer of a schema: a process, or a cluster node during one term as leader.
pub(super) struct SchemaOwner {
    /// The broker's identity, or `None` if another program uses this library.
    identity: Option<Identity>,
    /// The check that this node still leads, or `None` on a single node.
    fence: Option<Fence>,
    /// The epoch that this writer has recorded in the schema, or 0 before its first write.
    epoch: AtomicI64,
}

/// What a transaction may do with a schema that is not this broker's yet.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ClaimMode {
    /// Uses the schema only if it exists and belongs to this broker.
    Use,
    /// Also creates the schema if it is missing.
    Create,
    /// Claims the schema even if another broker owns it.
    TakeOver,
}

impl SchemaOwner {
    pub(super) fn new(identity: Option<Identity>, fence: Option<Fence>) -> Self {
        Self {
            identity,
            fence,
            epoch: AtomicI64::new(0),
        }
    }

    /// Fails if the schema is another broker's. A program without an identity may use any schema.
    pub(super) async fn check_ownership(&self, db: &Session) -> Result<(), Error> {
        match schema::read_claim(db).await? {
            Some(claim) if self.identity.is_some() && !self.owns(&claim) => {
                Err(errors::schema_not_owned(&db.schema))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Fails if this node is in a cluster and is no longer the leader.
    pub(super) fn check_leadership(&self) -> Result<(), Error> {
        self.fence.as_ref().map_or(Ok(()), |fence| (fence.check)())
    }

    /// Terminates any session of this cluster that holds the schema's lock, because a suspended
    /// former leader would never release it. Sessions are recognized by their `application_name`,
    /// which this call also sets.
    pub(super) async fn terminate_lock_holders(&self, db: &Session) -> Result<(), Error> {
        let Some(fence) = &self.fence else {
            return Ok(());
        };
        let name = format!("menzil {:032x}", names::hash(&fence.cluster));
        // This also works behind a connection pooler, which preserves each client's
        // `application_name`.
        let terminate = format!(
            "SET application_name = '{name}';
             SELECT pg_terminate_backend(pid) FROM pg_locks JOIN pg_stat_activity USING (pid)
             WHERE locktype = 'advisory' AND granted AND objsubid = 1 AND classid::bigint = {}
             AND objid::bigint = {} AND datname = current_database()
             AND application_name = '{name}'",
            // `pg_locks` shows the two halves of the key as `classid` and `objid`.
            db.lock_key() >> 32,
            db.lock_key() & 0xffff_ffff
        );
        Ok(db.batch_execute(&terminate).await?)
    }

    /// Holds the schema's lock between transactions, so that a running broker cannot be displaced.
    /// This is skipped behind a connection pooler, which would keep the lock after the broker has
    /// gone.
    pub(super) async fn hold_session_lock(db: &Session) -> Result<(), Error> {
        if !db.is_direct {
            return Ok(());
        }
        // Wait for the lock, because this broker's previous session may still be ending.
        let lock = format!(
            "SET LOCAL lock_timeout = '3s'; SELECT pg_advisory_lock({})",
            db.lock_key()
        );
        db.batch_execute(&lock)
            .await
            .map_err(|error| lock_error(db, error))
    }

    /// Begins a transaction that may write once [`SchemaOwner::claim`] has succeeded.
    pub(super) async fn begin(&self, db: &Session, mode: ClaimMode) -> Result<ClaimStatus, Error> {
        db.begin_write()
            .await
            .map_err(|error| lock_error(db, error))?;
        let Some(stored_claim) = schema::read_claim(db).await? else {
            return Ok(ClaimStatus::TablesMissing);
        };
        let epoch = self.epoch.load(Ordering::Relaxed);
        if mode != ClaimMode::TakeOver {
            if !self.owns(&stored_claim) {
                return Err(errors::schema_not_owned(&db.schema));
            }
            if stored_claim.epoch == Some(epoch) {
                return Ok(ClaimStatus::Claimed);
            }
            // A later epoch on a single node comes from a clone of its disk, which has the same
            // identity. Treat that clone as another broker.
            let is_single_node = self.fence.is_none();
            let is_superseded = epoch > 0 && stored_claim.epoch > Some(epoch);
            if is_single_node && is_superseded {
                return Err(errors::schema_not_owned(&db.schema));
            }
        }
        Ok(ClaimStatus::Unclaimed(stored_claim))
    }

    /// Records this writer in the transaction. Call [`SchemaOwner::check_leadership`] first.
    pub(super) async fn claim(
        &self,
        db: &Session,
        status: ClaimStatus,
        mode: ClaimMode,
    ) -> Result<(), Error> {
        let previous_claim = match status {
            ClaimStatus::Unclaimed(stored_claim) => stored_claim,
            ClaimStatus::TablesMissing if mode == ClaimMode::Create => {
                schema::create(db).await?;
                Claim {
                    owner: None,
                    // `None` would mean that the table lacks the columns of a claim.
                    epoch: Some(0),
                }
            }
            ClaimStatus::TablesMissing | ClaimStatus::Claimed => return Ok(()),
        };
        // This writer remembers its epoch even if the transaction is rolled back. A plain counter
        // would then give the same epoch to the next writer, so the epoch is at least the current
        // time.
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        let now_micros = i64::try_from(now.as_micros()).unwrap_or(0);
        let epoch = now_micros.max(previous_claim.epoch.unwrap_or(0).saturating_add(1));
        let claim = Claim {
            owner: self.owner_ids().next().cloned(),
            epoch: Some(epoch),
        };
        schema::write_claim(db, &previous_claim, &claim).await?;
        self.epoch.store(epoch, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the IDs under which this broker can own a schema. The first is the one to record. In
    /// a cluster the node's own ID follows, because the node may have claimed the schema before it
    /// became a cluster member.
    fn owner_ids(&self) -> impl Iterator<Item = &String> {
        let cluster = self.fence.iter().map(|fence| &fence.cluster);
        cluster.chain(self.identity.iter().map(|identity| &identity.id))
    }

    fn owns(&self, claim: &Claim) -> bool {
        match &claim.owner {
            Some(owner) => self.owner_ids().any(|id| id == owner),
            // A schema without an owner belongs to any broker, except one restored from a backup.
            None => !self
                .identity
                .as_ref()
                .is_some_and(|identity| identity.is_restored),
        }
    }
}

/// What a new transaction has found in the schema.
pub(super) enum ClaimStatus {
    /// The broker's tables do not exist.
    TablesMissing,
    /// This writer has not claimed the schema yet. The value is the claim of an earlier writer.
    Unclaimed(Claim),
    /// The schema already has this writer's claim.
    Claimed,
}

fn lock_error(db: &Session, error: tokio_postgres::Error) -> Error {
    if error.code() != Some(&SqlState::LOCK_NOT_AVAILABLE) {
        return error.into();
    }
    Error::Unavailable(format!(
        "another broker, or an earlier connection of this one, is writing to PostgreSQL schema {}: \
         stop that broker, or give each broker its own database",
        db.schema
    ))
}
