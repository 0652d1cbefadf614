//! Writes the journal of a single node, which is then converted into the cluster's first member.

use menzil_cluster::{GroupId, Recovery, write_checkpoint_fact};
use menzil_core::{Log, Shard};
use menzil_journal::Journal;
use menzil_model::{ConnectionId, Fact, Name, ShardId};

use super::amqp::Publisher;
use super::client::{ClientContext, Role};
use super::disk::NodeDisk;
use super::driver::Input;
use super::world::{EPOCH_MS, Env};
use super::{CheckResult, plan};

const SHARD: ShardId = ShardId(1);

struct SingleLog<'a>(&'a Journal<NodeDisk>, ShardId);

/// Writes a catalog, and a virtual host with confirmed messages before and after a checkpoint.
pub(super) fn write_journal(disk: &NodeDisk, env: &mut Env) -> CheckResult {
    let settings = env.scenario.shard.clone();
    let group = GroupId(1);
    let mut nothing = Recovery::new(settings.clone());
    let journal = Journal::open(disk.clone(), env.scenario.journal.clone(), &mut nothing)
        .map_err(|why| why.to_string())?;
    journal.needs_known();
    SingleLog(&journal, ShardId::CATALOG).append(&plan::fact_of(0), 0);
    env.history.note_voters(group, vec![1]);

    let mut shard = Shard::new(settings);
    let mut log = SingleLog(&journal, SHARD);
    shard.start(EPOCH_MS, &Name::from("/"), &mut log);
    let checkpoint_round = env.prng.below(12);
    let mut publisher = Publisher::confirming();
    let mut context = ClientContext::new(env, group, ConnectionId(1), 0);
    publisher.connect(&mut context);
    // No resuming client would consume these messages.
    for round in 0..if context.env.scenario.resumes { 0 } else { 8 } {
        publisher.act(&mut context);
        let mut effects = Vec::new();
        for input in context.inputs.drain(..) {
            if let Input::Command(command) = input {
                shard.execute(EPOCH_MS, command, &mut log, &mut effects);
            }
        }
        shard.finish(&mut log);
        journal.step().map_err(|why| why.to_string())?;
        effects
            .into_iter()
            .try_for_each(|effect| publisher.receive(effect, &mut context))?;
        if round == checkpoint_round {
            let mut payload = Vec::new();
            shard
                .freeze()
                .write(&mut |fact| write_checkpoint_fact(fact, &mut payload));
            let installed = journal.install_checkpoint(journal.freeze(SHARD), &[&payload]);
            installed.map_err(|why| why.to_string())?;
        }
    }
    journal.finish().map_err(|why| why.to_string())
}

impl Log for SingleLog<'_> {
    fn append(&mut self, fact: &Fact, references: u32) -> u64 {
        self.0
            .append(self.1, fact.class(), references, |out| fact.encode(out))
            .index
    }

    fn append_lazy(&mut self, fact: &Fact) -> u64 {
        self.append(fact, 0)
    }

    fn has_room(&self, _: u64) -> bool {
        true
    }

    fn release(&mut self, index: u64, count: u32) {
        self.0.batch().release(self.1, index, count);
    }

    fn retain_run(&mut self, first: u64, count: u64) {
        self.0.batch().retain_run(self.1, first, count);
    }
}
