//! Asks the leader to plan promotions of standbys and to carry them out.

use copepod_api::{
    Timestamp,
    hazards::Hazard,
    standby::{PlannedPromotion, PromotionRequest, PromotionSource},
    time::{format_age, rfc3339},
    volume_operations::OperationSpec,
};
use serde_json::json;

use crate::{
    connection::Client,
    consent::Consent,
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
pub fn print(planned: &PlannedPromotion, consent: &Consent) {
    let outcome = match &planned.source {
        Some(PromotionSource { node, taken, backup }) => {
            let data = backup.as_ref().map_or("its standby".to_owned(), |(_, id)| format!("backup {id}"));
            let (time, age) = (rfc3339(*taken), format_age(Some(*taken), Timestamp::now().max(*taken)));
            format!("would continue from {data} on {node}; writes since {time} ({age} ago) are lost")
        }
        None => format!("cannot be promoted: {}", planned.problem.as_deref().unwrap_or_default()),
    };
    println!("{}", plain(&format!("{} {outcome}", planned.label())));

    // Otherwise the question or the refusal has them.
    if planned.lost_writes().iter().all(|hazard| consent.covers(hazard)) {
        planned.warnings.iter().for_each(|warning| eprintln!("note: {}", plain(warning)));
    }
}

/// A leader of the previous release lists no hazards, but its promotions lose writes too.
pub fn hazards(planned: &PlannedPromotion) -> Vec<Hazard> {
    if planned.hazards.is_empty() { planned.lost_writes() } else { planned.hazards.clone() }
}

pub async fn carry_out(client: &Client, planned: &PlannedPromotion) -> CliResult {
    let label = planned.label();
    let Some(spec) = OperationSpec::of_promotion(planned) else {
        return Err(CliError::new(format!("{label} has neither a standby nor a backup")));
    };
    volume_operations::run(client, &planned.namespace, &spec, &label).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_of_the_previous_release_loses_writes_unless_it_has_no_source() {
        let ids = |source: serde_json::Value| {
            let plan = json!({"namespace": "shop", "claims": ["data", "wal"], "from": "n1", "source": source});
            Vec::from_iter(hazards(&serde_json::from_value(plan).unwrap()).iter().map(|it| it.id.to_string()))
        };

        let standby = json!({"node": "n2", "taken": "2030-01-01T00:00:00Z"});
        assert_eq!(ids(standby), ["loses-writes:shop/data", "loses-writes:shop/wal"]);
        assert!(ids(json!(null)).is_empty());
    }
}
