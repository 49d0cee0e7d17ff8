//! Waits for the PVCs that an undo gives their previous files. The leader does that after the transaction, and may fail.

use std::time::{Duration, Instant};

use copepod_api::volume_state::ClaimMarks;
use k8s_openapi::api::core::v1::{Event, PersistentVolumeClaim};
use kube_core::params::ListParams;
use serde_json::Value;

use crate::{
    connection::Client,
    error::CliResult,
    follow::Wait,
    output::{list, printable, text},
};

/// The pods of a PVC stop first, which takes up to 30 s unless they ask for more.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Whether a step of an undo makes a PVC ask for its previous files.
pub fn asks_for_files(step: &Value) -> bool {
    let adds_annotation = |operation: &Value| {
        let path = operation["path"].as_str().unwrap_or_default();
        operation["op"] == "add" && ClaimMarks::is_adoption_patch(path, &operation["value"])
    };
    step["plural"] == "persistentvolumeclaims"
        && (is_waiting(&step["create"]) || list(&step["jsonPatch"]).iter().any(adds_annotation))
}

fn is_waiting(claim: &Value) -> bool {
    ClaimMarks::of(claim).adopts.is_some()
}

pub struct AwaitedAdoption<'a> {
    client: &'a Client,
    namespace: &'a str,
    name: &'a str,
    /// The events of attempts before this undo.
    earlier_failures: Vec<Value>,
}

impl<'a> AwaitedAdoption<'a> {
    /// Call this before the transaction.
    pub async fn of(client: &'a Client, step: &'a Value) -> AwaitedAdoption<'a> {
        let (namespace, name) = (text(&step["namespace"]), text(&step["name"]));
        let adoption = AwaitedAdoption { client, namespace, name, earlier_failures: Vec::new() };
        AwaitedAdoption { earlier_failures: adoption.failures().await.unwrap_or_default(), ..adoption }
    }

    /// Returns whether the PVC has its files, and warns if that is still open. Fails if the leader has given up.
    pub async fn until_done(&self, began: Instant) -> Result<bool, String> {
        let AwaitedAdoption { namespace, name, .. } = self;
        let mut wait = Wait::new(self.client, format!("PVC {name}"));
        let why = loop {
            match wait.poll(async |_| self.look().await).await {
                Ok((false, None)) => return Ok(true),
                Ok((false, Some(failure))) => {
                    return Err(format!("PVC {name} did not get its previous files: {failure}"));
                }
                Ok((true, Some(failure))) => break failure,
                Ok((true, None)) if began.elapsed() > WAIT_MAX => break "the adoption is still in progress".to_owned(),
                Ok((true, None)) => (),
                Err(_) => break "it or its events cannot be read".to_owned(),
            }
        };
        eprintln!(
            "warning: PVC {name} may not have its previous files yet: {why}; see `copepod describe pvc/{name} -n {namespace}`"
        );
        Ok(false)
    }

    /// Whether the PVC still asks for its files, and why an attempt has failed. The leader gives up in one transaction,
    /// which changes both. So the PVC is read before and after the events.
    async fn look(&self) -> CliResult<(bool, Option<String>)> {
        let claims = self.client.api::<PersistentVolumeClaim>(self.namespace);
        let was_waiting = is_waiting(&claims.get(self.name).await??);
        let failures = self.failures().await?;
        Ok(match failures.iter().find(|event| !self.earlier_failures.contains(event)) {
            Some(event) => (is_waiting(&claims.get(self.name).await??), Some(printable(&event["message"]))),
            None => (was_waiting, None),
        })
    }

    async fn failures(&self) -> CliResult<Vec<Value>> {
        let fields = format!("involvedObject.name={},reason=FailedAdoption", self.name);
        self.client.api::<Event>(self.namespace).list(ListParams::default().fields(&fields)).await
    }
}
