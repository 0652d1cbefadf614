//! `MULTI`, `EXEC` and `DISCARD`.
//!
//! Invariant: `EXEC` waits only before its first command, so it can be executed again after a
//! wait, and all of its messages are routed under one lock of the shard.

use bytes::Bytes;
use menzil_core::Right;
use menzil_resp::{Command, Queued, Reply, Transaction, shown};

use super::{Executor, Stop, Wait, names};

impl Executor<'_> {
    pub(super) fn multi(&mut self) {
        if self.client.transaction.is_some() {
            // As in Redis, this error does not abort the transaction.
            self.reply(Reply::Error("ERR MULTI calls can not be nested"));
        } else {
            self.client.transaction = Some(Transaction::default());
            self.reply(Reply::OK);
        }
    }

    pub(super) fn discard(&mut self) {
        let reply = match self.client.transaction.take() {
            Some(_) => Reply::OK,
            None => Reply::Error("ERR DISCARD without MULTI"),
        };
        self.reply(reply);
    }

    pub(super) fn queue(&mut self, name: &[u8], command: Command<'_>) -> Result<(), Stop> {
        let copy = Bytes::copy_from_slice;
        let queued = if let Command::Publish(channel, payload) = command {
            let topic = names::topic(&self.client.service.config, channel)?;
            self.check_publish(&topic, payload)?;
            Queued::Publish(copy(&topic), copy(payload))
        } else if let Command::Echo(message) | Command::Ping(Some(message)) = command {
            Queued::Echo(copy(message))
        } else if let Command::Ping(None) = command {
            Queued::Ping
        } else {
            return Err(Stop::Error(format!(
                "ERR Command '{}' not allowed inside a transaction: only PUBLISH, PING and ECHO are",
                shown(name)
            )));
        };
        let bytes_max = self.request_bytes_max();
        if let Some(transaction) = &mut self.client.transaction {
            transaction.queue(queued, bytes_max)?;
        }
        self.reply(Reply::Status("QUEUED"));
        Ok(())
    }

    pub(super) fn exec(&mut self) -> Result<(), Stop> {
        let Some(transaction) = self.client.transaction.take() else {
            return Err("ERR EXEC without MULTI".to_owned().into());
        };
        let commands = transaction.commands().ok_or_else(|| EXECABORT.to_owned())?;
        match self.check_again(commands) {
            Ok(()) => self.execute_queued(commands),
            Err(Stop::Error(why)) => {
                return Err(format!("EXECABORT Transaction discarded because of: {why}").into());
            }
            Err(stop) => {
                self.client.transaction = Some(transaction);
                return Err(stop);
            }
        }
        Ok(())
    }

    /// Permissions may have changed since the commands were queued.
    fn check_again(&mut self, commands: &[Queued]) -> Result<(), Stop> {
        let publishes = commands.iter().filter_map(|command| match command {
            Queued::Publish(topic, payload) => Some((topic, payload)),
            Queued::Echo(_) | Queued::Ping => None,
        });
        // Counting asks every question, so that one wait answers them all.
        let access = &mut self.client.access;
        let answers = publishes
            .clone()
            .map(|(topic, _)| access.is_permitted(Right::Write, topic));
        if answers.filter(Option::is_none).count() > 0 {
            return Err(Stop::Wait(Wait::Permissions));
        }
        for (topic, payload) in publishes {
            self.check_publish(topic, payload)?;
            self.check_alarms()?;
        }
        Ok(())
    }

    fn execute_queued(&mut self, commands: &[Queued]) {
        self.batch
            .send(|outbound| outbound.resp().map(|resp| resp.begin_array(commands.len())));
        for command in commands {
            match command {
                Queued::Publish(topic, payload) => self.publish(topic, payload),
                Queued::Echo(message) => self.reply(Reply::Bulk(message)),
                Queued::Ping => self.reply(Reply::Status("PONG")),
            }
        }
    }
}

const EXECABORT: &str = "EXECABORT Transaction discarded because of previous errors.";
