//! Frames between nodes, which are delayed, reordered, repeated and lost.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use menzil_cluster::NodeId;

use crate::prng::Prng;

#[derive(Default)]
pub(super) struct Network {
    /// Inputs in transit, by receiver, arrival step and serial number.
    inputs: BTreeMap<(NodeId, u64, u64), Input>,
    serial: u64,
    /// Pairs of sender and receiver whose traffic is dropped.
    pub(super) blocked_links: BTreeSet<(NodeId, NodeId)>,
    /// The percentage of frames that are lost. The same percentage is duplicated, and delayed.
    pub(super) loss_percent: u64,
    /// The links with a limited rate, by sender and receiver.
    pub(super) slow_links: BTreeMap<(NodeId, NodeId), SlowLink>,
}

/// One direction of a link that delivers its frames late, but in order.
pub(super) struct SlowLink {
    pub(super) until: u64,
    latency_steps: u64,
    bytes_per_step: u64,
    /// The time at which the link is free again, as a step multiplied by `bytes_per_step`.
    free_at: u64,
}

impl SlowLink {
    pub(super) fn random(until: u64, prng: &mut Prng) -> Self {
        Self {
            until,
            latency_steps: prng.pick(&[2, 10, 40]),
            bytes_per_step: prng.pick(&[100, 1000, 10_000]),
            free_at: 0,
        }
    }

    /// Queues a frame, and returns the step at which it arrives.
    fn transmit(&mut self, bytes: u64, step: u64) -> u64 {
        self.free_at = self.free_at.max(step * self.bytes_per_step) + bytes;
        (self.free_at / self.bytes_per_step + self.latency_steps).min(self.until)
    }
}

pub(super) enum Input {
    Frame(NodeId, Bytes),
    /// The connection from the given node has closed.
    ConnectionLost(NodeId),
}

impl Network {
    pub(super) fn is_connected(&self, node: NodeId, other: NodeId) -> bool {
        !self.blocked_links.contains(&(node, other)) && !self.blocked_links.contains(&(other, node))
    }

    pub(super) fn send(
        &mut self,
        from: NodeId,
        to: NodeId,
        frame: &Bytes,
        step: u64,
        prng: &mut Prng,
    ) {
        let step = match self.slow_links.get_mut(&(from, to)) {
            Some(link) => link.transmit(frame.len() as u64, step),
            None => step,
        };
        let percent = self.loss_percent;
        let copies = if prng.below(100) < percent { 2 } else { 1 };
        for _ in 0..copies {
            let steps_max = if prng.below(100) < percent {
                prng.pick(&[5, 30, 300])
            } else {
                1
            };
            if prng.below(100) >= percent {
                let input = Input::Frame(from, frame.clone());
                self.push(from, to, step + prng.below(steps_max), input);
            }
        }
    }

    pub(super) fn close(&mut self, from: NodeId, to: NodeId, step: u64) {
        self.push(from, to, step, Input::ConnectionLost(from));
    }

    fn push(&mut self, from: NodeId, to: NodeId, step: u64, input: Input) {
        if !self.blocked_links.contains(&(from, to)) {
            self.serial += 1;
            self.inputs.insert((to, step, self.serial), input);
        }
    }

    /// Removes and returns the next input that has arrived at `node`.
    pub(super) fn receive(&mut self, node: NodeId, step: u64) -> Option<Input> {
        let (&key, _) = self
            .inputs
            .range((node, 0, 0)..(node, step + 1, 0))
            .next()?;
        self.inputs.remove(&key)
    }
}
