//! Integration tests of the journal, through its public interface.

mod backup;
mod checkpoint_batches;
mod common;
mod crashes;
mod damage;
mod full_disk;
mod inventory;
mod large_segments;
mod power_failures;
mod reclamation;
mod repair;
mod replay;
mod threads;
