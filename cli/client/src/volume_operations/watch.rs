//! Watches and cancels one operation, through elections and the loss of the server that the kubeconfig names.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use copepod_api::volume_operations::{StoredOperation, cancellation_path};
use kube_core::params::ListParams;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::{
    client::{Api, Client, ObjectResult},
    error::{CliError, CliResult, ErrorContext},
    output::{plain, text},
    server_limits::ServerLimits,
};

/// How long a request or a watch may be silent before it is made again. A server that has lost power closes no
/// connection.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the command keeps trying to reach a server. An election takes seconds, and a restart less than a minute.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

const DELETED_HINT: &str = "until an upgrade is finalized, a new leader deletes all operations; check \
                            `copepod volume list`, and run the command again if necessary";

pub struct OperationWatch {
    /// The first one is in use, and moves to the end when it fails.
    servers: VecDeque<Client>,
    namespace: String,
    name: String,
}

#[derive(Clone, Copy)]
enum WatchRequest {
    Read,
    Cancel,
}

impl OperationWatch {
    pub fn new(client: &Client, namespace: &str, name: &str) -> OperationWatch {
        // Failover alone would stay with a server that accepts connections but has lost its leader.
        let mut servers = VecDeque::from([client.without_failover()]);
        servers.extend(client.fallbacks());

        OperationWatch { servers, namespace: namespace.to_owned(), name: name.to_owned() }
    }

    /// Passes each state of the operation to `is_reached`. Returns the first that it accepts, or else the last.
    pub async fn until(&mut self, mut is_reached: impl FnMut(&StoredOperation) -> bool) -> CliResult<StoredOperation> {
        let selectors = ListParams::default().fields(&format!("metadata.name={}", self.name));
        loop {
            let mut object = self.request(WatchRequest::Read).await?;
            let api = operations(&self.servers[0], &self.namespace);
            let mut changes = api.watch(&selectors, text(&object["metadata"]["resourceVersion"]));

            loop {
                let operation: StoredOperation = serde_json::from_value(object).context("the volume operation")?;
                if is_reached(&operation) || operation.status.phase.has_ended() {
                    return Ok(operation);
                }
                match timeout(SILENCE_TIMEOUT, changes.next()).await {
                    Ok(Ok((changed, true))) => object = changed,
                    Ok(_) => break sleep(RETRY_INTERVAL).await,
                    Err(_) => break self.check_leader().await?,
                }
            }
        }
    }

    /// Asks to cancel the operation. Returns it once it has ended, or has gone too far to be cancelled.
    pub async fn cancel(&mut self) -> CliResult<StoredOperation> {
        if let Err(refusal) = self.request(WatchRequest::Cancel).await {
            let Ok(Ok(Ok(object))) = timeout(SILENCE_TIMEOUT, self.send(WatchRequest::Read)).await else {
                return Err(refusal);
            };
            let operation: StoredOperation = serde_json::from_value(object).context("the volume operation")?;
            return if operation.can_be_cancelled() { Err(refusal) } else { Ok(operation) };
        }
        self.until(|operation| !operation.can_be_cancelled()).await
    }

    /// Sends a request, and tries one server after the other while they are unavailable.
    async fn request(&mut self, request: WatchRequest) -> CliResult<Value> {
        let first_try = Instant::now();
        let mut has_warned = false;
        loop {
            let why = match timeout(SILENCE_TIMEOUT, self.send(request)).await {
                Ok(Ok(Ok(answer))) => return Ok(answer),
                Ok(Ok(Err(status))) if status.code() == 404 && matches!(request, WatchRequest::Read) => {
                    return Err(CliError::new(format!("volumeoperation/{} was deleted", self.name)).hint(DELETED_HINT));
                }
                Ok(Ok(Err(status))) if status.code() < 500 && status.code() != 429 => return Err(status.into()),
                Ok(Ok(Err(status))) => status.message().to_owned(),
                Ok(Err(error)) => error.message,
                Err(_) => "the server does not answer".to_owned(),
            };

            if first_try.elapsed() > OUTAGE_TIMEOUT {
                let error = CliError::new(format!("lost track of volumeoperation/{}: {why}", self.name));
                return Err(error.hint(format!("it continues while a server leads; {}", outcome_hint(&self.namespace))));
            }
            if !has_warned {
                let seconds = OUTAGE_TIMEOUT.as_secs();
                eprintln!("warning: volumeoperation/{}: {}; retrying for {seconds} s", self.name, plain(&why));
                has_warned = true;
            }
            self.servers.rotate_left(1);
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn send(&self, request: WatchRequest) -> CliResult<ObjectResult> {
        let client = &self.servers[0];
        match request {
            WatchRequest::Read => operations(client, &self.namespace).get(&self.name).await,
            WatchRequest::Cancel => client.post(&cancellation_path(&self.namespace, &self.name), &json!({})).await,
        }
    }

    /// Fails if a server of an earlier version has become the leader, as it may during an upgrade.
    async fn check_leader(&self) -> CliResult {
        if let Ok(Ok(Some(limits))) = timeout(SILENCE_TIMEOUT, ServerLimits::of(&self.servers[0])).await
            && !limits.drains_nodes
        {
            let name = &self.name;
            return Err(CliError::new(format!("the new leader is too old to continue volumeoperation/{name}"))
                .hint(format!("finish the upgrade; then {}", outcome_hint(&self.namespace))));
        }
        Ok(())
    }
}

/// Returns whether the leader carries out stored operations. They came with the drain controller, in version 0.4.0.
pub async fn is_supported(client: &Client) -> CliResult<bool> {
    Ok(ServerLimits::of(client).await?.is_some_and(|limits| limits.drains_nodes))
}

pub(super) fn operations<'a>(client: &'a Client, namespace: &str) -> Api<'a> {
    client.custom_api(["copepod.io", "v1", "VolumeOperation", "volumeoperations"], Some(namespace))
}

pub(super) fn outcome_hint(namespace: &str) -> String {
    format!("`copepod get volumeoperations -n {namespace}` shows its progress and outcome")
}
