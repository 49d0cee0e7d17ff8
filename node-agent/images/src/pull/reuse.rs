//! What a pull may take from the store instead of from its registry.
//!
//! Content is stored by digest, and anybody can run a registry whose manifests name the digests of another tenant's
//! private image. So a pull reuses only what its pod could have anyway, or what its repository has served before. Any
//! other blob is downloaded although it is there, and any other layer is checked against its blob although it is unpacked.

use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, Read, Write},
};

use crate::{Digest, ImageAccessPolicy, ImageError, Layer, Reference, RegistryAuthConfig, Store};

/// Stands for all repositories among the sources of a blob: it was served without a login.
const ANYBODY: &str = "*";

pub(crate) struct ReusableContent {
    repository: String,
    /// Configurations and layers as registries have them.
    blobs: BTreeSet<Digest>,
    diff_ids: BTreeSet<Digest>,
}

impl ReusableContent {
    /// For a pull of `manifest` as `reference`, which the registry has served for these logins.
    pub fn of(
        store: &Store,
        (reference, manifest): (&Reference, &Digest),
        logins: &[RegistryAuthConfig],
        rights: &ImageAccessPolicy,
    ) -> Result<ReusableContent, ImageError> {
        let repository = format!("{}/{}", reference.registry(), reference.repository());
        let mut reusable = ReusableContent { repository, blobs: BTreeSet::new(), diff_ids: BTreeSet::new() };
        let records = match store.record(reference)?.filter(|record| record.manifest == *manifest) {
            Some(unchanged) => vec![unchanged],
            None => store.records()?,
        };
        for record in records {
            let is_open = |name: Reference| {
                name.same_repository(reference) || rights.allow(&name, record.access.as_ref(), logins)
            };
            let image = record.reference.parse().is_ok_and(is_open).then(|| store.image(&record.manifest).ok());
            let Some(image) = image.flatten() else { continue };
            reusable.blobs.extend(image.layers.iter().map(|layer| layer.blob.clone()).chain([image.id]));
            reusable.diff_ids.extend(image.layers.into_iter().map(|layer| layer.diff_id));
        }
        Ok(reusable)
    }

    pub fn has_blob(&self, digest: &Digest) -> bool {
        self.blobs.contains(digest)
    }

    pub fn has_unpacked(&self, layer: &Layer) -> bool {
        self.diff_ids.contains(&layer.diff_id)
    }

    /// Whether this pull may have a blob that no image names yet: one of a pull that goes on, or that broke off. The
    /// blob's lock lists who has served it.
    pub fn was_served(&self, mut lock: &File) -> io::Result<bool> {
        let mut sources = String::new();
        lock.read_to_string(&mut sources)?;
        Ok(sources.lines().any(|source| source == ANYBODY || source == self.repository))
    }

    /// After `was_served`, which leaves the position at the end of the list.
    pub fn note_served(&self, mut lock: &File, is_private: bool) -> io::Result<()> {
        lock.write_all(format!("{}\n", if is_private { &self.repository } else { ANYBODY }).as_bytes())
    }
}
