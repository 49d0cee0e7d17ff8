//! A move to the node of the standbys. Its passes are rounds, so the standbys stay whole, and it ends as a promotion.

use std::{
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use copepod_api::{
    Timestamp,
    standby::{RUN_PER_PAUSE, StandbyFailure},
    volume_copies::next_generation,
};
use copepod_archive::{MoveReport, PlannedMove, size_for_people};
use copepod_forecast::VolumeGroup;
use tokio::runtime::Handle;

use super::{EVICTION_INTERVAL, RunningMove, SwitchOutcome, cancelled, refused};
use crate::volume_moves::{RoundMeter, finish_promotion};

impl RunningMove<'_> {
    /// `None` if no round can be made while the pods run, as when they change more than a pause may take to copy.
    pub(super) fn run_to_standby(&self, group: &VolumeGroup, generation: u64) -> io::Result<Option<SwitchOutcome>> {
        let PlannedMove { volumes, to, .. } = self.planned;
        self.report(MoveReport::Step(format!("bringing its standby on {to} up to date")))?;
        let mut rested_at = match self.round(group, false) {
            Ok(pause) => Instant::now() + pause * RUN_PER_PAUSE,
            Err(failure) if failure.reason.doubts_source() => return Err(io::Error::other(failure)),
            Err(failure) => {
                return self.report(MoveReport::Step(format!("{failure}; copying all files"))).map(|()| None);
            }
        };
        let mut keep_up = || {
            if Instant::now() >= rested_at {
                rested_at = Instant::now() + self.round(group, false).map_err(io::Error::other)? * RUN_PER_PAUSE;
            }
            Ok(())
        };
        let evicted = self.stop_pods(&mut keep_up, group)?;
        self.report(MoveReport::Step("sending the rest, and verifying it".to_owned()))?;
        self.round(group, true).map_err(io::Error::other)?;
        let generation = next_generation(generation, Timestamp::now());
        let switched = match self.commit(true, &|_, group| Ok(self.switch(group, generation, true)))? {
            Ok(switched) => switched,
            Err(status) if status.code() < 500 => return Err(refused(status)),
            Err(status) => return Ok(Some(SwitchOutcome::Unknown(status))),
        };
        for volume in volumes {
            if let Err(status) = Handle::current().block_on(finish_promotion(self.moves, volume, &|_| ())) {
                return Ok(Some(SwitchOutcome::Unknown(status)));
            }
        }
        self.retire_source(&switched, generation);
        Ok(Some(SwitchOutcome::Switched(evicted)))
    }

    /// Returns for how long it has paused the pods.
    fn round(&self, group: &VolumeGroup, is_last: bool) -> Result<Duration, StandbyFailure> {
        let meter = Arc::new(RoundMeter::default());
        let round = async {
            let target = self.moves.standbys(group, &self.planned.to).await.map_err(io::Error::other)?;
            self.moves.round(group, &target, is_last, &meter).await
        };
        let until_cancelled = async {
            while self.report(MoveReport::Progress(format!("{} sent", size_for_people(meter.n_bytes())))).is_ok() {
                tokio::time::sleep(EVICTION_INTERVAL).await;
            }
        };
        Handle::current().block_on(async {
            tokio::select! {
                outcome = round => outcome.map(|_| meter.pause()),
                () = until_cancelled => Err(cancelled().into()),
            }
        })
    }
}
