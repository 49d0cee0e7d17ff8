//! What becomes of a pod's timers when the node's clock goes back. Probes, retries and stops count from times of day, and
//! must not wait until the clock is there again. Times that the status shows stay as they were observed.

use copepod_api::{Timestamp, time};

use crate::{
    observed::{ObservedContainer, ObservedImage, ObservedPod, ObservedSandbox, VolumeSetup},
    site_check::SiteCheck,
};

impl ObservedPod {
    /// Starts the timers again that began after `now`. To be called before each decision.
    pub fn follow_clock(&mut self, now: Timestamp) {
        let mut starts = vec![self.shutdown_since.as_mut(), self.terminating_since.as_mut()];
        if let VolumeSetup::Failed(failure) = &mut self.volumes {
            starts.push(Some(&mut failure.at));
        }
        if let ObservedSandbox::Failed { failure, .. } = &mut self.sandbox {
            starts.push(Some(&mut failure.at));
        }
        restart(starts, now);
        self.containers.values_mut().for_each(|container| container.follow_clock(now));
    }
}

impl ObservedContainer {
    fn follow_clock(&mut self, now: Timestamp) {
        if let Some(stop) = self.stop.as_mut().filter(|stop| time::is_future(stop.since, now)) {
            let step = stop.since.duration_since(now);
            stop.deadline = stop.deadline.and_then(|deadline| deadline.checked_sub(step).ok());
            stop.since = now;
        }
        if let ObservedImage::Failed(failure) = &mut self.image {
            restart([Some(&mut failure.at)], now);
        }
        let failures = [&mut self.start_failure, &mut self.resize_failure];
        restart(failures.map(|failure| failure.as_mut().map(|failure| &mut failure.at)), now);
        let others = [&mut self.image_changed_at, &mut self.registry_checked_at, &mut self.stopped_since];
        restart(others.map(Option::as_mut), now);
        if let SiteCheck::Failing { since, .. } = &mut self.site_check {
            restart([Some(since)], now);
        }
        for probe in self.probes.values_mut() {
            restart([probe.last_at.as_mut(), probe.counted_at.as_mut()], now);
        }
    }
}

fn restart<'a>(starts: impl IntoIterator<Item = Option<&'a mut Timestamp>>, now: Timestamp) {
    for start in starts.into_iter().flatten().filter(|start| time::is_future(**start, now)) {
        *start = now;
    }
}
