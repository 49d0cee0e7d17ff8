//! One round from the node of some volumes to that of their standbys, for their schedule or for a move.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use copepod_api::{
    Timestamp,
    k8s_openapi::api::core::v1::PersistentVolumeClaim,
    standby::{StandbyFailure, StandbyMember, StandbyMessage, StandbyReason, StandbyRound, StandbyStatus},
    volume_copies::{CopyClaim, CopyOrder, StoredCopy, VolumeRecord},
};
use copepod_archive::{ArchiveRecord, MirrorProgress, NodeRoom, RoundRequest, VolumeLink, VolumeOperation, malformed};
use copepod_base::task;
use copepod_forecast::VolumeGroup;
use futures::FutureExt;
use serde::Deserialize;
use tokio_util::sync::CancellationToken;

use super::{
    OrderError, VolumeMoves,
    relay::{VolumeRelay, first_words},
};

/// What a round has cost so far, however it ends.
#[derive(Default)]
pub(crate) struct RoundMeter {
    pause_millis: AtomicU64,
    has_captured: AtomicBool,
    n_bytes: Arc<AtomicU64>,
}

impl RoundMeter {
    pub fn pause(&self) -> Duration {
        Duration::from_millis(self.pause_millis.load(Ordering::Relaxed))
    }

    pub fn has_captured(&self) -> bool {
        self.has_captured.load(Ordering::Relaxed)
    }

    pub fn n_bytes(&self) -> u64 {
        self.n_bytes.load(Ordering::Relaxed)
    }
}

/// What a node has of the volumes of a group, in their order.
pub(crate) struct GroupStandbys {
    pub node: String,
    pub copies: Vec<Option<StoredCopy>>,
}

impl GroupStandbys {
    /// The time from before which they have all writes; `None` unless each volume has a standby that can take its place.
    pub fn taken(&self, group: &VolumeGroup) -> Option<Timestamp> {
        let taken = group.volumes.values().enumerate().map(|(index, volume)| {
            let standby = self.copies.get(index)?.as_ref()?.marker.standby.as_ref()?;
            (!standby.is_damaged && standby.generation >= VolumeRecord::of(volume)?.generation).then_some(standby.taken)
        });
        taken.min().flatten()
    }

    /// The generation that supersedes all of them.
    pub fn next_generation(&self) -> u64 {
        let generations = self.copies.iter().flatten().filter_map(|copy| copy.marker.generation);
        generations.max().unwrap_or(0).saturating_add(1)
    }

    /// The node and the time of the standby in `status`, if that is a whole one on another node.
    fn replaced(&self, status: StandbyStatus) -> Option<(String, Timestamp)> {
        status.node.filter(|node| *node != self.node).zip(status.taken)
    }

    /// Adds the way out to the failure of a round to this node. `former` is the standby that it would have replaced.
    fn explain(
        &self,
        group: &VolumeGroup,
        former: Option<(String, Timestamp)>,
        failure: StandbyFailure,
    ) -> StandbyFailure {
        let StandbyFailure { reason, message } = failure;
        match former {
            _ if !reason.doubts_source() => StandbyFailure { reason, message },
            Some((node, _)) => {
                let cure = format!("if node {node} is gone for good, run `copepod delete node/{node}`");
                StandbyFailure { reason, message: format!("{message}, so the standby on {node} stays; {cure}") }
            }
            None if self.copies.iter().any(Option::is_some) => {
                StandbyFailure { reason, message: format!("{message}; {}", self.choices(group)) }
            }
            None => StandbyFailure { reason: StandbyReason::RoundFailed, message },
        }
    }

    /// The ways out when the source has refused to overwrite them.
    fn choices(&self, group: &VolumeGroup) -> String {
        let claim = group.volumes.keys().next().map_or("", String::as_str);
        let ids: Vec<&str> = self.copies.iter().flatten().map(|copy| copy.id.as_str()).collect();
        format!(
            "the standby on {} stays as it is. An administrator can go back to it with `copepod volume promote {claim} -n \
             {}`, or keep the volume as it is with `copepod volume delete {}`",
            self.node,
            group.namespace,
            ids.join(" ")
        )
    }
}

#[derive(Deserialize)]
#[serde(untagged)]
enum RoundDocument {
    Message(StandbyMessage),
    Progress(#[expect(dead_code, reason = "it only shows that the source is at work")] MirrorProgress),
}

impl VolumeMoves {
    pub(crate) async fn standbys(&self, group: &VolumeGroup, node: &str) -> Result<GroupStandbys, OrderError> {
        let records = group.volumes.values().filter_map(|volume| VolumeRecord::of(volume));
        let handles = records.map(|record| record.handle.to_owned()).collect();
        let copies = self.order(node, CopyOrder::Standbys { handles }).await?;
        Ok(GroupStandbys { node: node.to_owned(), copies })
    }

    /// Returns the time that the standbys have then. The round ends if this is dropped.
    pub(crate) async fn round(
        &self,
        group: &VolumeGroup,
        target: &GroupStandbys,
        is_last: bool,
        meter: &Arc<RoundMeter>,
    ) -> Result<Timestamp, StandbyFailure> {
        let members = self.members(group, target).ok_or_else(|| io::Error::other("a PVC was deleted"))?;
        let former = group.volumes.keys().find_map(|claim| self.replaced_standby(group, claim, target));
        let takes_ahead = target.taken(group).is_none() && self.takes_ahead(&target.node).await;
        let stop = CancellationToken::new();
        let _runs = stop.clone().drop_guard();
        let cancelled = stop.cancelled_owned().map(|()| io::Error::other("the round was cancelled"));
        let operations = [VolumeOperation::StandbyOut, VolumeOperation::StandbyIn];
        let relay = VolumeRelay { group, to: &target.node, operations, size: None, n_bytes: meter.n_bytes.clone() };
        let mut link = relay.connect(self, cancelled).await?;
        let (meter, source) = (meter.clone(), group.node.clone());
        let followed = task::blocking("standby round", move || {
            let round = StandbyRound { now: Timestamp::now(), members, is_last };
            // If the source is gone, the reads say why.
            let _ = link.send_document(&RoundRequest { round, takes_ahead });
            follow(&mut link, &source, &meter)
        });
        followed.await.map_err(io::Error::from)?.map_err(|failure| target.explain(group, former, failure))
    }

    /// Returns whether a node can take the files of a new standby before their capture. An agent of 0.3.0 cannot.
    async fn takes_ahead(&self, node: &str) -> bool {
        self.ask::<NodeRoom>(node, "", VolumeOperation::Room).await.is_ok_and(|room| room.takes_ahead)
    }

    fn members(&self, group: &VolumeGroup, target: &GroupStandbys) -> Option<Vec<StandbyMember>> {
        let view = self.store().view();
        let members = group.volumes.iter().enumerate().map(|(index, (claim, volume))| {
            let record = VolumeRecord::of(volume)?;
            Some(StandbyMember {
                handle: record.handle.to_owned(),
                generation: record.generation,
                claim: CopyClaim::of(&*view.get::<PersistentVolumeClaim>(&group.namespace, claim)?),
                standby: target.copies.get(index).cloned().flatten().and_then(|copy| copy.marker.standby),
                replaced: self.replaced_standby(group, claim, target).map(|(_, taken)| taken),
            })
        });
        members.collect()
    }

    /// The node and the time of a claim's standby, if that is not the target. Its node may be away, so the status counts.
    fn replaced_standby(
        &self,
        group: &VolumeGroup,
        claim: &str,
        target: &GroupStandbys,
    ) -> Option<(String, Timestamp)> {
        let claim = self.store().view().get::<PersistentVolumeClaim>(&group.namespace, claim)?;
        target.replaced(StandbyStatus::of(claim.object())?)
    }
}

fn follow(link: &mut VolumeLink, source: &str, meter: &RoundMeter) -> Result<Timestamp, StandbyFailure> {
    let mut taken = None;
    loop {
        match link.reader.read()? {
            ArchiveRecord::Checkpoint => (),
            ArchiveRecord::Document(json) => match serde_json::from_slice(&json).map_err(io::Error::from)? {
                RoundDocument::Message(StandbyMessage::Paused { millis }) => {
                    meter.pause_millis.fetch_add(millis, Ordering::Relaxed);
                }
                RoundDocument::Message(StandbyMessage::Captured(members)) => {
                    meter.has_captured.store(true, Ordering::Relaxed);
                    taken = members.iter().map(|(_, marker)| marker.taken).min();
                }
                RoundDocument::Message(StandbyMessage::Failed(failure)) => return Err(failure),
                RoundDocument::Progress(_) => (),
            },
            ArchiveRecord::End => return Ok(taken.ok_or_else(|| malformed("the round has ended without a capture"))?),
            ArchiveRecord::Failed(why) => return Err(first_words(&why, source).into()),
            _ => return Err(malformed("a record is out of place").into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn a_source_stays_in_doubt_while_a_standby_on_another_node_is_at_stake() {
        let group =
            VolumeGroup { namespace: "n".into(), node: "n1".into(), volumes: BTreeMap::new(), pods: BTreeMap::new() };
        let target = GroupStandbys { node: "n3".into(), copies: vec![None] };
        let fail = |node: &str, taken: Option<Timestamp>, reason: StandbyReason| {
            let status = StandbyStatus {
                node: Some(node.to_owned()),
                taken,
                interval: None,
                reason: StandbyReason::UpToDate,
                message: String::new(),
                since: Timestamp::UNIX_EPOCH,
            };
            target.explain(&group, target.replaced(status), StandbyFailure { reason, message: "refused".into() })
        };
        let taken = Some(Timestamp::UNIX_EPOCH);
        for doubt in [StandbyReason::SourceLost, StandbyReason::SourceOlder] {
            let failure = fail("n2", taken, doubt);
            assert_eq!(failure.reason, doubt);
            assert!(failure.message.ends_with("`copepod delete node/n2`"), "{}", failure.message);
            assert_eq!(fail("n2", None, doubt).reason, StandbyReason::RoundFailed, "it was never whole");
            assert_eq!(fail("n3", taken, doubt).reason, StandbyReason::RoundFailed, "the target has lost it");
        }
        assert_eq!(fail("n2", taken, StandbyReason::RoundFailed).message, "refused");
    }
}
