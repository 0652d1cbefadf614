//! The commands that a connection has queued between `MULTI` and `EXEC`.

use bytes::Bytes;

/// An open transaction.
#[derive(Debug, Default)]
pub struct Transaction {
    commands: Vec<Queued>,
    argument_bytes: usize,
    is_aborted: bool,
}

/// A command that waits for `EXEC`.
#[derive(Debug)]
pub enum Queued {
    /// `PUBLISH`, with the channel and the payload.
    Publish(Bytes, Bytes),
    /// `ECHO`, or `PING` with a message.
    Echo(Bytes),
    /// `PING`
    Ping,
}

impl Transaction {
    /// Adds a command, unless the transaction is aborted. The error is the reply for the client.
    pub fn queue(&mut self, command: Queued, bytes_max: usize) -> Result<(), String> {
        // `EXEC` will fail anyway, so the command is accepted but not stored.
        if self.is_aborted {
            return Ok(());
        }
        self.argument_bytes += match &command {
            Queued::Publish(channel, payload) => channel.len() + payload.len(),
            Queued::Echo(message) => message.len(),
            Queued::Ping => 0,
        };
        if self.commands.len() == COMMANDS_MAX || self.argument_bytes > bytes_max {
            return Err(format!(
                "ERR transaction too large: the limits are {COMMANDS_MAX} commands and {bytes_max} \
                 bytes (mqtt_packet_bytes_max); split it, or pipeline without MULTI"
            ));
        }
        self.commands.push(command);
        Ok(())
    }

    /// Frees the commands and makes `EXEC` fail.
    pub fn abort(&mut self) {
        self.commands = Vec::new();
        self.argument_bytes = 0;
        self.is_aborted = true;
    }

    /// The commands in order; `None` if the transaction is aborted.
    pub fn commands(&self) -> Option<&[Queued]> {
        (!self.is_aborted).then_some(&self.commands)
    }

    /// The memory that the commands take.
    pub fn bytes(&self) -> usize {
        self.argument_bytes + size_of_val(self.commands.as_slice())
    }
}

/// The maximum number of commands in a transaction. `EXEC` keeps the virtual host locked while it
/// runs all of them.
const COMMANDS_MAX: usize = 10_000;
