//! Pulls an image from the first endpoint that serves it.
//!
//! A layer is unpacked as soon as it has arrived, while others are still being downloaded. The name is written last, so
//! it never refers to an incomplete image.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::SystemTime,
};

use bytes::Bytes;
use copepod_base::task;
use futures::future::try_join_all;
use tokio::sync::{Semaphore, watch};

use crate::{
    Digest, EnsureError, ImageAccessPolicy, ImageError, Layer, NodeCredentialSource, Platform, Reference, Registries,
    RegistryAuthConfig, Store, StoredImage,
    manifest::{INDEX_DEPTH_MAX, ImageManifest, ManifestOrIndex},
    pull::{blob::fetch_blob, reuse::ReusableContent},
    registry::{
        RegistryClient, RegistryError,
        credentials::matching_credentials,
        hosts::{RegistryEndpoint, RegistryHosts},
    },
    store::layers::{unpack_once, unpack_or_check},
};

/// How many layers an agent downloads and unpacks at once; unpacking uses one processor each.
const LAYERS_AT_ONCE: usize = 6;

/// How many of them may belong to one image. One connection rarely fills the bandwidth, and four mostly do. The rest is
/// left for a small image that is pulled at the same time as a large one.
const LAYERS_OF_AN_IMAGE_AT_ONCE: usize = 4;

pub(crate) struct Fetcher {
    store: Store,
    hosts: Arc<RegistryHosts>,
    rights: Arc<ImageAccessPolicy>,
    node_logins: NodeCredentialSource,
    layers: Semaphore,
    rate_limits: Mutex<RateLimits>,
}

/// Rate limits, by registry and user: when each ends, and the registry's message.
type RateLimits = BTreeMap<(String, String), (SystemTime, String)>;

/// Why an image could not be pulled from one endpoint.
pub(crate) enum FetchError {
    Refused(RegistryError),
    /// An error of this machine: another endpoint would not help.
    Local(ImageError),
}

impl From<RegistryError> for FetchError {
    fn from(refusal: RegistryError) -> FetchError {
        FetchError::Refused(refusal)
    }
}

impl From<ImageError> for FetchError {
    fn from(error: ImageError) -> FetchError {
        match error {
            ImageError::Malformed(reason) => FetchError::Refused(RegistryError::Content(reason)),
            ImageError::Missing(reason) => FetchError::Refused(RegistryError::Missing(reason)),
            error => FetchError::Local(error),
        }
    }
}

/// The login for a request to an endpoint.
#[derive(Clone, Copy)]
struct Login<'a> {
    credential: Option<&'a RegistryAuthConfig>,
    /// The login is the node's own: all of its pods may use images that it has pulled.
    is_of_node: bool,
}

impl Login<'_> {
    const NONE: Login<'static> = Login { credential: None, is_of_node: false };
}

/// A registry, and what need not come from it.
type BlobSource<'a> = (&'a RegistryClient<'a>, &'a ReusableContent);

/// The available logins.
struct Logins<'a> {
    of_pod: &'a [RegistryAuthConfig],
    of_node: Vec<RegistryAuthConfig>,
}

impl Fetcher {
    pub fn new(
        store: Store,
        mirrors: &[(String, String)],
        registries: &Registries,
        node_logins: NodeCredentialSource,
    ) -> Result<Fetcher, ImageError> {
        Ok(Fetcher {
            store,
            hosts: RegistryHosts::new(mirrors, &registries.config_path)?.into(),
            rights: ImageAccessPolicy::new(registries).into(),
            node_logins,
            layers: Semaphore::new(LAYERS_AT_ONCE),
            rate_limits: Mutex::default(),
        })
    }

    /// Returns the image in the store, and whether these logins may use it.
    pub async fn local(
        &self,
        reference: &Reference,
        logins: &[RegistryAuthConfig],
    ) -> Result<Option<(StoredImage, bool)>, ImageError> {
        let (store, reference, logins) = (self.store.clone(), reference.clone(), logins.to_vec());
        let rights = self.rights.clone();
        blocking(move || {
            let Some((image, access)) = store.find_with_access(&reference)? else { return Ok(None) };
            let may = rights.allow(&reference, access.as_ref(), &logins);
            if may {
                store.unpack(&image)?;
            }
            Ok(Some((image, may)))
        })
        .await
    }

    /// `size` receives the image's size in the registry as soon as that is known, if some of it is missing here.
    pub async fn fetch(
        &self,
        reference: &Reference,
        credentials: &[RegistryAuthConfig],
        size: &watch::Sender<Option<u64>>,
    ) -> Result<StoredImage, EnsureError> {
        let failed = |reason: String| EnsureError::Failed(format!("failed to pull {reference}: {reason}"));
        let (hosts, name) = (self.hosts.clone(), reference.clone());
        let endpoints = blocking(move || hosts.endpoints(&name)).await.map_err(|error| failed(error.to_string()))?;
        let logins = Logins { of_pod: credentials, of_node: (self.node_logins)(reference.clone()).await };

        let mut digest = reference.digest().cloned();
        let mut reasons: Vec<String> = Vec::new();
        for endpoint in &endpoints {
            if digest.is_none() && !endpoint.can_resolve {
                digest = self.resolve(&endpoints, reference, &logins).await;
                if digest.is_none() {
                    // No endpoint could resolve the tag. Those that may resolve tags are tried in their own turn.
                    continue;
                }
            }
            for login in logins.for_endpoint(endpoint, reference) {
                let refusal = match self.rate_limit(endpoint, login) {
                    Some(busy) => busy,
                    None => match self.fetch_from(endpoint, reference, digest.clone(), login, size).await {
                        Ok(image) => return Ok(image),
                        Err(FetchError::Local(error)) => return Err(failed(error.to_string())),
                        Err(FetchError::Refused(refusal)) => refusal,
                    },
                };
                if let RegistryError::Busy { reason, until } = &refusal {
                    self.rate_limits().insert(rate_limit_key(endpoint, login), (*until, reason.clone()));
                }
                if !reasons.iter().any(|reason| reason == refusal.reason()) {
                    reasons.push(refusal.reason().to_owned());
                }
                if !matches!(refusal, RegistryError::Login(_) | RegistryError::Busy { .. }) {
                    break;
                }
            }
        }
        Err(failed(reasons.join("; ")))
    }

    /// Resolves a tag to a digest, at the endpoints that may resolve tags.
    async fn resolve(
        &self,
        endpoints: &[RegistryEndpoint],
        reference: &Reference,
        logins: &Logins<'_>,
    ) -> Option<Digest> {
        for endpoint in endpoints.iter().filter(|endpoint| endpoint.can_resolve) {
            for login in logins.for_endpoint(endpoint, reference) {
                if self.rate_limit(endpoint, login).is_none()
                    && let Ok(registry) = RegistryClient::new(endpoint, reference, login.credential)
                    && let Ok(Some(digest)) = registry.resolve(None).await
                {
                    return Some(digest);
                }
            }
        }
        None
    }

    /// The rate limit of an endpoint for this login, if it has not ended.
    fn rate_limit(&self, endpoint: &RegistryEndpoint, login: Login<'_>) -> Option<RegistryError> {
        let mut rate_limits = self.rate_limits();
        let now = SystemTime::now();
        rate_limits.retain(|_, (until, _)| *until > now);
        let (until, reason) = rate_limits.get(&rate_limit_key(endpoint, login))?.clone();
        Some(RegistryError::Busy { reason, until })
    }

    fn rate_limits(&self) -> MutexGuard<'_, RateLimits> {
        self.rate_limits.lock().unwrap_or_else(|lock| lock.into_inner())
    }

    async fn fetch_from(
        &self,
        endpoint: &RegistryEndpoint,
        reference: &Reference,
        mut wanted: Option<Digest>,
        login: Login<'_>,
        size: &watch::Sender<Option<u64>>,
    ) -> Result<StoredImage, FetchError> {
        let registry = RegistryClient::new(endpoint, reference, login.credential)?;
        // Documents that the registry has confirmed for this login are read from the store, if they are there.
        let mut is_given = false;
        if self.is_known(reference).await? {
            match registry.resolve(wanted.as_ref()).await {
                Ok(digest) => {
                    is_given = digest.is_some();
                    wanted = digest.or(wanted);
                }
                // A GET request returns the reason, and works with registries that do not support HEAD.
                Err(RegistryError::Missing(_) | RegistryError::Content(_)) => (),
                Err(refusal) => return Err(refusal.into()),
            }
        }
        let mut index: Option<Digest> = None;
        // Held until the name refers to the image.
        let mut claims = Vec::new();
        for _ in 0..INDEX_DEPTH_MAX {
            let here = match &wanted {
                Some(digest) if is_given => self.document(digest).await,
                _ => None,
            };
            let bytes = match here {
                Some(bytes) => bytes,
                None => registry.manifest(wanted.as_ref()).await?,
            };
            is_given = true;
            let what = format!("the manifest at {} for {reference}", endpoint.base);
            let document = ManifestOrIndex::parse(&bytes, &what)?;
            let store = self.store.clone();
            let (found, pull_lock) = blocking(move || store.pull_lock(&bytes)).await?;
            claims.push(pull_lock);
            match document {
                ManifestOrIndex::Index(entries) => {
                    wanted = Some(Platform::here().select_manifest(&entries, &what)?.digest.clone());
                    index.get_or_insert(found);
                }
                ManifestOrIndex::Manifest(manifest) => {
                    let reusable = self.reusable(reference, &found, login).await?;
                    let image =
                        self.fetch_content((&registry, &reusable), reference, manifest, (found, index), size).await?;
                    let login = registry.used_login().filter(|_| !login.is_of_node).cloned();
                    let (store, rights) = (self.store.clone(), self.rights.clone());
                    let (name, named) = (reference.clone(), image.clone());
                    blocking(move || store.record_pulled(&name, &named, login.as_ref(), &rights)).await?;
                    return Ok(image);
                }
            }
        }
        Err(RegistryError::Content(format!(
            "{} nests image indexes more than {INDEX_DEPTH_MAX} levels deep",
            endpoint.base
        ))
        .into())
    }

    async fn reusable(
        &self,
        name: &Reference,
        manifest: &Digest,
        login: Login<'_>,
    ) -> Result<ReusableContent, ImageError> {
        let (store, rights, name, manifest) = (self.store.clone(), self.rights.clone(), name.clone(), manifest.clone());
        let login = login.credential.cloned();
        blocking(move || ReusableContent::of(&store, (&name, &manifest), login.as_slice(), &rights)).await
    }

    async fn is_known(&self, reference: &Reference) -> Result<bool, ImageError> {
        let (store, reference) = (self.store.clone(), reference.clone());
        blocking(move || Ok(store.record(&reference)?.is_some())).await
    }

    /// A manifest or index from the store, if it is there and undamaged.
    async fn document(&self, digest: &Digest) -> Option<Bytes> {
        let (store, digest) = (self.store.clone(), digest.clone());
        blocking(move || store.read_document(&digest)).await.ok().map(Bytes::from)
    }

    async fn fetch_content(
        &self,
        source: BlobSource<'_>,
        reference: &Reference,
        manifest: ImageManifest,
        (digest, index): (Digest, Option<Digest>),
        size: &watch::Sender<Option<u64>>,
    ) -> Result<StoredImage, FetchError> {
        fetch_blob(&self.store, source, &manifest.config.digest, manifest.config.size).await?;
        // Platform and number of layers are checked before the first layer is downloaded.
        let image = self.store.image_for_this_machine(&digest, &reference.to_string())?;
        if !image.layers.iter().all(|layer| self.store.has_blob(&layer.blob)) {
            size.send_replace(Some(image.size()));
        }
        let turns = Semaphore::new(LAYERS_OF_AN_IMAGE_AT_ONCE);
        try_join_all(image.layers.iter().map(|layer| self.layer(source, layer, &turns))).await?;
        Ok(StoredImage { index, ..image })
    }

    async fn layer(&self, source: BlobSource<'_>, layer: &Layer, turns: &Semaphore) -> Result<(), FetchError> {
        // The semaphores are never closed. If they were, pulls would continue without a limit rather than fail.
        let _turn = turns.acquire().await.ok();
        let _permit = self.layers.acquire().await.ok();
        fetch_blob(&self.store, source, &layer.blob, layer.size).await?;
        let unpack = if source.1.has_unpacked(layer) { unpack_once } else { unpack_or_check };
        let (store, layer) = (self.store.clone(), layer.clone());
        Ok(blocking(move || unpack(&store, &layer)).await?)
    }
}

impl Logins<'_> {
    /// The logins to try for an endpoint: the pod's own before the node's, and the most specific first. A mirror only
    /// gets logins that are meant for it, never the registry's.
    fn for_endpoint(&self, endpoint: &RegistryEndpoint, reference: &Reference) -> Vec<Login<'_>> {
        let name = if endpoint.is_mirror {
            let place = endpoint.api.split_once("/v2/").map(|(_, place)| format!("{place}/")).unwrap_or_default();
            format!("{}/{place}{}", endpoint.authority(), reference.repository()).parse::<Reference>().ok()
        } else {
            Some(reference.clone())
        };
        let Some(name) = name else { return vec![Login::NONE] };
        let own = matching_credentials(self.of_pod, &name).into_iter();
        let of_node = matching_credentials(&self.of_node, &name).into_iter();
        let logins: Vec<Login<'_>> = own
            .map(|credential| Login { credential: Some(credential), is_of_node: false })
            .chain(of_node.map(|credential| Login { credential: Some(credential), is_of_node: true }))
            .collect();
        if logins.is_empty() { vec![Login::NONE] } else { logins }
    }
}

/// Registries count requests per user, and anonymous ones per address.
fn rate_limit_key(endpoint: &RegistryEndpoint, login: Login<'_>) -> (String, String) {
    (endpoint.base.clone(), login.credential.map(|credential| credential.username.clone()).unwrap_or_default())
}

/// Runs blocking file operations outside of the async runtime's threads.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ImageError> + Send + 'static,
) -> Result<T, ImageError> {
    match task::blocking("image pull", work).await {
        Ok(done) => done,
        Err(error) => Err(ImageError::Busy(format!("an image store task failed: {error}"))),
    }
}
