//! Asks the servers how full disks and volumes are.

use std::{collections::BTreeMap, time::Duration};

use copepod_api::{json, percent_encoding::encode};
use copepod_problems::MachineDisks;

use crate::{
    connection::Client,
    error::{CliError, CliResult, ErrorContext, refused_by_endpoint},
};

/// How long a listing of PVCs waits for their sizes.
const CLAIMS_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a listing of nodes waits for their free space, which the leader has in its memory.
const SPACE_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the disks of all machines. Measuring what uses them may take a few seconds.
pub async fn of_machines(client: &Client, with_consumers: bool) -> CliResult<Vec<MachineDisks>> {
    let show = if with_consumers { "consumers" } else { "space" };
    let mut answer = match client.get(&format!("/copepod/v1/disks?show={show}")).await? {
        Ok(answer) => answer,
        Err(status) if status.code() == 403 => {
            return Err(CliError::from(status).hint("`copepod get pvc` shows how much your volumes use"));
        }
        Err(status) => return Err(refused_by_endpoint(&status)),
    };

    serde_json::from_value(json::take(&mut answer, "machines")).context("invalid report of the disks")
}

/// Returns how full the disks are, or nothing if no leader answers in time or the servers do not report disks.
pub async fn space_of_machines(client: &Client) -> Vec<MachineDisks> {
    match tokio::time::timeout(SPACE_TIMEOUT, of_machines(client, false)).await {
        Ok(Ok(machines)) => machines,
        _ => Vec::new(),
    }
}

/// Returns the bytes that local volumes use, by `NAMESPACE/NAME` of their PVCs, or `None` if no server says.
///
/// An empty namespace stands for all.
pub async fn of_claims(client: &Client, namespace: &str) -> Option<BTreeMap<String, u64>> {
    let path = format!("/copepod/v1/disks?show=claims&namespace={}", encode(namespace));
    let mut answer = tokio::time::timeout(CLAIMS_TIMEOUT, client.get(&path)).await.ok()?.ok()?.ok()?;

    serde_json::from_value(json::take(&mut answer, "claims")).ok()
}

/// Formats bytes as one word that is also a quantity: `1.5Gi`.
pub fn size_cell(bytes: u64) -> String {
    for (unit, shift) in [("Ti", 40), ("Gi", 30), ("Mi", 20), ("Ki", 10)] {
        if bytes >> shift > 0 {
            return format!("{:.1}{unit}", bytes as f64 / (1_u64 << shift) as f64);
        }
    }
    bytes.to_string()
}
