//! Image garbage collection for CRI runtimes. They do not report when an image was last used, so the agent tracks that
//! in a file.

use std::{collections::BTreeMap, fs, io, path::Path, time::SystemTime};

use copepod_base::{Durability, replace_file};
use copepod_interfaces::ImageGcRequest;
use copepod_runtime::CriImage;

/// Since when each image has been unused, by its id.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct UnusedImages(BTreeMap<String, SystemTime>);

impl UnusedImages {
    /// Without a readable file the ages begin again, which only keeps images longer.
    pub fn load(path: &Path) -> UnusedImages {
        let stored = fs::read(path).ok().and_then(|json| serde_json::from_slice(&json).ok());
        stored.map(UnusedImages).unwrap_or_default()
    }

    pub fn save(&self, path: &Path) -> io::Result<()> {
        replace_file(path, &serde_json::to_vec(&self.0)?, Durability::Processes)
    }

    /// Updates the record with the current images.
    pub fn note(&mut self, images: &[CriImage], now: SystemTime) {
        self.0.retain(|id, _| images.iter().any(|image| image.id == *id && !image.is_used));
        for image in images.iter().filter(|image| !image.is_used) {
            self.0.entry(image.id.clone()).or_insert(now);
        }
    }

    /// Chooses images to remove until the request is satisfied, the longest unused first.
    pub fn choose(&self, mut images: Vec<CriImage>, request: &ImageGcRequest, now: SystemTime) -> Vec<CriImage> {
        let since = |image: &CriImage| self.0.get(&image.id).copied();
        let unused_for = |image: &CriImage| Some(now.duration_since(since(image)?).unwrap_or_default());
        images.retain(|image| unused_for(image).is_some_and(|age| age >= request.minimum_age));
        images.retain(|image| !image.tags.iter().chain(&image.digests).any(|name| request.needed.contains(name)));
        images.sort_by_key(since);
        let mut freed = 0;
        images.retain(|image| {
            let is_old = !request.maximum_age.is_zero() && unused_for(image) >= Some(request.maximum_age);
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

    use copepod_interfaces::NeededImages;

    use super::*;

    #[test]
    fn the_longest_unused_go_first_and_none_that_was_used_just_now() {
        let begun = SystemTime::now();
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

    #[test]
    fn the_age_survives_a_restart_and_spares_a_needed_image() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("unused");
        let image =
            |id: &str| CriImage { id: id.into(), digests: vec![format!("web@sha256:{id}")], ..CriImage::default() };
        let images = vec![image("a"), image("b")];
        let day = Duration::from_secs(86_400);

        let mut before = UnusedImages::load(&path);
        before.note(&images, SystemTime::UNIX_EPOCH);
        before.save(&path).unwrap();

        let mut after = UnusedImages::load(&path);
        after.note(&images, SystemTime::UNIX_EPOCH + day);
        let request =
            ImageGcRequest { maximum_age: day, needed: NeededImages::new(["sha256:a"]), ..Default::default() };
        let chosen = after.choose(images, &request, SystemTime::UNIX_EPOCH + day);
        assert_eq!(Vec::from_iter(chosen.iter().map(|image| &image.id)), ["b"]);
    }
}
