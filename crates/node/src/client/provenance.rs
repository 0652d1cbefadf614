//! Checks that a user may put a message into a queue with the exchange, routing key and `user_id`
//! that it has. Consumers trust them, so this needs the rights of the message's publisher.

use menzil_core::LastDeath;
use menzil_model::{Message, Properties};

use super::replay::as_publish;
use super::{Client, ClientError};

impl Client {
    pub(super) async fn check_provenance(&mut self, message: &Message) -> Result<(), ClientError> {
        let key = self.key;
        if Properties::of_stored(message.properties())
            .user_id
            .is_some()
        {
            self.shard
                .inspect(|shard| shard.authorize_user_id(key, message))
                .map_err(|refusal| self.refused(&refusal))?;
        }
        if self.may_use_any_key(message.exchange()) {
            return Ok(());
        }
        self.check_permission(as_publish(message)).await
    }

    /// As [`Client::check_provenance`], and also checks each origin in a dead letter's history. A
    /// replay could later return the copy to such an origin without a check.
    pub(super) async fn check_provenance_of_copy(
        &mut self,
        message: &Message,
    ) -> Result<(), ClientError> {
        self.check_provenance(message).await?;
        let deaths: Vec<_> = LastDeath::all_entries(message).collect();
        for death in deaths {
            if !death.is_from_client && !self.may_use_any_key(death.exchange) {
                self.check_provenance(&death.restore(message)).await?;
                tokio::task::consume_budget().await;
            }
        }
        Ok(())
    }

    fn may_use_any_key(&mut self, exchange: &[u8]) -> bool {
        self.permissions
            .as_mut()
            .is_none_or(|permissions| permissions.allows_any_routing_key(exchange))
    }
}
