//! Watches and cancels one operation, through elections and the loss of the server that the kubeconfig names.

use copepod_api::volume_operations::{StoredOperation, cancellation_path};
use serde::Deserialize;
use serde_json::json;

use crate::{
    connection::{Api, Client},
    error::{CliError, CliResult, ErrorContext},
    follow::{Wait, Watched},
};

const DELETED_HINT: &str = "check `copepod volume list`, and run the command again if necessary";

pub struct OperationWatch {
    wait: Wait,
    namespace: String,
    name: String,
}

impl OperationWatch {
    pub fn new(client: &Client, namespace: &str, name: &str) -> OperationWatch {
        let hint = format!("it continues while a server leads; {}", outcome_hint(namespace));
        let wait = Wait::new(client, format!("volumeoperation/{name}")).hint(hint);
        OperationWatch { wait, namespace: namespace.to_owned(), name: name.to_owned() }
    }

    /// Passes each state of the operation to `is_reached`. Returns the first that it accepts, or else the last.
    pub async fn until(&mut self, mut is_reached: impl FnMut(&StoredOperation) -> bool) -> CliResult<StoredOperation> {
        let client = self.wait.server().clone();
        let mut watched = Watched::object(operations(&client, &self.namespace), &self.name);
        loop {
            self.wait.next([&mut watched]).await?;
            let Some(object) = watched.find() else {
                return Err(CliError::new(format!("volumeoperation/{} was deleted", self.name)).hint(DELETED_HINT));
            };

            let operation = StoredOperation::deserialize(object).context("the volume operation")?;
            if is_reached(&operation) || operation.status.phase.has_ended() {
                return Ok(operation);
            }
        }
    }

    /// Asks to cancel the operation. Returns it once it has ended, or has gone too far to be cancelled.
    pub async fn cancel(&mut self) -> CliResult<StoredOperation> {
        let path = cancellation_path(&self.namespace, &self.name);
        match self.wait.request(async |server| Ok(server.post(&path, &json!({})).await??)).await {
            Ok(_) => self.until(|operation| !operation.can_be_cancelled()).await,
            Err(error) if error.is_unavailable() => Err(error),
            Err(refusal) => self.until(|_| true).await.ok().filter(|it| !it.can_be_cancelled()).ok_or(refusal),
        }
    }
}

pub(super) fn operations<'a>(client: &'a Client, namespace: &str) -> Api<'a> {
    client.custom_api(["copepod.io", "v1", "VolumeOperation", "volumeoperations"], Some(namespace))
}

pub(super) fn outcome_hint(namespace: &str) -> String {
    format!("`copepod get volumeoperations -n {namespace}` shows its progress and outcome")
}
