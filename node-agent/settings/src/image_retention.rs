//! Decides how much image garbage collection has to free.

use std::time::Duration;

use copepod_base::disk::{self, DiskLevel, DiskPolicy, DiskReading};
use copepod_interfaces::ImageGcRequest;

/// The kubelet's two thresholds of image garbage collection, as percentages of the disk in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImageGcThresholds {
    /// Unused images are removed from this usage on. 100 disables the threshold.
    pub high: u8,
    /// They are removed until the usage is down to this.
    pub low: u8,
}

impl ImageGcThresholds {
    /// Returns the thresholds if the user has set one of them. The other then has the kubelet's default.
    pub(crate) fn of_flags(high: Option<u8>, low: Option<u8>) -> Option<ImageGcThresholds> {
        if high.is_none() && low.is_none() {
            return None;
        }
        Some(ImageGcThresholds { high: high.unwrap_or(85), low: low.unwrap_or(80) })
    }

    fn excess(self, disk: DiskReading) -> u64 {
        let share = |percent: u8| (u128::from(disk.capacity) * u128::from(percent.min(100)) / 100) as u64;
        let used = disk.capacity.saturating_sub(disk.available);

        if self.high < 100 && used >= share(self.high) { used.saturating_sub(share(self.low)) } else { 0 }
    }
}

/// How long a node keeps images that no container uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ImageRetention {
    /// The policy of the file system with the images.
    pub disk: DiskPolicy,
    /// These replace the policy's `reclaim` mark for images.
    pub thresholds: Option<ImageGcThresholds>,
    pub minimum_age: Duration,
    pub maximum_age: Duration,
}

impl ImageRetention {
    /// The default of `imageMinimumGCAge`.
    const DEFAULT_MINIMUM_AGE: Duration = Duration::from_secs(120);

    /// The default of `imageMaximumGCAge`.
    const DEFAULT_MAXIMUM_AGE: Duration = Duration::from_secs(24 * 3600);

    /// Returns the retention for the moment before an old copy of a volume is deleted.
    ///
    /// A deleted application leaves its image and its volume at the same time, and only the image can be fetched again.
    /// So the default minimum age does not apply. Another age is the user's choice, and stays.
    pub fn before_deleting_data(self) -> ImageRetention {
        if self.minimum_age != Self::DEFAULT_MINIMUM_AGE {
            return self;
        }
        ImageRetention { minimum_age: Duration::ZERO, ..self }
    }

    /// Returns what to remove of the images that nothing needs: the old ones, and those that bring the disk close to an
    /// alert. The caller adds the needed images.
    pub fn routine_request(&self, disk: DiskReading) -> ImageGcRequest {
        let margin = disk::default_floor(disk.capacity);
        let start = self.disk.marks(disk.capacity).warn.saturating_add(margin);
        let is_short = self.thresholds.is_none() && disk.capacity > 0 && disk.available < start;
        let bytes = if is_short { (start - disk.available).saturating_add(margin) } else { 0 };

        let keeps_all = self.is_disabled() && self.maximum_age == Self::DEFAULT_MAXIMUM_AGE;
        let maximum_age = if keeps_all { Duration::ZERO } else { self.maximum_age };
        ImageGcRequest { maximum_age, ..self.request_for(bytes) }
    }

    /// Returns what to remove from a disk that is short of space, even if a release needs it.
    pub fn request(&self, disk: DiskReading) -> ImageGcRequest {
        let is_at_floor = self.disk.level(disk) == DiskLevel::Floor || self.disk.inode_room(disk) == 0;
        let bytes = match self.thresholds {
            // As with the kubelet, unused images are removed before a pod is evicted, whatever the thresholds are.
            _ if is_at_floor => u64::MAX,
            Some(thresholds) => thresholds.excess(disk),
            None => self.disk.shortage(disk),
        };
        self.request_for(bytes)
    }

    /// Returns what to remove for a new image that is `bytes` too large.
    pub fn request_room(&self, bytes: u64) -> ImageGcRequest {
        ImageGcRequest { keeps_previous: true, ..self.request_for(if self.is_disabled() { 0 } else { bytes }) }
    }

    fn is_disabled(&self) -> bool {
        self.thresholds.is_some_and(|thresholds| thresholds.high >= 100)
    }

    fn request_for(&self, bytes: u64) -> ImageGcRequest {
        ImageGcRequest {
            bytes,
            keeps_previous: self.thresholds.is_none(),
            minimum_age: self.minimum_age,
            ..ImageGcRequest::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes_to_free(high: Option<u8>, available: u64) -> u64 {
        let retention = ImageRetention { thresholds: ImageGcThresholds::of_flags(high, None), ..Default::default() };
        retention.request(DiskReading { capacity: 1000, available, ..DiskReading::default() }).bytes
    }

    #[test]
    fn by_default_images_are_removed_below_the_reclaim_mark() {
        assert_eq!(bytes_to_free(None, 100), 0);
        assert_eq!(bytes_to_free(None, 90), 30);
        assert_eq!(bytes_to_free(None, 19), u64::MAX);
    }

    #[test]
    fn unneeded_images_are_removed_after_a_day_and_before_the_alert() {
        let day = Duration::from_secs(86_400);
        for (high, available, bytes, maximum_age) in [
            (None, 220, 0, day),
            (None, 219, 21, day),
            (None, 150, 90, day),
            (Some(95), 150, 0, day),
            (Some(100), 150, 0, Duration::ZERO),
        ] {
            let settings =
                crate::resources::ResourceSettings { image_gc_high_threshold_percent: high, ..Default::default() };
            let retention = settings.image_retention(DiskPolicy::default());
            let disk = DiskReading { capacity: 1000, available, ..DiskReading::default() };

            let request = retention.routine_request(disk);
            assert_eq!((request.bytes, request.maximum_age), (bytes, maximum_age), "{high:?} {available}");
            assert!(retention.request(disk).is_empty(), "that request does not know the needed images");
        }
    }

    #[test]
    fn thresholds_of_the_user_work_as_in_the_kubelet() {
        assert_eq!(bytes_to_free(Some(85), 151), 0);
        assert_eq!(bytes_to_free(Some(85), 150), 50);
        assert_eq!(bytes_to_free(Some(95), 60), 0);
        assert_eq!(bytes_to_free(Some(100), 30), 0);
        assert_eq!(bytes_to_free(Some(100), 19), u64::MAX);
    }

    #[test]
    fn a_new_image_displaces_others_unless_the_user_has_disabled_collection() {
        let disabled =
            ImageRetention { thresholds: ImageGcThresholds::of_flags(Some(100), None), ..Default::default() };

        assert_eq!(ImageRetention::default().request_room(7).bytes, 7);
        assert!(disabled.request_room(7).is_empty());
    }

    #[test]
    fn a_disk_that_could_not_be_measured_loses_no_image() {
        assert!(ImageRetention::default().request(DiskReading::default()).is_empty());
    }
}
