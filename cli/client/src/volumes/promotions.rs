//! Asks the leader to plan promotions of standbys and to carry them out.

use copepod_api::{
    Timestamp,
    standby::{PlannedPromotion, PromotionRequest, PromotionSource},
    time::{format_age, rfc3339},
    volume_operations::OperationSpec,
};
use serde_json::json;

use crate::{
    connection::Client,
    error::{CliError, CliResult, ErrorContext},
    output::{plain, with_progress},
    volumes::volume_operations,
};

pub async fn plan(client: &Client, request: &PromotionRequest) -> CliResult<Vec<PlannedPromotion>> {
    let asked = volume_operations::query(client, "/copepod/v1/volume-promotions/plan", json!(request));
    match with_progress(|| "looking for standbys and backups".to_owned(), asked).await? {
        Ok(plans) => serde_json::from_value(plans).context("the server's plan"),
        Err(status) if status.code() == 409 => Err(CliError::new(status.message())),
        Err(status) => Err(status.into()),
    }
}

/// What would happen and what would be lost, or why nothing can be done.
pub fn print(planned: &PlannedPromotion) {
    let outcome = match &planned.source {
        Some(PromotionSource { node, taken, backup }) => {
            let data = backup.as_ref().map_or("its standby".to_owned(), |(_, id)| format!("backup {id}"));
            let (time, age) = (rfc3339(*taken), format_age(Some(*taken), Timestamp::now().max(*taken)));
            format!("would continue from {data} on {node}; writes since {time} ({age} ago) are lost")
        }
        None => format!("cannot be promoted: {}", planned.problem.as_deref().unwrap_or_default()),
    };
    println!("{}", plain(&format!("{} {outcome}", planned.label())));
    planned.warnings.iter().for_each(|warning| eprintln!("warning: {}", plain(warning)));
}

pub async fn carry_out(client: &Client, planned: &PlannedPromotion) -> CliResult {
    let label = planned.label();
    let Some(spec) = OperationSpec::of_promotion(planned) else {
        return Err(CliError::new(format!("{label} has neither a standby nor a backup")));
    };
    volume_operations::run(client, &planned.namespace, &spec, &label).await
}
