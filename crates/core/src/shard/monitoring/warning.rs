//! Warnings about declarations and policies, which the I/O driver writes to the log.

use menzil_model::{Fact, Name, Table};

use super::Shard;
use crate::api::{Object, Warning};
use crate::arguments::{ArgumentTarget, misplaced_arguments};
use crate::shard::monitoring::Monitoring;

impl Shard {
    /// The warnings since the last call.
    pub fn take_warnings(&mut self) -> Vec<Warning> {
        self.monitoring.warnings.take_all()
    }
}

impl Monitoring {
    /// Warns about the parts of a new definition that have no effect.
    pub(crate) fn warn_of_ignored_arguments(&mut self, fact: &Fact) {
        for part in fact.parts() {
            if let Fact::QueueDeclared(queue) = part {
                let object = Object::Queue(queue.name.clone());
                self.warn_of_misplaced_arguments(ArgumentTarget::Queue, &queue.arguments, &object);
            } else if let Fact::ExchangeDeclared(exchange) = part {
                let object = Object::Exchange(exchange.name.clone());
                self.warn_of_misplaced_arguments(
                    ArgumentTarget::Exchange,
                    &exchange.arguments,
                    &object,
                );
            }
        }
    }

    pub(crate) fn warn_of_misplaced_arguments(
        &mut self,
        target: ArgumentTarget,
        arguments: &Table,
        object: &Object,
    ) {
        for argument in misplaced_arguments(target, arguments) {
            self.warnings.add(Warning::IgnoredArgument {
                object: object.clone(),
                argument: Name::truncated_from(argument),
            });
        }
    }
}
