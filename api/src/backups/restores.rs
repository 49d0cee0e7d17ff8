//! What a cluster knows about the restores that led to it. Both facts are annotations of one namespace, because servers
//! and nodes all have that object.

use crate::Timestamp;

pub const RESTORES_NAMESPACE: &str = "kube-system";

/// Lists the id of each restore, the oldest first, separated by spaces.
pub const RESTORES_ANNOTATION: &str = "copepod.io/restores";

/// Marks a cluster that `copepod restore --rehearsal` has created. No request can add or remove it.
pub const REHEARSAL_ANNOTATION: &str = "copepod.io/rehearsal";

/// The status of such a cluster.
pub const REHEARSAL_NOTICE: &str = "this cluster is a rehearsal: it runs no CronJobs or backup schedules, sends no \
                                    alerts, orders no certificates, and its pods cannot connect to the outside";

/// Returns the time of the last restore in the value of `RESTORES_ANNOTATION`.
pub fn last_restore_time(restores: &str) -> Option<Timestamp> {
    let (time, _) = restores.split_whitespace().last()?.split_once('-')?;
    time.parse().ok()
}
