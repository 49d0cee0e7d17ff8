//! Captures volumes at one moment, for backups, clones and snapshots: copies them while their pods run, pauses the pods,
//! and copies what has changed.

use std::{
    io,
    time::{Duration, Instant},
};

use copepod_archive::{LastPassReads, ProgressCheck, TreeSnapshot};

use super::{
    LocalVolumes, Occupation,
    freezer::{FrozenPods, PAUSE_MAX},
};

/// After a pass this short, another one would not shorten the pause by much.
const QUICK_PASS: Duration = Duration::from_millis(100);
const PASSES_MAX: usize = 4;

/// Keeps other copies from pausing these pods and from running their hooks.
pub struct PodReservation<'a> {
    _busy: Occupation<'a>,
}

pub struct VolumeCapture {
    /// When the capture ended. It has no later write.
    pub moment: Instant,
    /// How long the pods were paused, if that helped.
    pub pause: Option<Duration>,
    /// Why they were not, although there are some.
    pub obstacle: Option<String>,
    /// Why the pause had to visit the files at rest too.
    pub watch_failure: Option<String>,
    /// Why it cost more than the changed pages, as a sentence.
    pub detour: Option<String>,
    /// For each volume, what has changed during the capture.
    pub changes: Vec<Option<String>>,
}

impl VolumeCapture {
    /// Captures volumes without a pause, if none has changed since `send_ahead` left their receiver with all their files.
    pub fn at_rest(snapshots: &mut [TreeSnapshot], check: ProgressCheck<'_>) -> io::Result<Option<VolumeCapture>> {
        for snapshot in snapshots.iter_mut() {
            if !snapshot.capture_at_rest(check)? {
                return Ok(None);
            }
        }

        let changes = vec![None; snapshots.len()];
        Ok(Some(VolumeCapture::without_pause(None, changes)))
    }

    fn without_pause(obstacle: Option<String>, changes: Vec<Option<String>>) -> VolumeCapture {
        VolumeCapture { moment: Instant::now(), pause: None, obstacle, watch_failure: None, detour: None, changes }
    }
}

/// Copies while the pods run, until a pass no longer gains on them. Returns how long the last pass took.
pub fn approach(snapshots: &mut [TreeSnapshot], check: ProgressCheck<'_>) -> io::Result<Duration> {
    let mut last = Duration::MAX;
    for _ in 0..PASSES_MAX {
        let began = Instant::now();
        snapshots.iter_mut().try_for_each(|snapshot| snapshot.approach(check))?;
        let before = std::mem::replace(&mut last, began.elapsed());
        if last < QUICK_PASS || last > before / 2 {
            break;
        }
    }
    Ok(last)
}

impl LocalVolumes {
    pub fn reserve_pods(&self, cgroups: &[String]) -> PodReservation<'_> {
        PodReservation { _busy: self.occupy(&cgroups.iter().map(String::as_str).collect::<Vec<_>>()) }
    }

    /// Takes the last pass of all snapshots in one pause. `users` gives the cgroups of the pods that use the volumes, and
    /// `estimate` is what `approach` returned. Pods that cannot be paused run on, and `changes` says if that did harm.
    pub fn capture(
        &self,
        snapshots: &mut [TreeSnapshot],
        users: &dyn Fn() -> Vec<String>,
        estimate: Duration,
        check: ProgressCheck<'_>,
    ) -> io::Result<VolumeCapture> {
        let cgroups = users();
        let capture = self.capture_with(snapshots, &cgroups, estimate, check)?;
        match users() {
            // A pod that has started or ended meanwhile explains the change.
            now if now != cgroups && capture.changes.iter().any(Option::is_some) => {
                let estimate = approach(snapshots, check)?;
                self.capture_with(snapshots, &now, estimate, check)
            }
            _ => Ok(capture),
        }
    }

    fn capture_with(
        &self,
        snapshots: &mut [TreeSnapshot],
        cgroups: &[String],
        estimate: Duration,
        check: ProgressCheck<'_>,
    ) -> io::Result<VolumeCapture> {
        let obstacle = if cgroups.is_empty() {
            None
        } else if estimate > 2 * PAUSE_MAX {
            // Paused pods leave the disk and the processors to the copy, but that gains no more than this.
            Some(too_slow(watch_failure(snapshots), &format!("{:.0}", estimate.as_secs_f64())))
        } else {
            match self.capture_paused(snapshots, cgroups, check) {
                Ok(capture) => return Ok(capture),
                Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                    Some(too_slow(watch_failure(snapshots), &format!("over {}", estimate.max(PAUSE_MAX).as_secs())))
                }
                Err(error) => Some(format!("its pods could not be paused: {error}")),
            }
        };
        let changes = snapshots.iter_mut().map(|snapshot| snapshot.capture(false, check));
        let changes = changes.collect::<io::Result<_>>()?;
        Ok(VolumeCapture::without_pause(obstacle, changes))
    }

    fn capture_paused(
        &self,
        snapshots: &mut [TreeSnapshot],
        cgroups: &[String],
        check: ProgressCheck<'_>,
    ) -> io::Result<VolumeCapture> {
        let deadline = Instant::now() + PAUSE_MAX;
        let in_time = || if Instant::now() > deadline { Err(io::ErrorKind::TimedOut.into()) } else { check() };
        let frozen = FrozenPods::freeze(&self.dir, &self.pauses, cgroups, deadline)?;
        let changes = snapshots.iter_mut().map(|snapshot| snapshot.capture(true, &in_time));
        let changes = changes.collect::<io::Result<_>>()?;
        // Later, the watchdog may have resumed them.
        in_time()?;
        let moment = Instant::now();
        let pause = moment - frozen.since;
        drop(frozen);

        let watch_failure = watch_failure(snapshots).map(str::to_owned);
        let reads = || snapshots.iter().map(TreeSnapshot::last_pass_reads);
        let n_bytes_read: u64 = reads().map(|reads| reads.n_bytes).sum();
        let detour = reads().find_map(LastPassReads::detour);
        tracing::info!(?cgroups, ?pause, n_bytes_read, watch_failure, detour, "paused pods to copy their volumes");
        Ok(VolumeCapture { moment, pause: Some(pause), obstacle: None, watch_failure, detour, changes })
    }
}

fn watch_failure(snapshots: &[TreeSnapshot]) -> Option<&str> {
    snapshots.iter().find_map(TreeSnapshot::watch_failure)
}

/// Explains why a pause of so many seconds would be needed.
fn too_slow(watch_failure: Option<&str>, seconds: &str) -> String {
    let mut hint = "try again when the pods write less".to_owned();
    if let Some(why) = watch_failure {
        hint = format!("{hint}; every file has to be checked: {why}");
    }
    format!("copying what changes takes {seconds} s, and pods may be paused for {} s ({hint})", PAUSE_MAX.as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_watch_is_reported_in_addition_to_the_advice() {
        assert!(too_slow(None, "30").ends_with("(try again when the pods write less)"));

        let message = too_slow(Some("too many files are in use"), "30");
        assert!(message.contains("write less") && message.contains("too many files are in use"), "{message}");
    }
}
