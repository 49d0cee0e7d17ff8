//! Pulls an image from the first endpoint that serves it.
//!
//! A layer is unpacked as soon as it has arrived, while others are still being downloaded. The name is written last, so
//! it never refers to an incomplete image.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::SystemTime,
};

use bytes::Bytes;
use copepod_api::{pod::obstacles::PullFailureKind, pulled_images::StoredTag};
use copepod_base::{lock, task};
use copepod_interfaces::PulledLayerConsumer;
use copepod_oci::manifest::{DOCUMENT_BYTES_MAX, INDEX_DEPTH_MAX, ImageManifest, ManifestOrIndex};
use futures::future::try_join_all;
use tokio::sync::watch;

use crate::{
    Digest, ImageAccessPolicy, ImageError, Layer, NodeCredentialSource, Platform, PullError, Reference, Registries,
    RegistryAuthConfig, Store, StoredImage,
    pull::{blob::fetch_blob, failure, reuse::ReusableContent, slots::PullSlots},
    registry::{
        RegistryClient, RegistryError,
        credentials::matching_credentials,
        hosts::{RegistryEndpoint, RegistryHosts},
    },
    store::{
        PullLock,
        layers::{unpack_once, unpack_or_check},
        pushed::loose_layers::{described, parsed},
    },
};

/// How much of an image is wanted.
pub(crate) enum FetchGoal {
    /// Its manifest and configuration. The image gets no name in the store.
    Configuration,
    Layers {
        slots: PullSlots,
        /// Gets the image as soon as that is known, if some of its layers are missing here.
        missing: watch::Sender<Option<StoredImage>>,
    },
    /// Some of its layers. The image gets no name in the store.
    SelectedLayers { slots: PullSlots, consumer: Arc<dyn PulledLayerConsumer> },
}

pub(crate) struct Fetcher {
    store: Store,
    hosts: Arc<RegistryHosts>,
    rights: Arc<ImageAccessPolicy>,
    node_logins: NodeCredentialSource,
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
    /// This is the anonymous attempt after all logins have failed. Their refusals are reported instead of its own.
    is_fallback: bool,
}

impl Login<'_> {
    const NONE: Login<'static> = Login { credential: None, is_of_node: false, is_fallback: false };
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
            rate_limits: Mutex::default(),
        })
    }

    /// Returns the image in the store, and whether these logins may use it. With `unpacks`, it is then ready to be mounted.
    pub async fn local(
        &self,
        reference: &Reference,
        logins: &[RegistryAuthConfig],
        unpacks: bool,
    ) -> Result<Option<(StoredImage, bool)>, ImageError> {
        let (store, reference, logins) = (self.store.clone(), reference.clone(), logins.to_vec());
        let rights = self.rights.clone();
        blocking(move || {
            let Some((image, access)) = store.find_with_access(&reference)? else { return Ok(None) };
            let may = rights.allow(&reference, access.as_ref(), &logins);
            if may && unpacks {
                store.unpack(&image)?;
            }
            Ok(Some((image, may)))
        })
        .await
    }

    pub async fn fetch(
        &self,
        reference: &Reference,
        credentials: &[RegistryAuthConfig],
        goal: &FetchGoal,
    ) -> Result<StoredImage, PullError> {
        let fetched = self.try_endpoints(reference, credentials, goal).await;
        fetched.map_err(|error| failure::with_cure(error, reference, &self.hosts.directory_of(reference.registry())))
    }

    async fn try_endpoints(
        &self,
        reference: &Reference,
        credentials: &[RegistryAuthConfig],
        goal: &FetchGoal,
    ) -> Result<StoredImage, PullError> {
        let endpoints = self.endpoints(reference).await?;
        let of_node = (self.node_logins)(reference.clone()).await;
        let logins = Logins { of_pod: credentials, of_node: of_node.logins.clone() };

        let mut digest = reference.digest().cloned();
        let mut refusals = Vec::new();
        for endpoint in &endpoints {
            if digest.is_none() && !endpoint.can_resolve {
                digest = self.resolve_at(&endpoints, reference, &logins).await.ok();
                if digest.is_none() {
                    // No endpoint could resolve the tag. Those that may resolve tags are tried in their own turn.
                    continue;
                }
            }
            for login in logins.for_endpoint(endpoint, reference) {
                let refusal = match self.rate_limit(endpoint, login) {
                    Some(busy) => busy,
                    None => match self.fetch_from(endpoint, reference, digest.clone(), login, goal).await {
                        Ok(image) => return Ok(image),
                        Err(FetchError::Local(error)) => return Err(failure::of_store(error)),
                        Err(FetchError::Refused(refusal)) => refusal,
                    },
                };
                if let RegistryError::Busy { reason, until } = &refusal {
                    lock(&self.rate_limits).insert(rate_limit_key(endpoint, login), (*until, reason.clone()));
                }
                let is_of_login = matches!(refusal, RegistryError::Login(_) | RegistryError::Busy { .. });
                if !login.is_fallback {
                    refusals.push(refusal);
                }
                if !is_of_login {
                    break;
                }
            }
        }
        Err(of_node.explain(failure::of_refusals(&refusals)))
    }

    /// Returns the digest that a tag has in its registry. Nothing is stored.
    pub async fn resolve(
        &self,
        reference: &Reference,
        credentials: &[RegistryAuthConfig],
    ) -> Result<Digest, PullError> {
        let endpoints = self.endpoints(reference).await?;
        let of_node = (self.node_logins)(reference.clone()).await;
        let logins = Logins { of_pod: credentials, of_node: of_node.logins.clone() };

        let resolved = self.resolve_at(&endpoints, reference, &logins).await.map_err(|error| of_node.explain(error));
        resolved.map_err(|error| failure::with_cure(error, reference, &self.hosts.directory_of(reference.registry())))
    }

    async fn endpoints(&self, reference: &Reference) -> Result<Vec<RegistryEndpoint>, PullError> {
        let hosts = self.hosts.clone();
        let name = reference.clone();
        blocking(move || hosts.endpoints(&name)).await.map_err(|error| PullError::new(PullFailureKind::Other, error))
    }

    /// Resolves a tag to a digest, at the endpoints that may resolve tags. Any endpoint may confirm a digest.
    async fn resolve_at(
        &self,
        endpoints: &[RegistryEndpoint],
        reference: &Reference,
        logins: &Logins<'_>,
    ) -> Result<Digest, PullError> {
        let mut refusals = Vec::new();
        for endpoint in endpoints.iter().filter(|endpoint| endpoint.can_resolve || reference.digest().is_some()) {
            for login in logins.for_endpoint(endpoint, reference) {
                match self.resolve_with(endpoint, reference, login).await {
                    Ok(digest) => return Ok(digest),
                    Err(_) if login.is_fallback => (),
                    Err(refusal) => refusals.push(refusal),
                }
            }
        }
        Err(failure::of_refusals(&refusals))
    }

    async fn resolve_with(
        &self,
        endpoint: &RegistryEndpoint,
        reference: &Reference,
        login: Login<'_>,
    ) -> Result<Digest, RegistryError> {
        if let Some(busy) = self.rate_limit(endpoint, login) {
            return Err(busy);
        }
        let registry = RegistryClient::new(endpoint, reference, login.credential);
        let registry = registry.map_err(|error| RegistryError::Protocol(error.to_string()))?;

        match registry.resolve(reference.digest()).await {
            Ok(Some(digest)) => Ok(digest),
            // A GET request returns the reason, and works with registries that do not support HEAD.
            Ok(None) | Err(RegistryError::Missing(_) | RegistryError::Protocol(_)) => {
                let document = registry.manifest(reference.digest()).await?;
                let what = format!("the manifest at {} for {reference}", endpoint.base);
                ManifestOrIndex::parse(&document, &what).map_err(|error| RegistryError::Content(error.to_string()))?;
                Ok(Digest::of(&document))
            }
            Err(refusal) => Err(refusal),
        }
    }

    /// Returns what the store has under a tag, if these logins may use it.
    pub async fn find(&self, tag: Reference, logins: Vec<RegistryAuthConfig>) -> Result<Option<StoredTag>, ImageError> {
        let store = self.store.clone();
        let rights = self.rights.clone();
        blocking(move || store.find_tag(&tag, &logins, &rights)).await
    }

    /// The rate limit of an endpoint for this login, if it has not ended.
    fn rate_limit(&self, endpoint: &RegistryEndpoint, login: Login<'_>) -> Option<RegistryError> {
        let mut rate_limits = lock(&self.rate_limits);
        let now = SystemTime::now();
        rate_limits.retain(|_, (until, _)| *until > now);
        let (until, reason) = rate_limits.get(&rate_limit_key(endpoint, login))?.clone();
        Some(RegistryError::Busy { reason, until })
    }

    async fn fetch_from(
        &self,
        endpoint: &RegistryEndpoint,
        reference: &Reference,
        mut wanted: Option<Digest>,
        login: Login<'_>,
        goal: &FetchGoal,
    ) -> Result<StoredImage, FetchError> {
        let registry = RegistryClient::new(endpoint, reference, login.credential);
        let registry = registry.map_err(|error| RegistryError::Protocol(error.to_string()))?;
        // Documents that the registry has confirmed for this login are read from the store, if they are there.
        let mut is_given = false;
        if self.is_known(reference).await? {
            match registry.resolve(wanted.as_ref()).await {
                Ok(digest) => {
                    is_given = digest.is_some();
                    wanted = digest.or(wanted);
                }
                // A GET request returns the reason, and works with registries that do not support HEAD.
                Err(RegistryError::Missing(_) | RegistryError::Protocol(_)) => (),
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
                    wanted =
                        Some(Platform::here().select_manifest(&entries, &what).map_err(of_platform)?.digest.clone());
                    index.get_or_insert(found);
                }
                ManifestOrIndex::Manifest(manifest) => {
                    let reusable = self.reusable(reference, &found, login).await?;
                    let source = (&registry, &reusable);
                    let image =
                        StoredImage { index, ..self.configuration(source, reference, &manifest, &found).await? };
                    let claims = Arc::new(claims);
                    if let FetchGoal::SelectedLayers { slots, consumer } = goal {
                        self.selected_layers(source, &image, slots, &claims, &**consumer).await?;
                    }
                    let FetchGoal::Layers { slots, missing } = goal else { return Ok(image) };
                    if !image.layers.iter().all(|layer| self.store.has_blob(&layer.blob)) {
                        missing.send_replace(Some(image.clone()));
                    }
                    try_join_all(image.layers.iter().map(|layer| self.layer(source, layer, slots, &claims))).await?;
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

    /// Platform and number of layers are checked before the first layer is downloaded.
    async fn configuration(
        &self,
        source: BlobSource<'_>,
        reference: &Reference,
        manifest: &ImageManifest,
        digest: &Digest,
    ) -> Result<StoredImage, FetchError> {
        if manifest.config.size > DOCUMENT_BYTES_MAX {
            let limit = DOCUMENT_BYTES_MAX >> 20;
            return Err(
                RegistryError::Content(format!("its configuration exceeds the size limit of {limit} MiB")).into()
            );
        }
        fetch_blob(&self.store, source, &manifest.config.digest, manifest.config.size).await?;
        self.store.image_for_this_machine(digest, &reference.to_string()).map_err(of_platform)
    }

    async fn layer(
        &self,
        source: BlobSource<'_>,
        layer: &Layer,
        slots: &PullSlots,
        claims: &Arc<Vec<PullLock>>,
    ) -> Result<(), FetchError> {
        let slot = slots.acquire().await;
        fetch_blob(&self.store, source, &layer.blob, layer.size).await?;
        let unpack = if source.1.has_unpacked(layer) { unpack_once } else { unpack_or_check };
        let store = self.store.clone();
        let layer = layer.clone();
        // If the pull is cancelled, this layer is still unpacked to its end.
        let held = (slot, claims.clone());
        let unpacked = blocking(move || {
            let _held = held;
            unpack(&store, &layer)
        });
        Ok(unpacked.await?)
    }

    async fn selected_layers(
        &self,
        source: BlobSource<'_>,
        image: &StoredImage,
        slots: &PullSlots,
        claims: &Arc<Vec<PullLock>>,
        consumer: &dyn PulledLayerConsumer,
    ) -> Result<(), FetchError> {
        let selected = consumer.select(image.layers.iter().map(described).collect());
        let pulls = selected.into_iter().map(|selected| async move {
            let layer = parsed(&selected)?;
            let slot = slots.acquire().await;
            fetch_blob(&self.store, source, &layer.blob, layer.size).await?;

            // The waiting downloads go first, because a client takes a pause for a stalled registry.
            drop(slot);
            let held = (slots.acquire().await, claims.clone());
            let store = self.store.clone();
            let verified = blocking(move || {
                let _held = held;
                unpack_or_check(&store, &layer)
            });

            verified.await?;
            consumer.accept(selected);
            Ok::<(), FetchError>(())
        });
        try_join_all(pulls).await.map(drop)
    }
}

/// For the choice of a platform, where `Missing` means that the image has none for this machine.
fn of_platform(error: ImageError) -> FetchError {
    match error {
        ImageError::Missing(reason) => RegistryError::Platform(reason).into(),
        error => error.into(),
    }
}

impl Logins<'_> {
    /// The logins to try for an endpoint: the pod's own before the node's, and the most specific first. A mirror only
    /// gets logins that are meant for it, never the registry's. The last attempt is anonymous, because a Compose service
    /// gets all logins of its namespace, and an expired one must not block a public image.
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
        let mut logins: Vec<Login<'_>> = own
            .map(|credential| Login { credential: Some(credential), ..Login::NONE })
            .chain(of_node.map(|credential| Login { credential: Some(credential), is_of_node: true, ..Login::NONE }))
            .collect();
        logins.push(Login { is_fallback: !logins.is_empty(), ..Login::NONE });
        logins
    }
}

/// Registries count requests per user, and anonymous ones per address.
fn rate_limit_key(endpoint: &RegistryEndpoint, login: Login<'_>) -> (String, String) {
    let user = login.credential.map(|credential| match credential.identity_token() {
        Some(token) => Digest::of(token.as_bytes()).to_string(),
        None => credential.username.clone(),
    });
    (endpoint.base.clone(), user.unwrap_or_default())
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
