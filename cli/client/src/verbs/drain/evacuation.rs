//! The drain of a node that leaves for good, as one step of a larger plan.

use copepod_api::{
    Timestamp,
    drain::DrainRequest,
    hazards::{Hazard, HazardId, HazardKind},
};
use copepod_problems::MemoryShortfall;
use serde_json::Value;

use super::{
    AcceptedLosses, follow,
    preview::{DrainForecast, DrainScope},
    running::RunningDrains,
    start,
};
use crate::{cluster::node_loss, connection::Client, error::CliResult, output::counted, volumes::volume_moves};

pub struct NodeEvacuation {
    names: Vec<String>,
    request: DrainRequest,
    /// `None` if the drain is already in progress.
    planned: Option<(DrainScope, DrainForecast)>,
}

impl NodeEvacuation {
    /// Plans a drain that moves the local volumes too. It changes nothing, and fails if the drain could not finish.
    pub async fn plan(client: &Client, node: &Value, losses: &AcceptedLosses) -> CliResult<NodeEvacuation> {
        let mut request = DrainRequest {
            id: Timestamp::now().to_string(),
            force: losses.force,
            delete_empty_dir_data: losses.delete_emptydir_data,
            move_volumes: true,
            ..DrainRequest::default()
        };
        let nodes = vec![node.clone()];
        let running = RunningDrains::of(&nodes)?;
        if running.fulfil(&request) {
            return Ok(NodeEvacuation { names: running.names, request, planned: None });
        }
        running.check_replaceable()?;

        let scope = DrainScope::read(client, nodes, &request).await?;
        volume_moves::check(&scope.moves)?;
        losses.check(&scope.pods)?;

        let forecast = DrainForecast::of(&scope.forecast(client, &request).await?)?;
        forecast.check().map_err(|error| {
            let name = running.names.join(" ");
            error.hint(format!(
                "nothing was changed; first run `copepod drain {name} --move-volumes`, which has more options"
            ))
        })?;

        request.announced = Some(forecast.methods());
        Ok(NodeEvacuation { names: running.names, request, planned: Some((scope, forecast)) })
    }

    /// Returns a line for each move of volumes and for each workload.
    pub fn lines(&self) -> Vec<String> {
        let Some((scope, forecast)) = &self.planned else { return vec!["the drain is already in progress".to_owned()] };

        let mut lines = Vec::new();
        for planned in &scope.moves {
            let line = volume_moves::describe(planned);
            lines.push(match planned.pods.len() {
                0 => line,
                n_pods => format!("{line}; {} will be down while the last writes are copied", counted(n_pods, "pod")),
            });
        }
        lines.extend(forecast.lines(&self.request));
        lines.extend(forecast.shortages().iter().map(MemoryShortfall::describe));
        lines
    }

    /// Returns the hazards of the drain, and those to the volumes that it leaves on the node.
    pub async fn hazards(&self, client: &Client) -> CliResult<Vec<Hazard>> {
        let Some((scope, forecast)) = &self.planned else { return Ok(Vec::new()) };

        let mut stranded = Vec::new();
        for node in &self.names {
            stranded.extend(node_loss::deletion_hazards(client, node, &[HazardKind::StrandsData]).await?);
        }
        for planned in &scope.moves {
            for claim in &planned.claims {
                let moved = HazardId::new(HazardKind::StrandsData, format!("{}/{claim}", planned.namespace));
                stranded.retain(|hazard| hazard.id != moved);
            }
        }
        Ok([forecast.hazards(), stranded].concat())
    }

    pub async fn carry_out(&self, client: &Client) -> CliResult {
        if let Some((scope, _)) = &self.planned {
            start(client, scope, &self.request).await?;
        }

        let moves = self.planned.as_ref().map(|(_, forecast)| forecast.moves()).unwrap_or_default();
        follow::until_drained(client, &self.names, &self.request, moves).await
    }
}
