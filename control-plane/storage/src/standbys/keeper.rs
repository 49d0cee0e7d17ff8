//! The rounds of one group of volumes, their pace, and the replacement of its standby.
//!
//! A standby that has to leave its node stays there, and in the status, until another is whole.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use copepod_api::{
    Timestamp,
    standby::{RUN_PER_PAUSE, StandbyFailure, StandbyReason, StandbyStatus, format_interval, paced},
    time::rfc3339,
    volume_copies::PrefetchedImage,
};
use copepod_archive::{VolumeOperation, size_for_people};
use copepod_base::lock;
use copepod_forecast::{StandbyDuty, StandbyNodeState, VolumeGroup};
use serde_json::json;
use tokio::time::Instant;

use super::{
    placement::{self, PromisedRooms, first_volume},
    status::StatusWriter,
};
use crate::{
    local_copies::CopyQueue,
    volume_copies::drop_covered_standbys,
    volume_moves::{GroupStandbys, RoundMeter, images},
};

/// After a failure. It doubles up to the interval, since a round that fails may have done all of its work.
const RETRY: Duration = Duration::from_secs(5);

/// After a failure before any capture, which somebody may be mending.
const CHEAP_RETRY_MAX: Duration = Duration::from_secs(30);

/// How long a standby's node may be away before another gets all files. A reboot takes less.
const ABSENCE_MAX: Duration = Duration::from_secs(10 * 60);

/// What the keepers share, and what outlasts each of them.
pub(super) struct StandbyResources {
    pub queue: Mutex<CopyQueue>,
    /// By PV, node and generation: until when its pods must not be paused again.
    pub rests: Mutex<BTreeMap<(String, String, u64), Instant>>,
    pub rooms: PromisedRooms,
}

pub(super) struct StandbyKeeper<'a> {
    writer: StatusWriter<'a>,
    resources: &'a StandbyResources,
    duty: &'a StandbyDuty,
    began: Instant,
    status: StandbyStatus,
    interval: Duration,
    retry: Duration,
    /// Those that the standby's node has.
    images: Vec<PrefetchedImage>,
}

impl<'a> StandbyKeeper<'a> {
    pub fn new(writer: StatusWriter<'a>, resources: &'a StandbyResources, duty: &'a StandbyDuty) -> StandbyKeeper<'a> {
        let status = writer.recorded(&writer.moves.store().view()).unwrap_or_else(|| StandbyStatus {
            node: None,
            taken: None,
            interval: None,
            reason: StandbyReason::FirstCopy,
            message: String::new(),
            since: Timestamp::now(),
        });
        let status = StandbyStatus { node: duty.standby.clone().map(|(node, _)| node), ..status };
        let lengthened = status.interval.filter(|_| status.reason == StandbyReason::IntervalLengthened);
        let interval = duty.interval.max(lengthened.unwrap_or_default());
        StandbyKeeper {
            writer,
            resources,
            duty,
            began: Instant::now(),
            status,
            interval,
            retry: RETRY,
            images: Vec::new(),
        }
    }

    /// Returns when the task no longer fits the view.
    pub async fn run(mut self) {
        let Some(group) = self.group() else { return };
        tokio::time::sleep(self.first_wait(&group).await).await;
        drop(group);
        while let Some(group) = self.group() {
            let due = self.cycle(&group).await;
            let _ = tokio::time::timeout_at(due, self.prefetch_images(&group)).await;
            drop(group);
            tokio::time::sleep_until(due).await;
        }
    }

    fn group(&self) -> Option<VolumeGroup> {
        let (view, task) = (self.writer.moves.store().view(), self.writer.task);
        let group = VolumeGroup::of(&view, &task.namespace, &task.claims).ok()?;
        (group.volumes.keys().eq(&task.claims) && task.is_current(&view)).then_some(group)
    }

    /// The rest of the interval, if the standby is what the status says.
    async fn first_wait(&mut self, group: &VolumeGroup) -> Duration {
        let StandbyStatus { taken, reason, .. } = self.status;
        let (Some((node, StandbyNodeState::Fit)), Some(taken)) = (&self.duty.standby, taken) else {
            return Duration::ZERO;
        };
        let is_lengthened = self.interval > self.duty.interval;
        let is_as_recorded = reason.is_up_to_date()
            && is_lengthened == (reason == StandbyReason::IntervalLengthened)
            && self.writer.moves.standbys(group, node).await.is_ok_and(|found| found.taken(group) == Some(taken));
        if !is_as_recorded {
            return Duration::ZERO;
        }
        self.status.interval = Some(self.interval);
        self.writer.write(Some(&self.status)).await;
        self.interval.saturating_sub(Timestamp::now().duration_since(taken).unsigned_abs())
    }

    /// Returns when the next one is due.
    async fn cycle(&mut self, group: &VolumeGroup) -> Instant {
        let began = Instant::now();
        let meter = Arc::new(RoundMeter::default());
        let mut outcome = match &self.duty.standby {
            Some((_, StandbyNodeState::Silent))
                if self.status.reason.doubts_source() && self.status.taken.is_some() =>
            {
                return began + RETRY;
            }
            Some((node, StandbyNodeState::Silent)) => Err(unreachable(format!("node {node} is not reporting"))),
            Some((node, _)) => self.update(group, node, &meter).await,
            None => Err(StandbyFailure { reason: StandbyReason::NoNode, message: String::new() }),
        };
        let mut note = None;
        if self.has_to_leave(&outcome) {
            let former = self.status.node.clone();
            match placement::choose(self.writer.moves, group, former.as_deref(), &self.resources.rooms).await {
                // The task that follows from this makes the copy.
                Ok(node) if self.status.taken.is_none() => {
                    self.begin_first_copy(node).await;
                    return began + RETRY;
                }
                Ok(node) => {
                    self.publish(&outcome, &meter, Some(format!("copying it to {node}"))).await;
                    match self.replace(group, &node, &meter).await {
                        Ok(()) => outcome = Ok(()),
                        Err(failure) => note = Some(format!("it could not be copied to {node}: {failure}")),
                    }
                }
                Err(failure) if former.is_some() => note = Some(failure.message),
                Err(failure) => outcome = Err(failure),
            }
        }
        if meter.has_captured() || !meter.pause().is_zero() {
            self.interval = paced(self.duty.interval, self.interval, meter.pause());
        }
        self.publish(&outcome, &meter, note).await;
        let Err(failure) = outcome else {
            self.retry = RETRY;
            return began + self.interval;
        };
        let is_cheap = !meter.has_captured() && failure.reason != StandbyReason::RoundFailed;
        let wait = self.retry.min(if is_cheap { CHEAP_RETRY_MAX } else { self.interval });
        self.retry = wait * 2;
        Instant::now() + wait
    }

    fn has_to_leave(&self, outcome: &Result<(), StandbyFailure>) -> bool {
        match (&self.duty.standby, outcome.as_ref().err().map(|failure| failure.reason)) {
            (_, Some(reason)) if reason.doubts_source() => false,
            (None | Some((_, StandbyNodeState::Cordoned)), _) | (_, Some(StandbyReason::NoRoom)) => true,
            (Some((_, StandbyNodeState::Silent)), _) => {
                self.status.taken.is_none() || self.began.elapsed() > ABSENCE_MAX
            }
            (Some((_, StandbyNodeState::Fit)), _) => false,
        }
    }

    async fn begin_first_copy(&mut self, node: String) {
        self.status = StandbyStatus {
            message: format!("copying all files to {node}"),
            node: Some(node),
            taken: None,
            interval: Some(self.interval),
            reason: StandbyReason::FirstCopy,
            since: Timestamp::now(),
        };
        self.writer.write(Some(&self.status)).await;
    }

    /// A round to the node that the PVs name.
    async fn update(&mut self, group: &VolumeGroup, node: &str, meter: &Arc<RoundMeter>) -> Result<(), StandbyFailure> {
        let target = self.writer.moves.standbys(group, node).await.map_err(|error| unreachable(error.to_string()))?;
        let before = std::mem::replace(&mut self.status.taken, target.taken(group));
        let is_failing =
            [StandbyReason::NoRoom, StandbyReason::RoundFailed].contains(&self.status.reason) && before.is_none();
        if self.status.taken.is_none() && !is_failing {
            self.begin_first_copy(node.to_owned()).await;
        } else if self.status.taken < before {
            self.status.reason = StandbyReason::RoundFailed;
            self.status.message = format!("the standby on {node} has gone back in time, and is sent again");
            self.writer.write(Some(&self.status)).await;
        }
        if self.status.taken.is_none()
            && self.duty.standby.as_ref().is_some_and(|it| it.1 == StandbyNodeState::Cordoned)
        {
            return Err(unreachable(format!("node {node} is cordoned")));
        }
        self.status.taken = Some(self.round(group, &target, meter).await?);
        Ok(())
    }

    async fn replace(
        &mut self,
        group: &VolumeGroup,
        node: &str,
        meter: &Arc<RoundMeter>,
    ) -> Result<(), StandbyFailure> {
        let target = self.writer.moves.standbys(group, node).await.map_err(io::Error::other)?;
        self.status.taken = Some(self.round(group, &target, meter).await?);
        self.status.node = Some(node.to_owned());
        Ok(())
    }

    async fn round(
        &self,
        group: &VolumeGroup,
        target: &GroupStandbys,
        meter: &Arc<RoundMeter>,
    ) -> Result<Timestamp, StandbyFailure> {
        drop_covered_standbys(self.writer.moves, group, target).await;
        let volume = self.writer.task.volumes.first().cloned().unwrap_or_default();
        // The second round of a cycle follows at once, and the next rest makes up for both.
        let rest = lock(&self.resources.rests).get(&volume).copied().filter(|_| meter.pause().is_zero());
        tokio::time::sleep_until(rest.unwrap_or_else(Instant::now)).await;
        let turn = lock(&self.resources.queue).turn(&group.namespace);
        let _turn = turn.await;
        let began = Instant::now();
        let outcome = self.writer.moves.round(group, target, false, meter).await;
        lock(&self.resources.rests).insert(volume, began + meter.pause() * RUN_PER_PAUSE);
        lock(&self.resources.rooms).remove(&first_volume(group));
        outcome
    }

    async fn publish(&mut self, outcome: &Result<(), StandbyFailure>, meter: &RoundMeter, note: Option<String>) {
        let (reason, message) = match outcome {
            Ok(()) => self.success(meter),
            Err(failure) => (failure.reason, failure.message.clone()),
        };
        self.status.reason = reason;
        self.status.message = [message].into_iter().chain(note).collect::<Vec<_>>().join("; ");
        self.status.interval = Some(self.interval);
        self.status.since = Timestamp::now();
        self.writer.write(Some(&self.status)).await;
    }

    fn success(&self, meter: &RoundMeter) -> (StandbyReason, String) {
        let state = format!(
            "node {} has all writes from before {}; the last round paused the pods for {} ms and sent {}",
            self.status.node.as_deref().unwrap_or_default(),
            self.status.taken.map(rfc3339).unwrap_or_default(),
            meter.pause().as_millis(),
            size_for_people(meter.n_bytes())
        );
        if self.interval <= self.duty.interval {
            return (StandbyReason::UpToDate, state);
        }
        let [interval, asked] = [self.interval, self.duty.interval].map(format_interval);
        let message = format!(
            "{state}. The interval is {interval} instead of {asked}, so that pauses take under 0.5 % of the time. They \
             are shorter with fewer files, and on XFS or btrfs, where changed files need not be read in the pause"
        );
        (StandbyReason::IntervalLengthened, message)
    }

    /// So that a promotion needs no pull. It can do without, so a failure is only tried again.
    async fn prefetch_images(&mut self, group: &VolumeGroup) {
        let moves = self.writer.moves;
        let wanted = images::of(&moves.store().view(), group);
        let Some(node) = self.status.node.as_deref().filter(|_| self.status.reason.is_up_to_date()) else { return };
        if !wanted.images.is_empty()
            && wanted.images != self.images
            && moves.exchange(node, VolumeOperation::PullImages, json!(wanted)).await.is_ok()
        {
            self.images = wanted.images;
        }
    }
}

fn unreachable(message: String) -> StandbyFailure {
    StandbyFailure { reason: StandbyReason::StandbyUnreachable, message }
}
