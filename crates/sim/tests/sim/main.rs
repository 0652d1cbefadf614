//! Tests of the single-node and cluster simulations.

mod cluster;
mod fixed_seeds;
mod planted_bugs;
mod resumption;
