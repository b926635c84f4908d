//! Keeps strangers away from a starting node's port and files.

use std::sync::Arc;

use super::{blocking, setting};
use crate::{Builder, StartError, StateMachine, storage::permissions};

impl<S: StateMachine> Builder<S> {
    /// Rejects a listener that would admit anyone, and makes the files of an earlier release private.
    pub(super) async fn limit_exposure(&mut self) -> Result<(), StartError> {
        if self.transport.is_none() {
            let own = self.bootstrap.iter().find(|(id, _)| *id == self.config.id.get());
            let listen = self.listen.as_ref().or(own.map(|(_, address)| address));
            let addresses = Vec::from_iter(listen.into_iter().chain(&self.also_listen).cloned());
            self.connector.check_exposure(&addresses).await.map_err(setting)?;
        }
        // The default log does this when it opens.
        if let Some(dir) = self.data_dir.clone().filter(|_| self.log_store.is_some()) {
            let disk = Arc::clone(&self.disk);
            blocking(move || permissions::restrict_without_log(&*disk, &dir)).await?;
        }
        Ok(())
    }
}
