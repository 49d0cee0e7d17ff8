//! Reports the clients that read the Leases of nodes, because the leader renews these only on demand.

use std::{future::pending, sync::Arc, time::Duration};

use copepod_api::{node::LEASES_NAMESPACE, resource::LEASES};
use futures::future::BoxFuture;

use crate::requests::request_info::RequestInfo;

/// How often an open watch is reported. A new leader learns of it within this time.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Reports a reader to the leader, and returns when this server has current Leases or has given up.
pub type LeaseReaderHook = Arc<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>;

/// Returns the hook if a read of `info` can include the Lease of a node.
pub fn hook_for(hook: Option<&LeaseReaderHook>, info: &RequestInfo) -> Option<LeaseReaderHook> {
    let is_in_namespace = info.namespace().is_none_or(|namespace| namespace == LEASES_NAMESPACE);
    if is_in_namespace && info.entry.resource() == LEASES { hook.cloned() } else { None }
}

/// Keeps reporting a watch. It never returns.
pub async fn report_watch(hook: Option<LeaseReaderHook>) {
    let Some(report) = hook else { return pending().await };
    loop {
        tokio::time::sleep(REPORT_INTERVAL).await;
        report().await;
    }
}
