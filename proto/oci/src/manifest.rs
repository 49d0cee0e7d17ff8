//! The JSON documents of images: index, manifest, configuration.
//!
//! Only the fields that are used are read, and leniently: these documents were written by two generations of many
//! builders, with `null` for an empty list and fields that no specification names. Both families of media types (OCI
//! and Docker) have the same structure, so the structure decides and not the media type.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::json;

use crate::{Digest, ImageError};

/// A blob and its size.
pub type SizedBlob = (Digest, u64);

/// Registries refuse manifests above four megabytes. A configuration also holds a history and labels.
pub const DOCUMENT_BYTES_MAX: u64 = 8 << 20;

/// An index may contain an index, which is rare; deeper nesting is a loop or an attack.
pub const INDEX_DEPTH_MAX: usize = 4;

/// The largest image known to us has 127 layers, which was Docker's own limit; overlayfs supports 500.
pub const LAYERS_MAX: usize = 500;

pub const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
pub const OCI_CONFIG: &str = "application/vnd.oci.image.config.v1+json";
pub const OCI_LAYER_TAR: &str = "application/vnd.oci.image.layer.v1.tar";

#[derive(Clone, Debug, Deserialize)]
pub struct Descriptor {
    pub digest: Digest,
    pub size: u64,
    #[serde(default)]
    pub platform: Option<DescriptorPlatform>,
    #[serde(default)]
    pub annotations: Option<BTreeMap<String, String>>,
}

#[derive(Clone, Debug, Deserialize)]
pub struct DescriptorPlatform {
    pub os: String,
    pub architecture: String,
    #[serde(default)]
    pub variant: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
pub struct ImageManifest {
    pub config: Descriptor,
    pub layers: Vec<Descriptor>,
}

#[derive(Clone, Debug)]
pub enum ManifestOrIndex {
    Manifest(ImageManifest),
    Index(Vec<Descriptor>),
}

impl ManifestOrIndex {
    pub fn parse(bytes: &[u8], what: &str) -> Result<ManifestOrIndex, ImageError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Raw {
            #[serde(default)]
            schema_version: u32,
            config: Option<Descriptor>,
            layers: Option<Vec<Descriptor>>,
            manifests: Option<Vec<Descriptor>>,
        }
        let raw: Raw = parse(bytes, what)?;
        match raw {
            Raw { schema_version: 1, .. } => Err(ImageError::Malformed(format!(
                "{what} uses the obsolete schema version 1; push the image again with a current tool"
            ))),
            Raw { config: Some(config), layers, .. } => {
                let layers = layers.unwrap_or_default();
                if layers.len() > LAYERS_MAX {
                    let n_layers = layers.len();
                    return Err(ImageError::Malformed(format!(
                        "{what} has {n_layers} layers; at most {LAYERS_MAX} can be mounted"
                    )));
                }
                Ok(ManifestOrIndex::Manifest(ImageManifest { config, layers }))
            }
            Raw { manifests: Some(manifests), .. } => Ok(ManifestOrIndex::Index(manifests)),
            _ => Err(ImageError::Malformed(format!("{what} is neither an image manifest nor an image index"))),
        }
    }
}

/// Writes a manifest that depends only on its blobs, so that the same blobs always have the same digest.
/// Every layer gets the same media type, because nodes detect the compression by the content.
pub fn plain_manifest(config: &SizedBlob, layers: &[SizedBlob]) -> Vec<u8> {
    let describe = |kind: &str, (digest, size): &SizedBlob| json!({"mediaType": kind, "digest": digest, "size": size});
    let layers: Vec<_> = layers.iter().map(|layer| describe(OCI_LAYER_TAR, layer)).collect();

    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": OCI_MANIFEST,
        "config": describe(OCI_CONFIG, config),
        "layers": layers,
    });
    manifest.to_string().into_bytes()
}

/// An image's configuration: how to run it, and what its layers unpack to.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Configuration {
    #[serde(default)]
    pub architecture: Option<String>,
    #[serde(default)]
    pub os: Option<String>,
    /// A time in the form of RFC 3339. Any other value must not keep the image from running.
    #[serde(default)]
    pub created: serde_json::Value,
    #[serde(default)]
    pub config: Option<RunConfiguration>,
    pub rootfs: RootFs,
}

#[derive(Clone, Debug, Default, Deserialize)]
pub struct RootFs {
    #[serde(default)]
    pub diff_ids: Option<Vec<Digest>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RunConfiguration {
    pub user: Option<String>,
    pub env: Option<Vec<String>>,
    pub entrypoint: Option<Vec<String>>,
    pub cmd: Option<Vec<String>>,
    pub working_dir: Option<String>,
    pub stop_signal: Option<String>,
    pub volumes: Option<BTreeMap<String, serde::de::IgnoredAny>>,
    pub healthcheck: Option<serde_json::Value>,
}

impl RunConfiguration {
    /// The paths of `VOLUME`: absolute, without `.` and `..`, and parents first. Those that no volume can have are left
    /// out: the root, and the kernel's file systems.
    pub fn volume_paths(&self) -> Vec<String> {
        let clean = |path: &String| {
            let mut names: Vec<&str> = Vec::new();
            for name in path.split('/') {
                match name {
                    "" | "." => (),
                    ".." => drop(names.pop()),
                    name => names.push(name),
                }
            }
            let is_possible = !["dev", "proc", "sys"].contains(names.first()?) && !path.contains('\0');
            is_possible.then(|| format!("/{}", names.join("/")))
        };
        let paths = self.volumes.iter().flat_map(BTreeMap::keys).filter_map(clean);
        paths.collect::<std::collections::BTreeSet<String>>().into_iter().collect()
    }
}

impl Configuration {
    pub fn parse(bytes: &[u8], what: &str) -> Result<Configuration, ImageError> {
        parse(bytes, what)
    }
}

/// The platform of an image. The operating system is always Linux.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Platform {
    pub architecture: String,
}

impl Platform {
    /// The platform of this machine.
    pub fn here() -> Platform {
        Platform { architecture: architecture(std::env::consts::ARCH) }
    }

    /// Selects the entry of an index for this platform. An entry without a platform is used if none matches.
    pub fn select_manifest<'a>(&self, entries: &'a [Descriptor], what: &str) -> Result<&'a Descriptor, ImageError> {
        let exact = entries.iter().find(|entry| {
            entry.platform.as_ref().is_some_and(|platform| {
                platform.os.eq_ignore_ascii_case("linux")
                    && architecture(&platform.architecture) == self.architecture
                    && platform.variant.as_deref().is_none_or(|variant| BASE_VARIANTS.contains(&variant))
            })
        });
        exact.or_else(|| entries.iter().find(|entry| entry.platform.is_none())).ok_or_else(|| {
            let offered: Vec<String> = entries
                .iter()
                .filter_map(|entry| entry.platform.as_ref())
                .filter(|platform| platform.os != "unknown")
                .map(|platform| {
                    let variant = platform.variant.iter().map(|variant| format!("/{variant}"));
                    format!("{}/{}{}", platform.os, platform.architecture, variant.collect::<String>())
                })
                .collect();
            let offered = if offered.is_empty() { "nothing".to_owned() } else { offered.join(", ") };
            ImageError::Missing(format!(
                "{what} has no image for linux/{}; available platforms: {offered}",
                self.architecture
            ))
        })
    }
}

/// Go's name for an architecture, which most images use. Some builders write the names of kernels, compilers and
/// distributions.
pub fn architecture(name: &str) -> String {
    let name = name.to_ascii_lowercase();
    let usual = match name.as_str() {
        "x86_64" | "x86-64" => "amd64",
        "aarch64" | "arm64v8" => "arm64",
        "i386" | "i486" | "i586" | "i686" | "x86" => "386",
        "armhf" | "armel" | "armv7l" => "arm",
        "powerpc64le" | "ppc64el" => "ppc64le",
        "powerpc64" => "ppc64",
        "loongarch64" => "loong64",
        "riscv64gc" => "riscv64",
        _ => return name,
    };
    usual.to_owned()
}

/// Variants that every machine of the architecture can run.
const BASE_VARIANTS: &[&str] = &["", "v1", "v8"];

pub fn parse<'a, T: Deserialize<'a>>(bytes: &'a [u8], what: &str) -> Result<T, ImageError> {
    serde_json::from_slice(bytes).map_err(|error| ImageError::Malformed(format!("failed to parse {what}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_are_clean_paths() {
        let text = r#"{"Volumes": {"data/": {}, "/data": null, "/a/../../b/./c": {}, "/": {}, "/dev/shm": {}}}"#;
        assert_eq!(parse::<RunConfiguration>(text.as_bytes(), "it").unwrap().volume_paths(), ["/b/c", "/data"]);
    }

    #[test]
    fn an_index_is_read_whatever_names_its_builder_has_for_machines() {
        let entry = |os: &str, architecture: &str, variant: Option<&str>| Descriptor {
            digest: Digest::of(format!("{os}/{architecture}").as_bytes()),
            size: 1,
            platform: Some(DescriptorPlatform {
                os: os.into(),
                architecture: architecture.into(),
                variant: variant.map(str::to_owned),
            }),
            annotations: None,
        };
        let entries = [
            entry("windows", "amd64", None),
            entry("linux", "X86_64", None),
            entry("linux", "aarch64", Some("v8")),
            entry("linux", "i686", None),
        ];
        for (architecture, expected) in [("amd64", "linux/X86_64"), ("arm64", "linux/aarch64"), ("386", "linux/i686")] {
            let chosen = Platform { architecture: architecture.into() }.select_manifest(&entries, "it").unwrap();
            assert_eq!(chosen.digest, Digest::of(expected.as_bytes()), "{architecture}");
        }
        let error = Platform { architecture: "s390x".into() }.select_manifest(&entries, "it").unwrap_err().to_string();
        assert!(error.contains("linux/s390x") && error.contains("linux/aarch64/v8"), "{error}");
    }
}
