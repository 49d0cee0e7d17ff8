//! Asks the servers what the failure of a node would lead to.

use std::time::Duration;

use copepod_api::{
    hazards::{Hazard, HazardKind},
    json::list_at,
    percent_encoding::encode,
};
use copepod_problems::{LossReport, NodeLoss};
use k8s_openapi::api::core::v1::Node;
use kube_core::params::DeleteParams;
use serde_json::Value;

use crate::{
    connection::Client,
    consent::{Consent, ConsentMode},
    error::{CliResult, ErrorContext, refused_by_endpoint},
    output::plain,
};

const PATH: &str = "/copepod/v1/node-loss";

/// How long a listing waits for the last rehearsal, which the leader has in its memory.
const LATEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the last rehearsal of all nodes, or `None` if no leader answers in time or the servers do not rehearse.
pub async fn latest(client: &Client) -> Option<LossReport> {
    let answer = tokio::time::timeout(LATEST_TIMEOUT, client.get(PATH)).await.ok()?.ok()?.ok()?;
    serde_json::from_value(answer).ok()
}

/// Rehearses the failure of one node now.
pub async fn rehearse(client: &Client, node: &str) -> CliResult<NodeLoss> {
    let answer = client.get(&format!("{PATH}?name={}", encode(node))).await?;
    let answer = answer.map_err(|status| refused_by_endpoint(&status))?;

    // The report leaves out a node on which the user may read nothing.
    let mut report: LossReport = serde_json::from_value(answer).context("invalid report of the rehearsal")?;
    Ok(report.nodes.pop().unwrap_or_else(|| NodeLoss { node: node.to_owned(), ..NodeLoss::default() }))
}

/// Returns the hazards of these kinds that the deletion of a node has, from a dry run.
pub async fn deletion_hazards(client: &Client, node: &str, kinds: &[HazardKind]) -> CliResult<Vec<Hazard>> {
    let preview = client.with_consent(&Consent::of(Vec::new(), ConsentMode::Plan));
    preview.api::<Node>(None).delete(node, &DeleteParams::default().dry_run()).await??;

    let mut hazards = preview.consent().unaccepted();
    hazards.retain(|hazard| kinds.iter().any(|kind| hazard.id.is_of(*kind)));
    Ok(hazards)
}

/// The risks that a transaction adds, from the response to an apply or a plan.
pub fn warnings(answer: &Value) -> Vec<String> {
    list_at(answer, "lossWarnings").iter().filter_map(Value::as_str).map(plain).collect()
}
