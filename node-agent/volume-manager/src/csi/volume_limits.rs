//! Follows how many volumes a node can have, for drivers that ask for it by `nodeAllocatableUpdatePeriodSeconds`. On
//! some machines disks share their slots with network cards.

use std::{sync::Arc, time::Duration};

use copepod_csi::CsiDriverClient;
use futures::{StreamExt, stream::FuturesUnordered};
use k8s_openapi::api::storage::v1::CSIDriver;

use super::NodeCsi;

/// How often a CSIDriver without a period is read. A node is told of changes only while its pods use the driver.
const READ_AGAIN: Duration = Duration::from_secs(10 * 60);

/// Returns when one of the drivers that are registered now has another limit.
pub(super) async fn changed(csi: &NodeCsi) {
    let drivers = csi.drivers.all();
    let mut followed: FuturesUnordered<_> = drivers.values().map(|driver| until_changed(csi, driver)).collect();
    if followed.next().await.is_none() {
        std::future::pending().await
    }
}

async fn until_changed(csi: &NodeCsi, driver: &CsiDriverClient) {
    loop {
        let Some(period) = period(csi, &driver.name).await else {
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

async fn period(csi: &NodeCsi, name: &str) -> Option<Duration> {
    let driver = match csi.view.current().get::<CSIDriver>("", name) {
        Some(known) => known,
        None => Arc::new(csi.api.get(name).await.ok()?),
    };
    driver.spec.node_allocatable_update_period_seconds?.try_into().ok().map(Duration::from_secs)
}
