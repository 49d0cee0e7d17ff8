//! Reads what the cluster still has of a machine that is being retired.

use copepod_api::{
    FromJson, Meta,
    drain::{self, DrainRequest, DrainState, DrainStatus},
    json::{at, list_at, text_at},
    persistent_volumes,
    pushed_images::PushedImage,
    volume_copies::CopyQuery,
};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use kube_core::params::ListParams;
use serde::Deserialize;
use serde_json::Value;

use super::{
    addresses,
    data::DataOnMachine,
    identity::RetiringMachine,
    steps::{EvacuationPhase, RetirementState, RetiringNode, RetiringServer},
};
use crate::{
    cluster::{
        quorum::{self, VoterState},
        workloads::is_ready,
    },
    connection::Client,
    error::{CliResult, ErrorContext},
    verbs::drain::preview::named,
    volumes::{volume_copies, volume_moves},
};

/// The key of the taint that stops the pods of DaemonSets just before their Node is deleted.
pub const RETIRING_TAINT: &str = "copepod.io/retiring";

#[derive(Default)]
pub struct RetirementObservation {
    pub state: RetirementState,
    pub node: Option<Value>,
    /// The pods on that node.
    pub pods: Vec<Value>,
    pub other_nodes: Vec<Value>,
}

pub async fn observe(client: &Client, machine: &RetiringMachine) -> CliResult<RetirementObservation> {
    let mut observed = RetirementObservation::default();
    observed.read_servers(client, machine).await?;

    for node in client.api::<Node>(None).all().await? {
        if machine.node.as_ref().is_some_and(|own| own.is(&node)) {
            observed.node = Some(node);
        } else {
            observed.other_nodes.push(node);
        }
    }
    observed.state.n_other_nodes = observed.other_nodes.len();
    observed.state.data.unique.clone_from(&machine.unique_files);

    if let Some(own) = &machine.node {
        observed.read_node(client).await?;
        observed.read_copies(client, &own.name).await?;
    }
    Ok(observed)
}

pub fn has_owner(object: &Value, kind: &str) -> bool {
    list_at(object, "metadata.ownerReferences").iter().any(|owner| owner["kind"] == kind)
}

impl RetirementObservation {
    async fn read_servers(&mut self, client: &Client, machine: &RetiringMachine) -> CliResult {
        let status = quorum::server_status(client).await?;
        let members = list_at(&status, "members");

        for (member, answer) in members.iter().zip(quorum::ask_members(client, members).await) {
            let name = text_at(member, "name").to_owned();
            let vote = (member["learner"] != true).then(|| VoterState::of(answer.as_ref()));
            if machine.server.as_ref().is_some_and(|own| own.is(member)) {
                let is_leader = text_at(&status, "leader.name") == name;
                self.state.server = Some(RetiringServer { name, is_leader, vote });
            } else {
                self.state.other_servers.push(name);
                self.state.other_voters.extend(vote);
            }
        }
        Ok(())
    }

    async fn read_node(&mut self, client: &Client) -> CliResult {
        let Some(node) = &self.node else { return Ok(()) };
        let name = text_at(node, "metadata.name");

        self.pods =
            client.api::<Pod>(None).list(ListParams::default().fields(&format!("spec.nodeName={name}"))).await?;
        let has_volumes = read_volumes(client, name, &mut self.state.data).await?;
        self.state.node = Some(RetiringNode {
            name: name.to_owned(),
            is_ready: is_ready(node),
            drain: drain_phase(node, has_volumes)?,
            withdrawal: addresses::remaining_withdrawal(client, node).await?,
            has_daemon_pods: self.pods.iter().any(is_stopped_by_taint),
        });
        Ok(())
    }

    async fn read_copies(&mut self, client: &Client, name: &str) -> CliResult {
        let mut ready = Vec::new();
        let mut open = Vec::new();
        for node in self.other_nodes.iter().filter(|node| is_ready(node)) {
            ready.push(text_at(node, "metadata.name"));
            if node["spec"]["unschedulable"] != true {
                open.push(text_at(node, "metadata.name"));
            }
        }

        if self.node.is_some() {
            let report = volume_copies::report(client, &CopyQuery::default()).await?;
            self.state.data.add_copies(name, &report, &open);
        }

        if self.node.is_some() && open.is_empty() {
            self.state.cordoned_targets = ready.iter().copied().map(str::to_owned).collect();
        }

        let can_copy = self.node.is_some() && !open.is_empty();
        for object in client.custom_api(["copepod.io", "v1", "PushedImage", "pushedimages"], None).all().await? {
            let image = PushedImage::deserialize(&object).context(format!("PushedImage {}", named(&object)))?;
            self.state.data.add_image(name, text_at(&object, "metadata.namespace"), &image, &ready, can_copy);
        }
        Ok(())
    }
}

/// Records the volumes that no move takes along, and returns whether the node has any bound local volume.
async fn read_volumes(client: &Client, node: &str, data: &mut DataOnMachine) -> CliResult<bool> {
    let immovable = volume_moves::immovable(client, &[node.to_owned()]).await?;
    data.unique.extend(immovable.into_iter().map(|(what, _)| what));

    let mut bound = Vec::new();
    for volume in client.api::<PersistentVolume>(None).all().await? {
        let spec = PersistentVolume::from_value(&volume).context("a PV")?.spec.unwrap_or_default();
        let is_here = persistent_volumes::local(&spec).is_some_and(|(own, _)| own == node);
        if is_here && text_at(&volume, "status.phase") == "Bound" {
            bound.push(text_at(&volume, "metadata.name").to_owned());
        }
    }

    for claim in client.api::<PersistentVolumeClaim>(None).all().await? {
        let is_deleted = !at(&claim, "metadata.deletionTimestamp").is_null() && !has_owner(&claim, "Pod");
        if is_deleted && bound.iter().any(|name| name == text_at(&claim, "spec.volumeName")) {
            data.unique.push(format!("PVC {}, which was deleted but is still in use", named(&claim)));
        }
    }
    Ok(!bound.is_empty())
}

fn drain_phase(node: &Value, has_volumes: bool) -> CliResult<EvacuationPhase> {
    let meta = Meta::deserialize(&node["metadata"]).context("the Node's metadata")?;
    if node["spec"]["unschedulable"] != true {
        return Ok(EvacuationPhase::Needed);
    }
    if drain::is_in_progress(&meta) {
        return Ok(EvacuationPhase::Running);
    }

    let finished = DrainStatus::current(&meta).filter(|status| status.state == DrainState::Drained);
    let request = finished.and_then(|status| serde_json::from_str::<DrainRequest>(&status.request).ok());
    let is_complete = !has_volumes && request.is_some_and(|request| request.pod_selector.is_none());
    Ok(if is_complete { EvacuationPhase::Done } else { EvacuationPhase::Needed })
}

fn is_stopped_by_taint(pod: &Value) -> bool {
    let tolerates = list_at(pod, "spec.tolerations").iter().any(|toleration| {
        matches!(text_at(toleration, "key"), "" | RETIRING_TAINT)
            && matches!(text_at(toleration, "effect"), "" | "NoExecute")
    });
    has_owner(pod, "DaemonSet") && !tolerates
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn drained(request: &DrainRequest) -> Value {
        let status = json!({
            "request": json!(request).to_string(), "started": "2027-01-01T00:00:00Z", "state": {"phase": "Drained"},
        });
        let mut node = request.to_patch();
        node["metadata"]["annotations"][drain::STATUS_ANNOTATION] = json!(status.to_string());
        node
    }

    #[test]
    fn an_earlier_drain_counts_only_if_it_left_no_pods_or_volumes() {
        let whole = DrainRequest::default();
        let partial = DrainRequest { pod_selector: Some("app=web".to_owned()), ..DrainRequest::default() };

        assert_eq!(drain_phase(&whole.to_patch(), false).unwrap(), EvacuationPhase::Running);
        assert_eq!(drain_phase(&drained(&whole), false).unwrap(), EvacuationPhase::Done);
        assert_eq!(drain_phase(&drained(&whole), true).unwrap(), EvacuationPhase::Needed);
        assert_eq!(drain_phase(&drained(&partial), false).unwrap(), EvacuationPhase::Needed);
    }
}
