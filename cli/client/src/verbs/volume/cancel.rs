//! `copepod volume cancel`: ends the operation on a volume before its switch.

use clap::Args;
use copepod_api::volume_operations::OperationPhase;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;

use super::claim_name;
use crate::{
    connection::Client,
    error::{CliError, CliResult},
    output::plain,
    volumes::volume_operations::{self, OperationWatch},
};

#[derive(Args)]
pub struct VolumeCancelArgs {
    /// Name of any PVC involved in the operation
    claim: String,
}

pub async fn run(args: VolumeCancelArgs, client: &Client, namespace: &str) -> CliResult {
    let claim = claim_name(&args.claim);
    let label = format!("PVC {namespace}/{claim}");

    let mut operations = volume_operations::unfinished(client, namespace).await?;
    operations.retain(|operation| volume_operations::involves(operation, &claim));
    if operations.is_empty() {
        let found = client.api::<PersistentVolumeClaim>(namespace).get(&claim).await?;
        if found.is_err_and(|status| status.code() == 404) {
            return Err(CliError::new(format!("{label} does not exist"))
                .hint(format!("`copepod get pvc -n {namespace}` lists the PVCs")));
        }
        return Err(CliError::new(format!("no operation on {label} is in progress"))
            .hint("`copepod get volumeoperations -A` lists those of the last hour"));
    }

    // A move that only waits for its pods must not keep a later operation from being cancelled.
    if operations.iter().any(|operation| operation.can_be_cancelled()) {
        operations.retain(|operation| operation.can_be_cancelled());
    }
    for operation in operations {
        let operation = OperationWatch::new(client, namespace, &operation.metadata.name).cancel().await?;
        if !matches!(operation.status.phase, OperationPhase::Cancelled | OperationPhase::Failed) {
            return Err(volume_operations::too_late_to_cancel(&operation, &label));
        }
        println!("{label}: {}", plain(&operation.status.message));
    }
    Ok(())
}
