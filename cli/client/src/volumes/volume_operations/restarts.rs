//! Obtains the user's consent to restart the pods of a restore.

use copepod_api::{ClusterLevel, volume_operations::StartedOperation};

use crate::{
    connection::{
        Client,
        streams::terminal::{self, require_on_terminal},
    },
    error::CliResult,
    output::plain,
};

/// Returns whether a question would be answered by a person. Only that answer or `--in-use` restarts a pod.
pub fn can_ask(yes: bool) -> bool {
    !yes && terminal::is_interactive()
}

/// Lists what the user agrees to besides the new files: the restarts and the warnings of a dry run.
pub fn consequences(namespace: &str, plan: &StartedOperation) -> Vec<String> {
    let restarts =
        plan.pods.iter().map(|pod| format!("pod {namespace}/{pod} will be restarted once the files have arrived"));
    restarts.chain(plan.warnings.iter().cloned()).map(|line| plain(&line)).collect()
}

/// Returns whether every possible leader restarts the pods of a restore, and restores a client's PVCs in groups.
pub async fn is_upgraded(client: &Client) -> CliResult<bool> {
    Ok(client.limits().await?.is_some_and(|limits| limits.level >= ClusterLevel::FIVE))
}

/// Warns before a restore with `--in-use` if the leader may be of a version that does not stop the pods.
pub async fn confirm_old_leader(client: &Client, yes: bool) -> CliResult {
    if is_upgraded(client).await? {
        return Ok(());
    }

    let heading = "warning: the cluster has not been upgraded to 0.5.0, or the upgrade is not finalized";
    let risk = "with --in-use, an older leader replaces the files under running pods, which corrupts a database";
    require_on_terminal(heading, &[risk.to_owned()], yes)
}
