//! How full and how healthy drivers say that their volumes are.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use copepod_api::{CollectMap, csi::CsiVolumeId};
use copepod_base::lock;
use copepod_csi::proto::{NodeGetVolumeStatsResponse, NodeRpcType};
use copepod_interfaces::PodRef;
use futures::future::join_all;
use tokio::sync::Notify;

use super::NodeCsi;

/// How long new volumes wait to be measured together, and not while their pods start.
const GATHER: Duration = Duration::from_secs(3);

/// The last answer for each volume. Scrapes read this, so that a driver that hangs holds up none.
#[derive(Default)]
pub struct LastVolumeStats {
    by_volume: Mutex<BTreeMap<CsiVolumeId, NodeGetVolumeStatsResponse>>,
    /// Signalled when a volume is new.
    pub(super) due: Notify,
}

impl LastVolumeStats {
    pub fn get(&self, id: &CsiVolumeId) -> Option<NodeGetVolumeStatsResponse> {
        lock(&self.by_volume).get(id).cloned()
    }
}

/// Runs for as long as the agent does.
pub(super) async fn keep_measured(csi: &NodeCsi, pod_by_uid: impl Fn(&str) -> Option<PodRef>) {
    loop {
        let _ = tokio::time::timeout(super::REFRESH_EVERY, csi.stats.due.notified()).await;
        tokio::time::sleep(GATHER).await;
        measure(csi, &pod_by_uid).await;
    }
}

/// Asks about every published volume, and warns the pods of those that are unwell.
async fn measure(csi: &NodeCsi, pod_by_uid: &impl Fn(&str) -> Option<PodRef>) {
    let records = csi.publications.all().into_iter().filter(|record| csi.publications.is_published(record));
    let answers = records.map(|record| async move {
        let driver = csi.drivers.get(&record.id.driver).ok().filter(|it| it.can(NodeRpcType::GetVolumeStats))?;
        let stats = csi.publications.stats(&driver, &record).await.ok()?;
        if let Some(condition) = stats.volume_condition.as_ref().filter(|condition| condition.abnormal) {
            let pod = pod_by_uid(&record.pod_uid)?;
            let message = format!("Volume {}: {}", record.name, condition.message);
            csi.events.warning(&pod, None, "VolumeConditionAbnormal", message);
        }
        Some((record.id, stats))
    });
    let measured = join_all(answers).await.into_iter().flatten().collect_map();
    *lock(&csi.stats.by_volume) = measured;
}
