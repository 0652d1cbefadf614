//! `MULTI`, `EXEC` and `DISCARD`.
//!
//! Invariant: `EXEC` waits only before its first command, so it can be executed again after a
//! wait, and all of its messages are routed under one lock of the shard.

use bytes::Bytes;
use menzil_core::Right;
use menzil_resp::{Command, Queued, Reply, Transaction, escape_for_display};

use super::{Executor, Stop, WaitReason, names};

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

    /// Checks a command, and adds it to the open transaction.
    pub(super) fn queue(&mut self, name: &[u8], command: Command<'_>) -> Result<(), Stop> {
        let queued = if let Command::Publish(channel, payload) = command {
            let topic = names::channel_topic(&self.client.service.config, channel)?;
            self.check_publish(&topic, payload)?;
            Queued::Publish(
                Bytes::copy_from_slice(&topic),
                Bytes::copy_from_slice(payload),
            )
        } else if let Command::Echo(message) | Command::Ping(Some(message)) = command {
            Queued::Echo(Bytes::copy_from_slice(message))
        } else if let Command::Ping(None) = command {
            Queued::Ping
        } else {
            return Err(Stop::Error(format!(
                "ERR Command '{}' not allowed inside a transaction: only PUBLISH, PING and ECHO are",
                escape_for_display(name)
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
        // There are no commands if an earlier error has aborted the transaction.
        let commands = transaction.commands().ok_or_else(|| EXECABORT.to_owned())?;
        match self.recheck_publishes(commands) {
            Ok(()) => self.execute_queued(commands),
            Err(Stop::Error(reason)) => {
                return Err(format!("EXECABORT Transaction discarded because of: {reason}").into());
            }
            Err(stop) => {
                // `EXEC` is executed again after the wait, so it still needs the transaction.
                self.client.transaction = Some(transaction);
                return Err(stop);
            }
        }
        Ok(())
    }

    /// Checks the queued publishes again, because permissions may have changed meanwhile.
    fn recheck_publishes(&mut self, commands: &[Queued]) -> Result<(), Stop> {
        let publishes = commands.iter().filter_map(|command| match command {
            Queued::Publish(topic, payload) => Some((topic, payload)),
            Queued::Echo(_) | Queued::Ping => None,
        });

        // Every topic is checked before the wait, so that one lookup answers them all.
        let mut awaits_backend = false;
        for (topic, _) in publishes.clone() {
            if self
                .client
                .access
                .is_permitted(Right::Write, topic)
                .is_none()
            {
                awaits_backend = true;
            }
        }
        if awaits_backend {
            return Err(Stop::Wait(WaitReason::Permissions));
        }
        for (topic, payload) in publishes {
            self.check_publish(topic, payload)?;
            self.check_unblocked(topic, payload)?;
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
