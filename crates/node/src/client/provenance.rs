//! Checks that a user may put a message into a queue with the exchange, routing key and `user_id`
//! that it has. Consumers trust them, so this needs the rights of the message's publisher.

use menzil_core::LastDeath;
use menzil_model::{Message, Properties};

use super::replay::as_publish;
use super::{Client, Failure};

impl Client {
    pub(super) async fn check_provenance(&mut self, message: &Message) -> Result<(), Failure> {
        let key = self.key;
        if Properties::of_stored(message.properties())
            .user_id
            .is_some()
        {
            self.shard
                .inspect(|shard| shard.permit_user_id(key, message))
                .map_err(|refusal| self.refused(&refusal))?;
        }
        if self
            .guard
            .as_mut()
            .is_none_or(|guard| guard.is_open(message.exchange()))
        {
            return Ok(());
        }
        self.if_permitted(as_publish(message), |_, _, _| ()).await
    }

    /// Also checks the origin of a dead letter, with which a replay would return each copy unchecked.
    pub(super) async fn check_provenance_of_copy(
        &mut self,
        message: &Message,
    ) -> Result<(), Failure> {
        self.check_provenance(message).await?;
        if self.guard.is_some()
            && let Some(death) = LastDeath::of(message)
            && !death.is_from_client
        {
            self.check_provenance(&death.restore(message)).await?;
        }
        Ok(())
    }
}
