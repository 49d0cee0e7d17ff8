//! Obtains the user's consent to restart the pods of a restore.

use copepod_api::volume_operations::StartedOperation;

use crate::{connection::streams::terminal, output::plain};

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
