//! Decides whether a command follows or replaces the drains that are already in progress on its nodes.

use copepod_api::{
    Meta,
    drain::{self, DrainRequest, DrainState, DrainStatus, REQUEST_ANNOTATION},
};
use serde::Deserialize;
use serde_json::Value;

use crate::error::{CliError, CliResult, ErrorContext};

pub struct RunningDrains {
    /// All nodes of the command.
    pub names: Vec<String>,
    /// The requests that are in progress on them or have succeeded.
    requests: Vec<DrainRequest>,
    is_in_progress: bool,
    /// A node whose volumes are being moved.
    moving_volumes: Option<String>,
}

impl RunningDrains {
    pub fn of(nodes: &[Value]) -> CliResult<RunningDrains> {
        let mut running =
            RunningDrains { names: Vec::new(), requests: Vec::new(), is_in_progress: false, moving_volumes: None };
        for node in nodes {
            let name = node["metadata"]["name"].as_str().unwrap_or_default();
            running.names.push(name.to_owned());

            let meta = Meta::deserialize(&node["metadata"]).context("the Node's metadata")?;
            let state = DrainStatus::current(&meta).map(|status| status.state);
            if node["spec"]["unschedulable"] != true || matches!(state, Some(DrainState::Failed { .. })) {
                continue;
            }

            running.is_in_progress |= drain::is_in_progress(&meta);
            let request = meta.annotations.get(REQUEST_ANNOTATION).unwrap_or_default();
            running.requests.extend(serde_json::from_str(request).ok());
            if state == Some(DrainState::MovingVolumes) {
                running.moving_volumes = Some(name.to_owned());
            }
        }
        Ok(running)
    }

    /// Whether a drain is in progress, and every node has one that does all that this request asks for.
    pub fn fulfil(&self, wanted: &DrainRequest) -> bool {
        let covers_all_nodes = self.requests.len() == self.names.len();
        self.is_in_progress && covers_all_nodes && self.requests.iter().all(|running| includes(running, wanted))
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
}
