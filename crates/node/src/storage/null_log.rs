//! A journal that stores nothing, for dry runs of definitions and for deleted virtual hosts.

use menzil_core::{Log, Shard, ShardSettings};
use menzil_model::{Fact, Name};

/// Creates a virtual host with only the predeclared exchanges.
pub fn new_shard(settings: ShardSettings, name: &Name, log: &mut NullLog) -> Shard {
    let mut shard = Shard::new(settings);
    let now_ms = 0;
    shard.start(now_ms, name, log);
    shard
}

/// A log that keeps nothing.
#[derive(Default)]
pub struct NullLog {
    index: u64,
}

impl Log for NullLog {
    fn append(&mut self, _: &Fact, _: u32) -> u64 {
        self.index += 1;
        self.index
    }

    fn append_lazy(&mut self, _: &Fact) -> u64 {
        self.index += 1;
        self.index
    }

    fn has_room(&self, _: u64) -> bool {
        true
    }

    fn release(&mut self, _: u64, _: u32) {}

    fn retain_run(&mut self, _: u64, _: u64) {}
}
