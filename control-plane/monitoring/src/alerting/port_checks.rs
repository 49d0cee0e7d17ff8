//! Asks nodes whether their pods accept connections, for `copepod why`. Nothing is sent on such a connection.

use std::{collections::BTreeSet, time::Duration};

use copepod_apiserver::{PortForwardQuery, Tunnels};
use copepod_diagnosis::{PodPort, PortChecks};
use copepod_store::View;
use futures::{StreamExt, stream};

/// How many connections are tried at a time.
const CHECKS_AT_ONCE: usize = 32;

/// How long all checks may take. A node gives up on a connection after five seconds.
const TIMEOUT: Duration = Duration::from_secs(7);

/// The status with which a node reports that it could not connect. Other errors mean that it has not tried.
const NOT_CONNECTED: u16 = 500;

/// Returns the outcomes that are known in time. This works only on the leader.
pub(super) async fn run(view: &View, tunnels: &dyn Tunnels, ports: BTreeSet<PodPort>) -> PortChecks {
    let checks = stream::iter(ports).map(|target| check(view, tunnels, target)).buffer_unordered(CHECKS_AT_ONCE);
    let outcomes: Vec<_> = checks.take_until(tokio::time::sleep(TIMEOUT)).collect().await;
    outcomes.into_iter().flatten().collect()
}

async fn check(view: &View, tunnels: &dyn Tunnels, target: PodPort) -> Option<(PodPort, Result<(), String>)> {
    let pod = view.object(&target.pod)?;
    let query = PortForwardQuery {
        namespace: pod.key.namespace().to_owned(),
        pod: pod.key.name().to_owned(),
        uid: pod.meta.uid.clone(),
        node: pod.node.as_deref()?.to_owned(),
        port: target.port,
        at_address: true,
        node_api: false,
    };

    match tunnels.forward(query).await {
        Ok(_) => Some((target, Ok(()))),
        Err(status) if status.code() == NOT_CONNECTED => Some((target, Err(status.message().to_owned()))),
        Err(_) => None,
    }
}
