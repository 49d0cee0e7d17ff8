//! Makes sure that an image is in the store, and pulls it if it is not.

pub(crate) mod blob;
pub(crate) mod failure;
pub(crate) mod fetch;
pub(crate) mod reuse;
pub(crate) mod slots;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use copepod_api::{compose::lifecycle::ImageMetadata, pod::obstacles::PullFailureKind, pulled_images::StoredTag};
use copepod_interfaces::{PullProgressCallback, PulledLayerConsumer};
use futures::{
    FutureExt,
    future::{BoxFuture, Shared, WeakShared},
};
use tokio::sync::watch;

use crate::{
    ImageError, PullError, PullProgress, Reference, Registries, RegistryAuthConfig, RegistryPullPolicy, Store,
    StoredImage,
    pull::{
        fetch::{FetchGoal, Fetcher, blocking},
        slots::NodeSlots,
    },
};

/// Part of the message for an image that is in the store and that the pod's logins may not use.
const NOT_YOURS: &str = "was pulled to this node with credentials that this pod does not have";

/// How long a registry may take to confirm that a tag has not changed, before a pull is reported.
const PROGRESS_DELAY: Duration = Duration::from_secs(2);

type Outcome = Result<StoredImage, PullError>;
type SharedPull = Shared<BoxFuture<'static, Outcome>>;

/// The image of a pull, once that is known and some of it is missing here.
type MissingImage = watch::Receiver<Option<StoredImage>>;

struct InFlightPull {
    fetching: WeakShared<BoxFuture<'static, Outcome>>,
    missing: MissingImage,
}

/// Callers for whom all of this is the same share one pull. Others share its downloads, by the locks of blobs.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct PullKey {
    namespace: String,
    reference: String,
    credentials: Vec<RegistryAuthConfig>,
}

/// Pulls images into a store.
pub struct Puller {
    store: Store,
    shared: Arc<Fetcher>,
    slots: NodeSlots,
    /// A pull is cancelled when the last of its callers stops waiting. What it has received stays for the next one.
    in_flight: Mutex<BTreeMap<PullKey, InFlightPull>>,
}

/// Returns the node's own logins for an image, which all of its pods may use. It is called for each pull that has to
/// ask a registry.
pub type NodeCredentialSource = Arc<dyn Fn(Reference) -> BoxFuture<'static, NodePullCredentials> + Send + Sync>;

#[derive(Default)]
pub struct NodePullCredentials {
    pub logins: Vec<RegistryAuthConfig>,
    /// The programs and files that failed. Their output may contain secrets, so it is only in the node's log.
    pub failed_sources: Vec<String>,
}

impl NodePullCredentials {
    /// Adds the failed sources to the error of a pull.
    pub fn explain(&self, error: PullError) -> PullError {
        if self.failed_sources.is_empty() {
            return error;
        }
        let sources = self.failed_sources.join(", ");
        PullError::new(
            error.kind,
            format!("{error}; the node failed to get credentials from {sources} (see its agent's log)"),
        )
    }
}

impl Puller {
    /// `mirrors` are pairs of a registry (`*` for all) and the address of a mirror, in the order in which they are
    /// tried.
    pub fn new(
        store: Store,
        mirrors: &[(String, String)],
        registries: &Registries,
        node_logins: NodeCredentialSource,
    ) -> Result<Puller, ImageError> {
        let fetcher = Fetcher::new(store.clone(), mirrors, registries, node_logins)?;
        Ok(Puller { store, shared: fetcher.into(), slots: NodeSlots::new(), in_flight: Mutex::default() })
    }

    /// Returns the image that `reference` means, complete and unpacked.
    pub async fn ensure(
        &self,
        reference: &str,
        policy: RegistryPullPolicy,
        credentials: &[RegistryAuthConfig],
    ) -> Outcome {
        self.ensure_with_progress("", reference, policy, credentials, &|_| ()).await
    }

    /// As [`Puller::ensure`], within the share of a namespace, and calls `report` with its progress.
    pub async fn ensure_with_progress(
        &self,
        namespace: &str,
        reference: &str,
        policy: RegistryPullPolicy,
        credentials: &[RegistryAuthConfig],
        report: PullProgressCallback<'_>,
    ) -> Outcome {
        let reference: Reference = reference.parse().map_err(failure::of_store)?;
        let never = |why: &str| {
            PullError::new(PullFailureKind::NeverPull, format!("{reference} {why}, and imagePullPolicy is Never"))
        };
        if policy != RegistryPullPolicy::Always {
            match self.shared.local(&reference, credentials, true).await {
                Ok(Some((image, true))) => {
                    report(PullProgress::Present);
                    return Ok(image);
                }
                Ok(Some((_, false))) if policy == RegistryPullPolicy::Never => return Err(never(NOT_YOURS)),
                // Not permitted, missing or damaged: ask the registry.
                Ok(_) | Err(ImageError::Malformed(_)) => (),
                Err(error) => return Err(failure::of_store(error)),
            }
        }
        if policy == RegistryPullPolicy::Never {
            return Err(never("is not present on this node"));
        }
        let (fetching, missing) = self.fetch_together(namespace, &reference, credentials);
        let error = match self.follow(fetching, missing, report).await {
            Ok(image) => return Ok(image),
            Err(error) => error,
        };
        let message = match self.shared.local(&reference, credentials, false).await {
            Ok(Some((_, false))) => format!("{error}; the image {NOT_YOURS}"),
            Ok(Some((_, true))) if policy == RegistryPullPolicy::Always => {
                format!("{error}; the image is already on this node, and imagePullPolicy: IfNotPresent would use it")
            }
            _ => error.message,
        };
        Err(PullError { message, ..error })
    }

    /// Reads the metadata of an image, from the store or else from its registry. No layer is downloaded.
    pub async fn metadata(
        &self,
        reference: &str,
        credentials: &[RegistryAuthConfig],
    ) -> Result<ImageMetadata, PullError> {
        let reference: Reference = reference.parse().map_err(failure::of_store)?;
        let image = match self.shared.local(&reference, credentials, false).await {
            Ok(Some((image, true))) => image,
            _ => self.shared.fetch(&reference, credentials, &FetchGoal::Configuration).await?,
        };
        crate::metadata::of(image).map_err(failure::of_store)
    }

    /// Pulls only the layers that `consumer` selects, within the share of a namespace. The image gets no name.
    pub async fn pull_layers(
        &self,
        namespace: &str,
        reference: &str,
        credentials: &[RegistryAuthConfig],
        consumer: Arc<dyn PulledLayerConsumer>,
    ) -> Result<(), PullError> {
        let reference: Reference = reference.parse().map_err(failure::of_store)?;
        let goal = FetchGoal::SelectedLayers { slots: self.slots.for_pull(namespace), consumer };
        self.shared.fetch(&reference, credentials, &goal).await.map(drop)
    }

    /// Asks the registry for the digest of a tag.
    pub async fn resolve(&self, reference: &str, credentials: &[RegistryAuthConfig]) -> Result<String, PullError> {
        let reference: Reference = reference.parse().map_err(failure::of_store)?;
        Ok(self.shared.resolve(&reference, credentials).await?.to_string())
    }

    /// Returns what the store has under a tag, if these credentials may use it.
    pub async fn find(
        &self,
        reference: &str,
        credentials: &[RegistryAuthConfig],
    ) -> Result<Option<StoredTag>, PullError> {
        let reference: Reference = reference.parse().map_err(failure::of_store)?;
        self.shared.find(reference, credentials.to_vec()).await.map_err(failure::of_store)
    }

    /// Waits for a pull, and reports its progress.
    async fn follow(
        &self,
        mut fetching: SharedPull,
        missing: MissingImage,
        report: PullProgressCallback<'_>,
    ) -> Outcome {
        let begun = Instant::now();
        let size = || missing.borrow().as_ref().map(StoredImage::size);
        let mut watched = missing.clone();
        let is_download = async { watched.wait_for(Option::is_some).await.is_ok() };
        let quick = tokio::select! {
            biased;
            true = is_download => None,
            outcome = &mut fetching => Some(outcome),
            () = tokio::time::sleep(PROGRESS_DELAY) => None,
        };
        if let Some(Ok(image)) = quick.as_ref().filter(|_| size().is_none()) {
            report(PullProgress::Present);
            return Ok(image.clone());
        }
        // Whoever sees a failure should first have seen what failed.
        report(PullProgress::Pulling { bytes: size() });
        let image = match quick {
            Some(outcome) => outcome?,
            None => tokio::select! {
                outcome = fetching => outcome?,
                never = self.report_received(&missing, report) => match never {},
            },
        };
        report(PullProgress::Pulled { bytes: size(), took: begun.elapsed() });
        Ok(image)
    }

    async fn report_received(
        &self,
        missing: &MissingImage,
        report: PullProgressCallback<'_>,
    ) -> std::convert::Infallible {
        loop {
            tokio::time::sleep(PullProgress::INTERVAL).await;
            let Some(image) = missing.borrow().clone() else { continue };
            let total = image.size();
            let store = self.store.clone();
            if let Ok(bytes) = blocking(move || Ok(store.received_bytes(&image.layers))).await {
                report(PullProgress::Received { bytes, total });
            }
        }
    }

    fn fetch_together(
        &self,
        namespace: &str,
        reference: &Reference,
        credentials: &[RegistryAuthConfig],
    ) -> (SharedPull, MissingImage) {
        let mut in_flight = self.in_flight.lock().unwrap_or_else(|lock| lock.into_inner());
        in_flight.retain(|_, one| one.fetching.upgrade().is_some_and(|fetching| fetching.peek().is_none()));
        let credentials = credentials.to_vec();
        let key =
            PullKey { namespace: namespace.into(), reference: reference.to_string(), credentials: credentials.clone() };
        if let Some(one) = in_flight.get(&key)
            && let Some(fetching) = one.fetching.upgrade()
        {
            return (fetching, one.missing.clone());
        }
        let fetcher = self.shared.clone();
        let reference = reference.clone();
        let (sender, missing) = watch::channel(None);
        let goal = FetchGoal::Layers { slots: self.slots.for_pull(namespace), missing: sender };
        let fetching = async move { fetcher.fetch(&reference, &credentials, &goal).await }.boxed().shared();
        if let Some(weak) = fetching.downgrade() {
            in_flight.insert(key, InFlightPull { fetching: weak, missing: missing.clone() });
        }
        (fetching, missing)
    }
}
