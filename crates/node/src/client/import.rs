//! Imports messages one at a time, so that each has its own outcome.

use menzil_core::{ImportTarget, ImportedLine, Publish, Refusal, Request, TransferError};
use menzil_model::text_of;

use super::{Client, ClientError, RETRY_AFTER, STOPPING};
use crate::resources::alarms::IgnoredAlarm;

/// Why a message was not imported.
pub enum ImportError {
    /// The message is invalid, or the user may not publish it.
    Refused(String),
    Destination(TransferError),
    /// The same import may succeed later.
    Unavailable(String),
}

impl From<ClientError> for ImportError {
    fn from(failure: ClientError) -> Self {
        match failure {
            ClientError::Refused(violation) => Self::Refused(text_of(&violation.detail)),
            ClientError::Unavailable(reason) => Self::Unavailable(reason.to_owned()),
            ClientError::Blocked(reason) => Self::Unavailable(reason.to_string()),
        }
    }
}

impl Client {
    /// Imports one message, which is encoded as [`menzil_core::import`] describes. It retries while
    /// the destination is full and its consumers may soon free space. The caller must sync the log
    /// before it reports the result.
    ///
    /// All messages of one request share `target.step`, which identifies the import, and the
    /// counter `wait_count`, which limits their retries.
    pub async fn import(
        &mut self,
        publish: Publish,
        target: ImportTarget,
        wait_count: &mut u32,
    ) -> Result<ImportedLine, ImportError> {
        loop {
            let outcome = self.try_import(&publish, target).await;
            let Err(ImportError::Destination(error)) = outcome else {
                return outcome;
            };
            let should_retry = self.wait_for_consumers(error, wait_count).await;
            if !should_retry {
                return outcome;
            }
        }
    }

    async fn try_import(
        &mut self,
        publish: &Publish,
        target: ImportTarget,
    ) -> Result<ImportedLine, ImportError> {
        self.wait_until_publishable().await?;
        self.check_unblocked(publish).await?;
        let key = self.key;
        let request = Request::Publish(publish.clone());
        let imported = self.if_permitted(request, |_, batch, flush_list| {
            batch.execute_import(key, &publish.borrowed(), target, flush_list)
        });
        match imported.await? {
            Ok(line) => Ok(line),
            Err(Refusal::Destination { error, .. }) => Err(ImportError::Destination(error)),
            Err(Refusal::NotFound(_)) => {
                Err(ImportError::Destination(TransferError::TargetDeleted))
            }
            Err(refusal) => Err(self.refused(&refusal).into()),
        }
    }

    async fn wait_until_publishable(&self) -> Result<(), ClientError> {
        // Yield to other tasks now and then, because the loop may never have to wait.
        tokio::task::consume_budget().await;
        loop {
            if *self.node.stopping.borrow() {
                return Err(STOPPING);
            }
            if self
                .publish_credit(IgnoredAlarm::None)
                .map_err(ClientError::Unavailable)?
                > 0
            {
                return Ok(());
            }
            self.node.sleep(RETRY_AFTER).await;
        }
    }
}
