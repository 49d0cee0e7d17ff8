//! Makes sure that an image is in the store, and pulls it if it is not.

pub(crate) mod blob;
pub(crate) mod fetch;
pub(crate) mod reuse;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use futures::{
    FutureExt,
    future::{BoxFuture, Shared, WeakShared},
};
use tokio::sync::watch;

use crate::{ImageError, Reference, Registries, RegistryAuthConfig, Store, StoredImage, pull::fetch::Fetcher};

/// Part of the message for an image that is in the store and that the pod's logins may not use.
const NOT_YOURS: &str = "was pulled to this node with credentials that this pod does not have";

/// How long a registry may take to confirm that a tag has not changed, before a pull is reported.
const PROGRESS_DELAY: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegistryPullPolicy {
    /// Asks the registry for the current digest of the tag. Content that is already here is not downloaded again.
    Always,
    IfNotPresent,
    Never,
}

/// Why an image cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EnsureError {
    #[error("{0}")]
    InvalidName(String),
    #[error("{0}")]
    NeverPull(String),
    #[error("{0}")]
    Failed(String),
}

/// The progress of [`Puller::ensure_with_progress`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PullProgress {
    /// The image is in the store, and nothing was downloaded.
    Present,
    /// The image is being pulled. `bytes` is its size in the registry, mostly compressed, where that is known.
    Pulling { bytes: Option<u64> },
    /// The image was pulled. `took` is the time that this caller waited, which includes waiting for others.
    Pulled { bytes: Option<u64>, took: Duration },
}

type Outcome = Result<StoredImage, EnsureError>;
type SharedPull = Shared<BoxFuture<'static, Outcome>>;

/// A pull in progress, and the size of the image once that is known and some of it is missing here.
struct InFlightPull {
    fetching: WeakShared<BoxFuture<'static, Outcome>>,
    bytes: watch::Receiver<Option<u64>>,
}

/// Pulls images into a store.
pub struct Puller {
    shared: Arc<Fetcher>,
    /// Callers that want the same image with the same logins share one pull. It is cancelled when the last of them
    /// stops waiting.
    in_flight: Mutex<BTreeMap<(String, Vec<RegistryAuthConfig>), InFlightPull>>,
}

/// Returns the node's own logins for an image, which all of its pods may use. It is called for each pull that has to
/// ask a registry.
pub type NodeCredentialSource = Arc<dyn Fn(Reference) -> BoxFuture<'static, Vec<RegistryAuthConfig>> + Send + Sync>;

impl Puller {
    /// `mirrors` are pairs of a registry (`*` for all) and the address of a mirror, in the order in which they are
    /// tried.
    pub fn new(
        store: Store,
        mirrors: &[(String, String)],
        registries: &Registries,
        node_logins: NodeCredentialSource,
    ) -> Result<Puller, ImageError> {
        let fetcher = Fetcher::new(store, mirrors, registries, node_logins)?;
        Ok(Puller { shared: fetcher.into(), in_flight: Mutex::default() })
    }

    /// Returns the image that `reference` means, complete and unpacked.
    pub async fn ensure(
        &self,
        reference: &str,
        policy: RegistryPullPolicy,
        credentials: &[RegistryAuthConfig],
    ) -> Outcome {
        self.ensure_with_progress(reference, policy, credentials, &|_| ()).await
    }

    /// As [`Puller::ensure`], and calls `report` with its progress.
    pub async fn ensure_with_progress(
        &self,
        reference: &str,
        policy: RegistryPullPolicy,
        credentials: &[RegistryAuthConfig],
        report: &(dyn Fn(PullProgress) + Send + Sync),
    ) -> Outcome {
        let reference: Reference = reference.parse().map_err(|error| match error {
            ImageError::InvalidName(reason) => EnsureError::InvalidName(reason),
            error => EnsureError::Failed(error.to_string()),
        })?;
        if policy != RegistryPullPolicy::Always {
            match self.shared.local(&reference, credentials).await {
                Ok(Some((image, true))) => {
                    report(PullProgress::Present);
                    return Ok(image);
                }
                Ok(Some((_, false))) if policy == RegistryPullPolicy::Never => {
                    return Err(EnsureError::NeverPull(format!(
                        "{reference} {NOT_YOURS}, and imagePullPolicy is Never"
                    )));
                }
                // Not permitted, missing or damaged: ask the registry.
                Ok(_) | Err(ImageError::Malformed(_)) => (),
                Err(error) => return Err(EnsureError::Failed(error.to_string())),
            }
        }
        if policy == RegistryPullPolicy::Never {
            return Err(EnsureError::NeverPull(format!(
                "{reference} is not present on this node, and imagePullPolicy is Never"
            )));
        }
        let reason = match self.fetch(&reference, credentials, report).await {
            Err(EnsureError::Failed(reason)) => reason,
            fetched => return fetched,
        };
        Err(EnsureError::Failed(match self.shared.local(&reference, credentials).await {
            Ok(Some((_, false))) => format!("{reason}; the image {NOT_YOURS}: add imagePullSecrets to the pod"),
            Ok(Some((_, true))) if policy == RegistryPullPolicy::Always => {
                format!("{reason}; the image is already on this node, and imagePullPolicy: IfNotPresent would use it")
            }
            _ => reason,
        }))
    }

    async fn fetch(
        &self,
        reference: &Reference,
        credentials: &[RegistryAuthConfig],
        report: &(dyn Fn(PullProgress) + Send + Sync),
    ) -> Outcome {
        let begun = Instant::now();
        let (mut fetching, mut size) = self.fetch_together(reference, credentials);
        let mut is_reported = false;
        let outcome = {
            let known = async { size.wait_for(Option::is_some).await.map(|bytes| *bytes) };
            let late = tokio::time::sleep(PROGRESS_DELAY);
            tokio::pin!(known, late);
            loop {
                tokio::select! {
                    biased;
                    Ok(bytes) = &mut known, if !is_reported => {
                        report(PullProgress::Pulling { bytes });
                        is_reported = true;
                    }
                    outcome = &mut fetching => break outcome,
                    () = &mut late, if !is_reported => {
                        report(PullProgress::Pulling { bytes: None });
                        is_reported = true;
                    }
                }
            }
        };
        match (&outcome, is_reported) {
            (Ok(_), true) => report(PullProgress::Pulled { bytes: *size.borrow(), took: begun.elapsed() }),
            (Ok(_), false) => report(PullProgress::Present),
            // Whoever sees the failure should first have seen what failed.
            (Err(_), false) => report(PullProgress::Pulling { bytes: None }),
            (Err(_), true) => (),
        }
        outcome
    }

    fn fetch_together(
        &self,
        reference: &Reference,
        credentials: &[RegistryAuthConfig],
    ) -> (SharedPull, watch::Receiver<Option<u64>>) {
        let mut in_flight = self.in_flight.lock().unwrap_or_else(|lock| lock.into_inner());
        in_flight.retain(|_, one| one.fetching.upgrade().is_some_and(|fetching| fetching.peek().is_none()));
        let key = (reference.to_string(), credentials.to_vec());
        if let Some(one) = in_flight.get(&key)
            && let Some(fetching) = one.fetching.upgrade()
        {
            return (fetching, one.bytes.clone());
        }
        let (fetcher, reference, credentials) = (self.shared.clone(), reference.clone(), credentials.to_vec());
        let (size, bytes) = watch::channel(None);
        let fetching = async move { fetcher.fetch(&reference, &credentials, &size).await }.boxed().shared();
        if let Some(weak) = fetching.downgrade() {
            in_flight.insert(key, InFlightPull { fetching: weak, bytes: bytes.clone() });
        }
        (fetching, bytes)
    }
}
