//! Writes the journal of a single node, which is then converted into the cluster's first member.
//!
//! Every run starts from this journal, so every run also tests the conversion. A *shard* is the
//! state of one virtual host. The *catalog* holds the broker-wide metadata, such as users and the
//! list of virtual hosts.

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

/// The log of one shard of the single node.
struct SingleLog<'a> {
    journal: &'a Journal<NodeDisk>,
    shard: ShardId,
}

/// Writes a catalog, and a virtual host with confirmed messages before and after a checkpoint.
pub(super) fn write_journal(disk: &NodeDisk, env: &mut Env) -> CheckResult {
    let settings = env.scenario.shard.clone();
    let group = GroupId(1);
    let mut recovery = Recovery::new(settings.clone());
    let journal = Journal::open(disk.clone(), env.scenario.journal.clone(), &mut recovery)
        .map_err(|error| error.to_string())?;
    // The journal is new, so there are no references to existing records to declare.
    journal.finish_restoring_references();
    let mut catalog = SingleLog {
        journal: &journal,
        shard: ShardId::CATALOG,
    };
    catalog.append(&plan::version_fact(0), 0);
    env.history.record_voters(group, vec![1]);

    let mut shard = Shard::new(settings);
    let mut log = SingleLog {
        journal: &journal,
        shard: SHARD,
    };
    shard.start(EPOCH_MS, &Name::from("/"), &mut log);

    // A number beyond the last round gives a journal without a checkpoint.
    let checkpoint_round = env.prng.below(12);
    let mut publisher = Publisher::with_confirms();
    let mut context = ClientContext::new(env, group, ConnectionId(1), 0);
    publisher.connect(&mut context);
    // In a run whose clients stay connected across changes of leader, no client consumes this
    // publisher's queues, so nothing is published.
    let rounds = if context.env.scenario.has_resuming_clients {
        0
    } else {
        8
    };
    for round in 0..rounds {
        publisher.act(&mut context);
        let mut effects = Vec::new();
        for input in context.inputs.drain(..) {
            if let Input::Command(command) = input {
                shard.execute(EPOCH_MS, command, &mut log, &mut effects);
            }
        }
        shard.finish(&mut log);
        journal.step().map_err(|error| error.to_string())?;
        effects
            .into_iter()
            .try_for_each(|effect| publisher.receive(effect, &mut context))?;
        if round == checkpoint_round {
            write_checkpoint(&shard, &journal)?;
        }
    }
    journal.finish().map_err(|error| error.to_string())
}

fn write_checkpoint(shard: &Shard, journal: &Journal<NodeDisk>) -> CheckResult {
    let mut payload = Vec::new();
    shard
        .freeze()
        .write(&mut |fact| write_checkpoint_fact(fact, &mut payload));
    let installed = journal.install_checkpoint(journal.freeze(SHARD), &[&payload]);
    installed.map_err(|error| error.to_string())?;
    Ok(())
}

impl Log for SingleLog<'_> {
    fn append(&mut self, fact: &Fact, references: u32) -> u64 {
        self.journal
            .append(self.shard, fact.class(), references, |out| fact.encode(out))
            .index
    }

    fn append_lazy(&mut self, fact: &Fact) -> u64 {
        self.append(fact, 0)
    }

    fn has_room(&self, _: u64) -> bool {
        true
    }

    fn release(&mut self, index: u64, count: u32) {
        self.journal.batch().release(self.shard, index, count);
    }

    fn retain_run(&mut self, first: u64, count: u64) {
        self.journal.batch().retain_run(self.shard, first, count);
    }
}
