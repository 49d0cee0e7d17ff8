//! Has the node pull the base layers of an image from their registry, while this machine builds and sends the rest.
//!
//! The hint has only the name of the base, so the node uses its own logins and those of the namespace. A push waits for
//! the node only while that looks faster than sending the layers itself.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use copepod_api::pushed_images::{BaseImageHint, BasePullReport, VerifiedLayer};
use copepod_oci::Reference;
use copepod_transport::proxy::is_loopback;
use futures::FutureExt;
use tokio::{
    sync::watch,
    time::{timeout, timeout_at},
};
use tracing::debug;

use super::{SharedWork, dockerfile::FinalBase, engine::EngineImage, pieces::PieceSender, upload::ImageUpload};

/// How long a push waits for a registry to list the layers, or for a download that has stalled.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(3);

/// A push does not wait for a registry that has been silent for this long, counting the time of the build.
const LISTING_TIMEOUT: Duration = Duration::from_secs(10);

/// A download's speed means nothing before this time. It is also allowed to take this much longer than a push.
const WARM_UP: Duration = Duration::from_secs(1);

/// A node reports twice a second, so after this time its connection is lost.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// A node's pull of base layers. It ends when this is dropped.
pub struct BasePull<'a> {
    /// Receives the reports. It must be polled beside the other methods.
    pub work: SharedWork<'a, ()>,
    state: watch::Receiver<Option<ObservedPull>>,
    began: Instant,
}

#[derive(Clone)]
struct ObservedPull {
    report: BasePullReport,
    listed_at: Instant,
    progressed_at: Instant,
}

impl<'a> BasePull<'a> {
    pub fn start(upload: ImageUpload<'a>, hint: impl Future<Output = Option<BaseImageHint>> + 'a) -> BasePull<'a> {
        let (observed, state) = watch::channel(None);
        let work = async move {
            let Some(hint) = hint.await else { return };
            let mut reports = match upload.pull_base(&hint).await {
                Ok(reports) => reports,
                Err(error) => return debug!(hint.image, error.message, "the node cannot pull the base image"),
            };

            while let Ok(Some(line)) = timeout(REPORT_TIMEOUT, reports.line()).await
                && let Ok(report) = serde_json::from_slice(&line)
            {
                observed.send_modify(|state| *state = Some(ObservedPull::after(state.take(), report, Instant::now())));
            }
        };
        BasePull { work: work.boxed_local().shared(), state, began: Instant::now() }
    }

    /// Returns the layers that the node has pulled, or is still pulling.
    pub async fn promised_layers(&self) -> Vec<VerifiedLayer> {
        let mut state = self.state.clone();
        let deadline = (Instant::now() + REGISTRY_TIMEOUT).min(self.began + LISTING_TIMEOUT);
        let _ = timeout_at(deadline.into(), state.wait_for(Option::is_some)).await;

        let Some(ObservedPull { report, .. }) = state.borrow().clone() else { return Vec::new() };
        let has_ended = state.has_changed().is_err();
        report.stored.into_iter().chain(report.pending.into_iter().filter(|_| !has_ended)).collect()
    }

    /// Waits until the node has these layers. Returns false if it has failed, or if sending them would be faster.
    pub async fn wait_for(&self, layers: &[VerifiedLayer], sender: &PieceSender, upload: &ImageUpload<'_>) -> bool {
        let mut state = self.state.clone();
        let mut has_ended = false;
        loop {
            let Some(observed) = state.borrow_and_update().clone() else { return false };
            let missing = layers.iter().filter(|layer| !observed.report.stored.contains(layer));
            let missing_bytes: Vec<u64> = missing.map(|layer| layer.blob.size).collect();
            if missing_bytes.is_empty() || has_ended {
                return missing_bytes.is_empty();
            }

            if let Some(remaining) = observed.remaining_seconds(Instant::now()) {
                let own_seconds = missing_bytes.iter().sum::<u64>() as f64 / sender.link_speed(upload).await;
                if remaining >= own_seconds + WARM_UP.as_secs_f64() {
                    debug!(remaining, own_seconds, "sending the base layers is faster than the node's pull");
                    return false;
                }
            }
            has_ended = state.changed().await.is_err();
        }
    }
}

impl ObservedPull {
    fn after(earlier: Option<ObservedPull>, report: BasePullReport, now: Instant) -> ObservedPull {
        match earlier {
            None => ObservedPull { report, listed_at: now, progressed_at: now },
            Some(earlier) if earlier.report == report => earlier,
            Some(earlier) => ObservedPull { report, progressed_at: now, ..earlier },
        }
    }

    /// Estimates how long the download will continue. Returns `None` if it is too early to tell, or if it will end
    /// soon. The time to unpack the layers does not count, because pushed layers need it too.
    fn remaining_seconds(&self, now: Instant) -> Option<f64> {
        let BasePullReport { pending, stored, received } = &self.report;
        let total = pending.iter().chain(stored).map(|layer| layer.blob.size).fold(0, u64::saturating_add);
        let remaining = total.saturating_sub(*received);
        let elapsed = now - self.listed_at;
        if remaining == 0 || elapsed < WARM_UP {
            return None;
        }

        if now - self.progressed_at >= REGISTRY_TIMEOUT {
            return Some(f64::INFINITY);
        }
        let seconds = elapsed.as_secs_f64() * remaining as f64 / *received as f64;
        (*received > 0 && seconds > WARM_UP.as_secs_f64()).then_some(seconds)
    }
}

/// Returns the hint to send before a build. `local` is the engine's copy of the base, and `known` has the uncompressed
/// digests of the namespace's layers.
///
/// Without a local copy, the builder asks the registry for the tag, and so does the node. It does that only for a first
/// push, because registries count such requests.
pub fn hint_before_build(
    base: &FinalBase,
    local: Option<&EngineImage>,
    known: &BTreeSet<String>,
    is_first_push: bool,
) -> Option<BaseImageHint> {
    let name: Reference = base.name.parse().ok()?;
    let Some(local) = local else { return hint(&name, None).filter(|_| is_first_push) };

    let origins: Vec<Reference> = local.repo_digests.iter().flatten().filter_map(|it| it.parse().ok()).collect();
    let origin = origins.iter().find(|origin| origin.same_repository(&name)).or(origins.first())?;
    hint(origin, Some(missing_of(&local.root_fs.diff_ids, known)?))
}

/// Returns the hint for a base that has changed since the previous push, and of which the engine has no copy.
pub fn hint_after_build(base: &FinalBase, diff_ids: &[String], known: &BTreeSet<String>) -> Option<BaseImageHint> {
    let surely_of_base = &diff_ids[..diff_ids.len().saturating_sub(base.n_added_layers)];
    missing_of(surely_of_base, known)?;
    hint(&base.name.parse().ok()?, missing_of(diff_ids, known))
}

/// A loopback address means another registry on the node than here.
fn hint(image: &Reference, diff_ids: Option<BTreeSet<String>>) -> Option<BaseImageHint> {
    (!is_loopback(image.registry())).then(|| BaseImageHint { image: image.to_string(), diff_ids })
}

fn missing_of(diff_ids: &[String], known: &BTreeSet<String>) -> Option<BTreeSet<String>> {
    let missing: BTreeSet<String> = diff_ids.iter().filter(|it| !known.contains(*it)).cloned().collect();
    (!missing.is_empty()).then_some(missing)
}

#[cfg(test)]
mod tests {
    use copepod_api::pushed_images::PushedBlob;
    use copepod_oci::Digest;

    use super::{super::engine::EngineLayers, *};

    fn words<C: FromIterator<String>>(text: &str) -> C {
        text.split_whitespace().map(str::to_owned).collect()
    }

    fn shown(hint: Option<BaseImageHint>) -> String {
        let Some(BaseImageHint { image, diff_ids }) = hint else { return "none".to_owned() };
        let layers = diff_ids.map_or_else(|| "all".to_owned(), |it| Vec::from_iter(it).join(" "));
        format!("{}: {layers}", image.replace(&Digest::of(b"").to_string(), "digest"))
    }

    #[test]
    fn a_registry_is_asked_only_for_a_base_that_it_may_have_and_that_is_missing() {
        for (name, origins, known, is_first_push, expected) in [
            ("r.io/os:1", Some("a.io/os r.io/os"), "a", false, "r.io/os@digest: b"),
            ("renamed", Some("r.io/os"), "", true, "r.io/os@digest: a b"),
            ("r.io/os:1", Some("r.io/os"), "a b", true, "none"),
            ("built-here", Some(""), "", true, "none"),
            ("localhost:5000/os", Some("r.io/os localhost:5000/os"), "", true, "none"),
            ("r.io/os:1", None, "", true, "r.io/os:1: all"),
            ("r.io/os:1", None, "", false, "none"),
        ] {
            let local = origins.map(|origins| EngineImage {
                repo_digests: Some(origins.split_whitespace().map(|it| format!("{it}@{}", Digest::of(b""))).collect()),
                root_fs: EngineLayers { diff_ids: words("a b") },
                ..EngineImage::default()
            });
            let base = FinalBase { name: name.to_owned(), n_added_layers: 1 };
            assert_eq!(shown(hint_before_build(&base, local.as_ref(), &words(known), is_first_push)), expected);
        }

        let base = FinalBase { name: "r.io/os:1".to_owned(), n_added_layers: 1 };
        for (known, expected) in [("a b", "none"), ("a", "r.io/os:1: b c")] {
            assert_eq!(shown(hint_after_build(&base, &words::<Vec<_>>("a b c"), &words(known))), expected);
        }
    }

    #[test]
    fn the_remaining_time_follows_from_the_speed_so_far() {
        let listed_at = Instant::now();
        let at = |millis| listed_at + Duration::from_millis(millis);
        let layer = VerifiedLayer { blob: PushedBlob { digest: String::new(), size: 100 }, diff_id: String::new() };

        for (received, progressed_at, now, expected) in [
            (1, 500, 900, None),
            (20, 2_000, 2_000, Some(8.0)),
            (90, 2_000, 2_000, None),
            (0, 0, 2_000, None),
            (0, 0, 3_000, Some(f64::INFINITY)),
            (90, 1_000, 4_000, Some(f64::INFINITY)),
            (100, 1_000, 60_000, None),
        ] {
            let report = BasePullReport { pending: vec![layer.clone()], stored: Vec::new(), received };
            let observed = ObservedPull { report, listed_at, progressed_at: at(progressed_at) };
            assert_eq!(observed.remaining_seconds(at(now)), expected, "{received} at {now}");
        }
    }
}
