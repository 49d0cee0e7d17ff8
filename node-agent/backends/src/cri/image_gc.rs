//! Image garbage collection for CRI runtimes. They do not report when an image was last used, so the agent tracks that
//! in memory, as kubelets do.

use std::{collections::BTreeMap, time::Instant};

use copepod_interfaces::ImageGcRequest;
use copepod_runtime::CriImage;

/// Since when each image has been unused, by its id.
#[derive(Default)]
pub struct UnusedImages(BTreeMap<String, Instant>);

impl UnusedImages {
    /// Updates the record with the current images.
    pub fn note(&mut self, images: &[CriImage], now: Instant) {
        self.0.retain(|id, _| images.iter().any(|image| image.id == *id && !image.is_used));
        for image in images.iter().filter(|image| !image.is_used) {
            self.0.entry(image.id.clone()).or_insert(now);
        }
    }

    /// Chooses images to remove until the request is satisfied, the longest unused first.
    pub fn choose(&self, mut images: Vec<CriImage>, request: &ImageGcRequest, now: Instant) -> Vec<CriImage> {
        let since = |image: &CriImage| self.0.get(&image.id).copied();
        images.retain(|image| since(image).is_some_and(|since| now.duration_since(since) >= request.minimum_age));
        images.sort_by_key(since);
        let mut freed = 0;
        images.retain(|image| {
            let unused_for = since(image).map(|since| now.duration_since(since)).unwrap_or_default();
            let is_old = !request.maximum_age.is_zero() && unused_for >= request.maximum_age;
            let goes = freed < request.bytes || is_old;
            freed += if goes { image.bytes } else { 0 };
            goes
        });
        images
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_longest_unused_go_first_and_none_that_was_used_just_now() {
        let begun = Instant::now();
        let at = |minutes: u64| begun + Duration::from_secs(60 * minutes);
        let images = |used: &str| -> Vec<CriImage> {
            let ids = ["a", "b", "c", "d"];
            let one =
                |id: &str| CriImage { id: id.into(), bytes: 10, is_used: used.contains(id), ..CriImage::default() };
            ids.map(one).into()
        };
        let mut unused = UnusedImages::default();
        unused.note(&images("abc"), at(0));
        unused.note(&images("ac"), at(1));
        unused.note(&images("a"), at(9));
        let chosen = |bytes: u64, maximum_age: Duration| {
            let request =
                ImageGcRequest { bytes, minimum_age: Duration::from_secs(120), maximum_age, ..Default::default() };
            let chosen = unused.choose(images("a"), &request, at(10));
            chosen.into_iter().map(|image| image.id).collect::<String>()
        };
        assert_eq!(chosen(5, Duration::ZERO), "d");
        assert_eq!(chosen(11, Duration::ZERO), "db");
        assert_eq!(chosen(1000, Duration::ZERO), "db", "c was used a minute ago");
        assert_eq!(chosen(0, Duration::from_secs(9 * 60 + 30)), "d");
    }
}
