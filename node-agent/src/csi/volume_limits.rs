//! Follows how many volumes a node can have, for drivers that ask for it by `nodeAllocatableUpdatePeriodSeconds`. On
//! some machines disks share their slots with network cards.

use std::time::Duration;

use copepod_csi::CsiDriverClient;
use futures::{StreamExt, stream::FuturesUnordered};
use k8s_openapi::api::storage::v1::CSIDriver;

use crate::{control_plane::api_client, machine_context::MachineContext};

/// How often a CSIDriver without a period is read. A node is told of changes only while its pods use the driver.
const READ_AGAIN: Duration = Duration::from_secs(10 * 60);

/// Returns when one of the drivers that are registered now has another limit.
pub(super) async fn changed(machine: &MachineContext) {
    let drivers = machine.csi.drivers.all();
    let mut followed: FuturesUnordered<_> = drivers.values().map(|driver| until_changed(machine, driver)).collect();
    if followed.next().await.is_none() {
        std::future::pending().await
    }
}

async fn until_changed(machine: &MachineContext, driver: &CsiDriverClient) {
    loop {
        let Some(period) = period(machine, &driver.name).await else {
            tokio::time::sleep(READ_AGAIN).await;
            continue;
        };
        tokio::time::sleep(period).await;
        match driver.refresh_volume_limit().await {
            Ok(true) => return,
            Ok(false) => (),
            Err(error) => {
                tracing::warn!(driver = driver.name, %error, "failed to refresh the CSI driver's volume limit; the old limit remains")
            }
        }
    }
}

async fn period(machine: &MachineContext, name: &str) -> Option<Duration> {
    let path = format!("/apis/storage.k8s.io/v1/csidrivers/{name}");
    let driver: CSIDriver = match machine.object("csidrivers", "", name) {
        Some(known) => known,
        None => api_client::get(machine.tokens.server(), &path).await.ok()?,
    };
    driver.spec.node_allocatable_update_period_seconds?.try_into().ok().map(Duration::from_secs)
}
