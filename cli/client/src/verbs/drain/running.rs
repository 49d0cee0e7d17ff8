//! Decides whether a command follows or replaces the drains that are already in progress on its nodes.

use copepod_api::{
    Meta,
    drain::{DrainRequest, DrainState, DrainStatus, REQUEST_ANNOTATION},
};
use serde::Deserialize;
use serde_json::Value;

use crate::error::{CliError, CliResult, ErrorContext};

#[derive(Default)]
pub struct RunningDrains {
    /// All nodes of the command.
    pub names: Vec<String>,
    /// The requests that are in progress on them.
    in_progress: Vec<DrainRequest>,
    /// The requests that have succeeded.
    drained: Vec<DrainRequest>,
    /// A node whose volumes are being moved.
    moving_volumes: Option<String>,
}

impl RunningDrains {
    pub fn of(nodes: &[Value]) -> CliResult<RunningDrains> {
        let mut running = RunningDrains::default();
        for node in nodes {
            let name = node["metadata"]["name"].as_str().unwrap_or_default();
            running.names.push(name.to_owned());

            let meta = Meta::deserialize(&node["metadata"]).context("the Node's metadata")?;
            let request = meta.annotations.get(REQUEST_ANNOTATION).filter(|_| node["spec"]["unschedulable"] == true);
            let Some(request) = request.and_then(|text| serde_json::from_str(text).ok()) else { continue };

            match DrainStatus::current(&meta).map(|status| status.state) {
                Some(DrainState::Failed { .. }) => {}
                Some(DrainState::Drained) => running.drained.push(request),
                Some(DrainState::MovingPods) | None => running.in_progress.push(request),
                Some(DrainState::MovingVolumes) => {
                    running.in_progress.push(request);
                    running.moving_volumes = Some(name.to_owned());
                }
            }
        }
        Ok(running)
    }

    /// Whether drains in progress cover every node, and do all that this request asks for. A node that has finished
    /// counts only as part of such a drain, because it may have got new pods since an earlier one.
    pub fn fulfil(&self, wanted: &DrainRequest) -> bool {
        let n_finished = self.drained.iter().filter(|request| self.in_progress.contains(request)).count();
        let covers_all_nodes = self.in_progress.len() + n_finished == self.names.len();
        covers_all_nodes && self.in_progress.iter().all(|running| includes(running, wanted))
    }

    /// Fails if a new request would cancel the copy of a volume.
    pub fn check_replaceable(&self) -> CliResult {
        let Some(node) = &self.moving_volumes else { return Ok(()) };
        Err(CliError::new(format!("another drain is moving the volumes of node/{node}"))
            .hint(format!("follow it with `copepod drain {node}`, or end it with `copepod uncordon {node}`")))
    }
}

/// Whether the running request has every option that the wanted one sets.
fn includes(running: &DrainRequest, wanted: &DrainRequest) -> bool {
    let merged = DrainRequest {
        force: running.force || wanted.force,
        delete_empty_dir_data: running.delete_empty_dir_data || wanted.delete_empty_dir_data,
        disable_eviction: running.disable_eviction || wanted.disable_eviction,
        move_volumes: running.move_volumes || wanted.move_volumes,
        grace_period_seconds: wanted.grace_period_seconds.or(running.grace_period_seconds),
        pod_selector: wanted.pod_selector.clone(),
        skip_wait_for_delete_seconds: wanted.skip_wait_for_delete_seconds.or(running.skip_wait_for_delete_seconds),
        timeout_seconds: wanted.timeout_seconds.or(running.timeout_seconds),
        ..running.clone()
    };
    merged == *running
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn draining(name: &str, request: &DrainRequest) -> Value {
        let mut node = request.to_patch();
        node["metadata"]["name"] = json!(name);
        node
    }

    #[test]
    fn a_command_follows_a_drain_unless_it_asks_for_more() {
        let plain = DrainRequest::default();
        let moving = DrainRequest { id: "first".to_owned(), move_volumes: true, ..plain.clone() };
        let running = RunningDrains::of(&[draining("n1", &moving)]).unwrap();

        assert!(running.fulfil(&plain));
        assert!(running.fulfil(&DrainRequest { id: "second".to_owned(), ..moving.clone() }));
        assert!(!running.fulfil(&DrainRequest { disable_eviction: true, ..plain.clone() }));
        assert!(!running.fulfil(&DrainRequest { timeout_seconds: Some(5), ..plain.clone() }));

        let selective = DrainRequest { pod_selector: Some("app=web".to_owned()), ..plain.clone() };
        assert!(!RunningDrains::of(&[draining("n1", &selective)]).unwrap().fulfil(&plain));

        let untouched = json!({"metadata": {"name": "n2"}, "spec": {}});
        assert!(!RunningDrains::of(&[draining("n1", &moving), untouched]).unwrap().fulfil(&plain));
    }

    #[test]
    fn a_drained_node_counts_only_while_its_own_drain_continues_elsewhere() {
        let request = |id: &str| DrainRequest { id: id.to_owned(), ..DrainRequest::default() };
        let status = json!({
            "request": json!(request("first")).to_string(),
            "started": "2027-01-01T00:00:00Z",
            "state": {"phase": "Drained"},
        });
        let mut drained = draining("n1", &request("first"));
        drained["metadata"]["annotations"][copepod_api::drain::STATUS_ANNOTATION] = json!(status.to_string());

        let follows = |nodes: &[Value]| RunningDrains::of(nodes).unwrap().fulfil(&request("new"));
        assert!(follows(&[drained.clone(), draining("n2", &request("first"))]));
        assert!(!follows(&[drained.clone(), draining("n2", &request("second"))]));
        assert!(!follows(&[drained]));
    }
}
