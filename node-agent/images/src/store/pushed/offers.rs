//! Pulled images among a namespace's blobs. Once sealed there, they are kept and sent to other nodes like pushed ones.
//!
//! The offer is stored with such an image. It says which pull Secrets a pod needs, and it has the image index, by which
//! the receiver verifies that the manifest belongs to the pinned digest.

use std::{collections::BTreeSet, fs, slice};

use copepod_api::pulled_images::ImageOffer;
use copepod_oci::manifest::ManifestOrIndex;

use super::{PushedBlobs, children, hex_of, length, remove_file};
use crate::{
    Digest, ImageAccessPolicy, ImageError, Platform, Reference, RegistryAuthConfig, StoredImage, store::ReferenceRecord,
};

pub(super) const OFFER: &str = "offer";

/// Returns the manifest that an offer for this digest has for this machine.
pub fn offered_manifest(digest: &Digest, offer: &ImageOffer) -> Result<Digest, ImageError> {
    let Some(index) = &offer.index else { return Ok(digest.clone()) };

    let what = format!("the image index {digest}");
    match ManifestOrIndex::parse(index.as_bytes(), &what)? {
        ManifestOrIndex::Index(entries) if Digest::of(index.as_bytes()) == *digest => {
            Ok(Platform::here().select_manifest(&entries, &what)?.digest.clone())
        }
        _ => Err(ImageError::Malformed(format!("the offered document is not {what}"))),
    }
}

/// Returns the login that entitles a pod to an offered image, or `None` if the image needs none.
pub fn entitling_login<'a>(
    offer: &ImageOffer,
    logins: &'a [RegistryAuthConfig],
) -> Result<Option<&'a RegistryAuthConfig>, ImageError> {
    let login = logins.iter().find(|login| offer.secrets.contains(&login.secret));
    if login.is_none() && !offer.secrets.is_empty() {
        return Err(ImageError::Missing("the image was pulled with credentials that this pod does not have".into()));
    }
    Ok(login)
}

impl PushedBlobs {
    /// Seals an image of the store for a namespace, if it needs no login or one of the namespace's `logins`.
    pub fn offer(
        &self,
        namespace: &str,
        image: &Reference,
        logins: &[RegistryAuthConfig],
        rights: &ImageAccessPolicy,
    ) -> Result<ImageOffer, ImageError> {
        let digest = digest_of(image)?;
        let mut permitted = None;
        let mut is_open = false;
        let mut secrets = BTreeSet::new();

        for record in self.store.records()?.into_iter().filter(|record| record.has_digest_of(image)) {
            let access = record.access.as_ref();
            let accepted = logins.iter().filter(|login| rights.allow(image, access, slice::from_ref(login)));
            secrets.extend(accepted.map(|login| login.secret.clone()));
            is_open |= rights.allow(image, access, &[]);

            if rights.allow(image, access, logins) && self.store.complete_image(&record.manifest)?.is_some() {
                permitted = Some(record);
            }
        }

        let Some(record) = permitted else {
            let kept = self.kept_offer(namespace, digest).filter(|offer| entitling_login(offer, logins).is_ok());
            return kept.ok_or_else(|| ImageError::Missing(format!("{image} is not on this node")));
        };

        let mut offer = ImageOffer { secrets: if is_open { BTreeSet::new() } else { secrets }, ..Default::default() };
        if record.manifest != *digest {
            offer.index = Some(String::from_utf8_lossy(&self.store.read_document(digest)?).into_owned());
        }
        self.seal_stored(namespace, &record)?;
        self.keep_offer(namespace, digest, &offer)?;
        Ok(offer)
    }

    /// Returns the offer of an image that is completely here.
    pub fn kept_offer(&self, namespace: &str, digest: &Digest) -> Option<ImageOffer> {
        let offer = self.read_offer(namespace, digest)?;
        self.is_sealed(namespace, &offered_manifest(digest, &offer).ok()?).then_some(offer)
    }

    /// Stores the offer with which an image was sealed or received.
    pub fn keep_offer(&self, namespace: &str, digest: &Digest, offer: &ImageOffer) -> Result<(), ImageError> {
        let offer = ImageOffer { node: String::new(), ..offer.clone() };
        if self.read_offer(namespace, digest).as_ref() == Some(&offer) {
            return Ok(());
        }
        self.write_marker(&self.path(namespace, digest)?.with_extension(OFFER), &serde_json::json!(offer).to_string())
    }

    /// Unpacks a received image, and names it as if a pod with these logins had pulled it.
    pub fn unpack_offered(
        &self,
        namespace: &str,
        image: &Reference,
        offer: &ImageOffer,
        logins: &[RegistryAuthConfig],
        rights: &ImageAccessPolicy,
    ) -> Result<StoredImage, ImageError> {
        let login = entitling_login(offer, logins)?;
        let manifest = offered_manifest(digest_of(image)?, offer)?;
        let index = offer.index.as_ref().map(|index| self.store.pull_lock(index.as_bytes())).transpose()?;

        let mut unpacked = self.unpack(namespace, &manifest, &image.to_string())?;
        unpacked.index = index.as_ref().map(|(digest, _)| digest.clone());
        self.store.record_pulled(image, &unpacked, login, rights)?;
        Ok(unpacked)
    }

    /// Removes the blobs of a pulled image, except those of the `kept` images. The store's own links to them stay.
    pub fn remove_offered(&self, namespace: &str, digest: &Digest, kept: &[Digest]) -> Result<(), ImageError> {
        let kept: BTreeSet<String> = kept.iter().flat_map(|other| self.hexes_of(namespace, other)).collect();
        let mut unused = self.hexes_of(namespace, digest);
        unused.retain(|hex| !kept.contains(hex));

        let files = children(&self.directory(namespace)?);
        files.iter().filter(|path| unused.contains(&hex_of(path))).try_for_each(|path| remove_file(path))
    }

    /// Returns the manifest that a PushedImage with this digest has on this machine.
    pub(super) fn manifest_for(&self, namespace: &str, digest: &Digest) -> Digest {
        let offered = self.read_offer(namespace, digest).and_then(|offer| offered_manifest(digest, &offer).ok());
        offered.unwrap_or_else(|| digest.clone())
    }

    fn read_offer(&self, namespace: &str, digest: &Digest) -> Option<ImageOffer> {
        serde_json::from_slice(&fs::read(self.path(namespace, digest).ok()?.with_extension(OFFER)).ok()?).ok()
    }

    /// The blobs are hard links, so they take no space.
    fn seal_stored(&self, namespace: &str, record: &ReferenceRecord) -> Result<(), ImageError> {
        let _shared = self.store.lock_shared()?;
        self.create_directory(namespace)?;

        for ((digest, size), stored) in self.store.files_of(&self.store.image(&record.manifest)?)? {
            let own = self.path(namespace, &digest)?;
            if length(&own) != Some(size) {
                self.link(&stored, &own)?;
            }
        }
        self.seal(namespace, &record.manifest).map(drop)
    }
}

fn digest_of(image: &Reference) -> Result<&Digest, ImageError> {
    image.digest().ok_or_else(|| ImageError::InvalidName(format!("{image} has no digest")))
}
