//! The files of a volume that shows configuration.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::CollectMap;
use k8s_openapi::api::core::v1::{
    ConfigMap, DownwardAPIVolumeFile, KeyToPath, Secret, ServiceAccountTokenProjection, Volume, VolumeProjection,
};

use crate::{VolumeError, VolumeFailure, VolumeSources};

/// The config map with the cluster's certificate authority, which every namespace has.
const ROOT_AUTHORITY: &str = "kube-root-ca.crt";

/// Kinds of volumes that may contain secrets, among them downward API volumes, which show annotations. Config maps
/// often contain programs, and stay on disk.
pub(crate) const IN_MEMORY: [&str; 3] = [SECRET, DOWNWARD, PROJECTED];

pub(crate) const CONFIG_MAP: &str = "kubernetes.io~configmap";

const SECRET: &str = "kubernetes.io~secret";
const DOWNWARD: &str = "kubernetes.io~downward-api";
const PROJECTED: &str = "kubernetes.io~projected";

/// Readable by everybody, which is Kubernetes' default for configuration.
const DEFAULT_MODE: u32 = 0o644;

const TOKEN_MODE: u32 = 0o600;

/// The lifetime to request for a token if the spec names none.
const TOKEN_SECONDS: i64 = 3600;

/// The size of the files in all configuration volumes of a pod. A pod can list one large key under thousands of paths, and
/// most of these files are in memory.
pub(crate) const POD_BYTES_MAX: usize = 64 << 20;

/// A file takes whole pages.
const PAGE_BYTES: usize = 4096;

pub(crate) struct Payload {
    /// The name of the volume's directory in the layout of `/var/lib/kubelet`.
    pub plugin: &'static str,
    /// The files by their paths in the volume.
    pub files: BTreeMap<String, FileProjection>,
    /// Files whose content is not available at the moment. They stay as they are.
    pub kept: BTreeSet<String>,
    /// The files that contain tokens.
    tokens: BTreeSet<String>,
}

#[derive(PartialEq, Eq)]
pub(crate) struct FileProjection {
    pub bytes: Vec<u8>,
    pub mode: u32,
    /// Root, if there is none.
    pub owner: Option<u32>,
}

impl Payload {
    /// Makes tokens readable by their owner and the volume's group only.
    pub fn close_tokens(&mut self, owner: Option<u32>) {
        for path in &self.tokens {
            if let Some(file) = self.files.get_mut(path) {
                (file.mode, file.owner) = (TOKEN_MODE, owner);
            }
        }
    }
}

/// The files of a volume that shows configuration; `None` for other volumes. Their size is taken from `room`.
pub(crate) fn of(
    volume: &Volume,
    sources: &dyn VolumeSources,
    room: &mut usize,
) -> Result<Option<Payload>, VolumeError> {
    let mut files = PayloadBuilder {
        volume: &volume.name,
        files: BTreeMap::new(),
        kept: BTreeSet::new(),
        tokens: BTreeSet::new(),
        mode: DEFAULT_MODE,
        room,
    };
    let plugin = if let Some(source) = &volume.config_map {
        files.mode = mode(source.default_mode);
        files.config_map(sources, &source.name, source.items.as_deref(), source.optional == Some(true))?;
        CONFIG_MAP
    } else if let Some(source) = &volume.secret {
        files.mode = mode(source.default_mode);
        let name = source.secret_name.as_deref().unwrap_or_default();
        files.secret(sources, name, source.items.as_deref(), source.optional == Some(true))?;
        SECRET
    } else if let Some(source) = &volume.downward_api {
        files.mode = mode(source.default_mode);
        files.downward(sources, source.items.as_deref().unwrap_or_default())?;
        DOWNWARD
    } else if let Some(source) = &volume.projected {
        files.mode = mode(source.default_mode);
        for projection in source.sources.iter().flatten() {
            files.projection(sources, projection)?;
        }
        PROJECTED
    } else {
        return Ok(None);
    };
    Ok(Some(Payload { plugin, files: files.files, kept: files.kept, tokens: files.tokens }))
}

/// The audience of a token, and the lifetime to request in seconds.
pub(crate) fn token(source: &ServiceAccountTokenProjection) -> (String, i64) {
    (source.audience.clone().unwrap_or_default(), source.expiration_seconds.unwrap_or(TOKEN_SECONDS))
}

fn mode(mode: Option<i32>) -> u32 {
    mode.and_then(|mode| u32::try_from(mode).ok()).unwrap_or(DEFAULT_MODE) & 0o777
}

struct PayloadBuilder<'a> {
    volume: &'a str,
    files: BTreeMap<String, FileProjection>,
    kept: BTreeSet<String>,
    tokens: BTreeSet<String>,
    mode: u32,
    room: &'a mut usize,
}

impl PayloadBuilder<'_> {
    fn projection(&mut self, sources: &dyn VolumeSources, projection: &VolumeProjection) -> Result<(), VolumeError> {
        if let Some(source) = &projection.config_map {
            self.config_map(sources, &source.name, source.items.as_deref(), source.optional == Some(true))?;
        }
        if let Some(source) = &projection.secret {
            self.secret(sources, &source.name, source.items.as_deref(), source.optional == Some(true))?;
        }
        if let Some(source) = &projection.downward_api {
            self.downward(sources, source.items.as_deref().unwrap_or_default())?;
        }
        if let Some(source) = &projection.service_account_token {
            let (audience, seconds) = token(source);
            let token = sources.service_account_token(&audience, seconds);
            self.add(&source.path, token.clone().unwrap_or_default().into_bytes(), None)?;
            self.tokens.insert(source.path.clone());
            if token.is_none() {
                self.kept.insert(source.path.clone());
            }
        }
        Ok(())
    }

    fn config_map(
        &mut self,
        sources: &dyn VolumeSources,
        name: &str,
        items: Option<&[KeyToPath]>,
        optional: bool,
    ) -> Result<(), VolumeError> {
        let map = match sources.config_map(name) {
            None if name == ROOT_AUTHORITY => sources.authority().map(|pem| ConfigMap {
                data: Some(BTreeMap::from([("ca.crt".to_owned(), pem)])),
                ..ConfigMap::default()
            }),
            found => found,
        };
        let Some(map) = map else { return self.absent(optional, || format!("configmap {name:?} not found")) };
        let text = map.data.into_iter().flatten().map(|(key, value)| (key, value.into_bytes()));
        let binary = map.binary_data.into_iter().flatten().map(|(key, value)| (key, value.0));
        self.keys(text.chain(binary).collect_map(), &format!("configmap {name:?}"), items, optional)
    }

    fn secret(
        &mut self,
        sources: &dyn VolumeSources,
        name: &str,
        items: Option<&[KeyToPath]>,
        optional: bool,
    ) -> Result<(), VolumeError> {
        let Some(Secret { data, .. }) = sources.secret(name) else {
            return self.absent(optional, || format!("secret {name:?} not found"));
        };
        let data = data.into_iter().flatten().map(|(key, value)| (key, value.0)).collect_map();
        self.keys(data, &format!("secret {name:?}"), items, optional)
    }

    /// All keys by their names, or the listed ones at their paths.
    fn keys(
        &mut self,
        mut data: BTreeMap<String, Vec<u8>>,
        from: &str,
        items: Option<&[KeyToPath]>,
        optional: bool,
    ) -> Result<(), VolumeError> {
        match items.filter(|items| !items.is_empty()) {
            None => data.into_iter().try_for_each(|(key, bytes)| self.add(&key, bytes, None)),
            Some(items) => items.iter().try_for_each(|item| match data.remove(&item.key) {
                Some(bytes) => {
                    self.add(&item.path, bytes.clone(), item.mode)?;
                    // A key may be listed with several paths.
                    data.insert(item.key.clone(), bytes);
                    Ok(())
                }
                None => self.absent(optional, || format!("{from} references non-existent config key: {}", item.key)),
            }),
        }
    }

    fn downward(&mut self, sources: &dyn VolumeSources, items: &[DownwardAPIVolumeFile]) -> Result<(), VolumeError> {
        for item in items {
            let text = match (&item.field_ref, &item.resource_field_ref) {
                (Some(field), _) => sources.field(field),
                (None, Some(resource)) => sources.resource(resource),
                (None, None) => Err("requires fieldRef or resourceFieldRef".into()),
            };
            let text = text.map_err(|what| self.invalid(format!("downwardAPI item {:?}: {what}", item.path)))?;
            self.add(&item.path, text.into_bytes(), item.mode)?;
        }
        Ok(())
    }

    fn add(&mut self, path: &str, bytes: Vec<u8>, own_mode: Option<i32>) -> Result<(), VolumeError> {
        let parts: Vec<&str> = path.split('/').collect();
        if path.is_empty()
            || path.starts_with("..")
            || parts.iter().any(|part| part.is_empty() || matches!(*part, "." | ".."))
        {
            let what = format!("path {path:?} must be relative, and neither contain nor begin with `..`");
            return Err(self.invalid(what));
        }
        let Some(room) = self.room.checked_sub(bytes.len().max(1).next_multiple_of(PAGE_BYTES)) else {
            return Err(self.invalid(format!(
                "the configMap, secret, downwardAPI and projected volumes of this pod exceed the limit of {} MiB",
                POD_BYTES_MAX >> 20
            )));
        };
        *self.room = room;
        let mode = own_mode.map_or(self.mode, |own| mode(Some(own)));
        self.files.insert(path.to_owned(), FileProjection { bytes, mode, owner: None });
        Ok(())
    }

    fn absent(&self, optional: bool, what: impl FnOnce() -> String) -> Result<(), VolumeError> {
        if optional { Ok(()) } else { Err(VolumeFailure::not_found(what()).of_volume(self.volume)) }
    }

    fn invalid(&self, what: String) -> VolumeError {
        VolumeError::Invalid { volume: self.volume.into(), what }
    }
}
