//! The open transactions of a connection. Their operations wait here until COMMIT.

use menzil_core::Publish;
use menzil_model::{DeliveryTag, Map, Name};

use crate::fault::{Fault, excerpt};

/// The memory that a transaction or an operation takes beside its content.
const OVERHEAD_BYTES: u64 = 128;

#[derive(Debug, Default)]
pub(crate) struct Transactions {
    open: Map<Box<[u8]>, Transaction>,
    bytes: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Transaction {
    pub(crate) operations: Vec<Operation>,
    /// The receipts of its SEND frames, which wait for the commit.
    pub(crate) receipts: Vec<Box<[u8]>>,
    /// Whether a frame of the transaction got an ERROR, so that committing the others would not be
    /// atomic.
    pub(crate) has_failed: bool,
    bytes: u64,
}

#[derive(Debug)]
pub(crate) enum Operation {
    Publish {
        publish: Publish,
        /// Whether the routing key names a queue that the SEND has declared.
        is_to_declared_queue: bool,
    },
    Settle(Settlement),
}

/// An ACK or a NACK.
#[derive(Debug)]
pub(crate) struct Settlement {
    pub(crate) consumer_tag: Name,
    pub(crate) delivery_tag: DeliveryTag,
    pub(crate) outcome: Outcome,
    /// Whether the requeue counts as a failed delivery.
    pub(crate) counts_as_failure: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Outcome {
    Ack,
    Nack { requeue: bool },
}

impl Transaction {
    pub(crate) fn add(&mut self, operation: Operation, frames_max: u64) -> Result<(), Fault> {
        if self.operations.len() as u64 >= frames_max {
            let detail = format!(
                "The transaction has more than {frames_max} frames: commit more often, or raise \
                 tx_messages_max."
            );
            return Err(Fault::limit_exceeded("Transaction too large", detail));
        }
        self.operations.push(operation);
        Ok(())
    }
}

impl Transactions {
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn begin(&mut self, id: &[u8], bytes_max: u64) -> Result<(), Fault> {
        if self.open.contains_key(id) {
            let detail = format!("Transaction \"{}\" has already begun\n", excerpt(id));
            return Err(Fault::non_fatal("Bad transaction", detail));
        }
        self.open.insert(id.into(), Transaction::default());
        self.reserve(id, id.len() as u64, bytes_max)?;
        Ok(())
    }

    pub(crate) fn get(&mut self, id: &[u8]) -> Result<&mut Transaction, Fault> {
        self.open.get_mut(id).ok_or_else(|| unknown_transaction(id))
    }

    /// Charges an operation of `bytes` bytes against the connection's limit, and returns the
    /// transaction to which the caller then adds the operation.
    pub(crate) fn reserve(
        &mut self,
        id: &[u8],
        bytes: u64,
        bytes_max: u64,
    ) -> Result<&mut Transaction, Fault> {
        let transaction = self
            .open
            .get_mut(id)
            .ok_or_else(|| unknown_transaction(id))?;
        transaction.bytes += bytes + OVERHEAD_BYTES;
        self.bytes += bytes + OVERHEAD_BYTES;
        if self.bytes > bytes_max {
            let detail = format!(
                "The open transactions are larger than {bytes_max} bytes: commit more often, or \
                 raise tx_bytes_max."
            );
            return Err(Fault::limit_exceeded("Transaction too large", detail));
        }
        Ok(transaction)
    }

    pub(crate) fn end(&mut self, id: &[u8]) -> Result<Transaction, Fault> {
        let transaction = self
            .open
            .remove(id)
            .ok_or_else(|| unknown_transaction(id))?;
        self.bytes -= transaction.bytes;
        Ok(transaction)
    }
}

#[cold]
fn unknown_transaction(id: &[u8]) -> Fault {
    let detail = format!("Invalid transaction identifier: \"{}\"\n", excerpt(id));
    Fault::non_fatal("Bad transaction", detail)
}
