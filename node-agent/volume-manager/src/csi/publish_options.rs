//! What a driver is told of a volume and its pod.

use std::collections::BTreeMap;

use copepod_api::{CollectMap, config_copies::ConfigPins, time::rfc3339};
use copepod_csi::{
    CsiDriverClient, PublishOptions,
    proto::{MountVolume, NoFields, NodeRpcType, VolumeAccess, VolumeAccessMode, VolumeCapability},
};
use copepod_host::pod_ref;
use copepod_linux::lsm;
use copepod_volumes::FsGroup;
use k8s_openapi::api::{
    core::v1::{PersistentVolumeSpec, Pod, SecretReference},
    storage::v1::CSIDriverSpec,
};
use serde_json::{Map, Value, json};

use super::{NodeCsi, pod_volumes::WantedVolume};

const TOKENS: &str = "csi.storage.k8s.io/serviceAccount.tokens";

/// The lifetime of a token for which a driver names none.
const TOKEN_SECONDS: i64 = 3600;

pub(super) async fn of(
    csi: &NodeCsi,
    pod: &Pod,
    volume: &WantedVolume,
    driver: &CsiDriverClient,
) -> Result<PublishOptions, String> {
    let asked = volume.driver.as_ref().map(|driver| driver.spec.clone()).unwrap_or_default();
    let mut options = PublishOptions {
        capability: capability(volume, driver),
        read_only: volume.is_read_only(),
        attributes: volume.source.volume_attributes.clone().unwrap_or_default(),
        stage_secrets: secrets(csi, volume.source.node_stage_secret_ref.as_ref())?,
        publish_secrets: secrets(csi, volume.source.node_publish_secret_ref.as_ref())?,
        ..PublishOptions::default()
    };
    if asked.pod_info_on_mount == Some(true) {
        options.pod_attributes = pod_info(pod, volume.record.is_inline);
    }
    if let Some(tokens) = tokens(csi, pod, &asked).await? {
        match asked.service_account_token_in_secrets {
            Some(true) => options.publish_secrets.insert(TOKENS.to_owned(), tokens),
            _ => options.pod_attributes.insert(TOKENS.to_owned(), tokens),
        };
    }
    if let Some(mount) = &mut options.capability.mount {
        let group = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref()).and_then(FsGroup::of);
        if driver.can(NodeRpcType::VolumeMountGroup) {
            mount.volume_mount_group = group.map(|group| group.id.to_string()).unwrap_or_default();
        } else if !options.read_only && node_changes_group(&asked, &volume.spec, &mount.fs_type) {
            options.fs_group = group;
        }
        mount.mount_flags.extend(selinux_context(&asked, &volume.spec, pod).filter(|_| lsm::has_selinux()));
    }
    Ok(options)
}

pub(super) fn capability(volume: &WantedVolume, driver: &CsiDriverClient) -> VolumeCapability {
    let mount = MountVolume {
        fs_type: volume.source.fs_type.clone().unwrap_or_default(),
        mount_flags: volume.spec.mount_options.clone().unwrap_or_default(),
        volume_mount_group: String::new(),
    };
    let mode = access_mode(&volume.spec, driver.can(NodeRpcType::SingleNodeAccessModes));
    VolumeCapability {
        block: volume.record.is_block.then_some(NoFields {}),
        mount: (!volume.record.is_block).then_some(mount),
        access_mode: Some(VolumeAccess { mode: mode.into() }),
    }
}

/// Drivers take one mode, and get the volume's first.
fn access_mode(spec: &PersistentVolumeSpec, counts_writers: bool) -> VolumeAccessMode {
    match spec.access_modes.iter().flatten().next().map(String::as_str) {
        Some("ReadWriteMany") => VolumeAccessMode::MultiNodeMultiWriter,
        Some("ReadOnlyMany") => VolumeAccessMode::MultiNodeReaderOnly,
        _ if !counts_writers => VolumeAccessMode::SingleNodeWriter,
        Some("ReadWriteOncePod") => VolumeAccessMode::SingleNodeSingleWriter,
        _ => VolumeAccessMode::SingleNodeMultiWriter,
    }
}

pub(super) fn secrets(csi: &NodeCsi, reference: Option<&SecretReference>) -> Result<BTreeMap<String, String>, String> {
    let Some(SecretReference { namespace: Some(namespace), name: Some(name) }) = reference else {
        return Ok(BTreeMap::new());
    };
    let secret = csi.view.current().secret(namespace, name, &ConfigPins::default());
    let secret = secret.ok_or_else(|| format!("secret {namespace}/{name} not found"))?;
    let entries = secret.data.clone().into_iter().flatten();
    entries
        .map(|(key, value)| match String::from_utf8(value.0) {
            Ok(text) => Ok((key, text)),
            Err(_) => {
                Err(format!("key {key:?} of secret {namespace}/{name} is not valid UTF-8, which CSI drivers require"))
            }
        })
        .collect()
}

fn pod_info(pod: &Pod, is_inline: bool) -> BTreeMap<String, String> {
    let own = pod_ref(pod);
    let account = pod.spec.as_ref().and_then(|spec| spec.service_account_name.clone()).unwrap_or_default();
    let facts = [
        ("pod.name", own.name),
        ("pod.namespace", own.namespace),
        ("pod.uid", own.uid),
        ("serviceAccount.name", account),
        ("ephemeral", is_inline.to_string()),
    ];
    facts.into_iter().map(|(key, value)| (format!("csi.storage.k8s.io/{key}"), value)).collect_map()
}

/// The tokens of the pod's service account that the driver asks for, as JSON by audience.
async fn tokens(csi: &NodeCsi, pod: &Pod, asked: &CSIDriverSpec) -> Result<Option<String>, String> {
    let mut tokens = Map::new();
    for request in asked.token_requests.iter().flatten() {
        let (audience, seconds) = (&request.audience, request.expiration_seconds.unwrap_or(TOKEN_SECONDS));
        let found = csi.tokens.obtain_one(pod, audience, seconds).await;
        let (token, expires_at) =
            found.ok_or_else(|| format!("no ServiceAccount token for {audience:?} has been issued yet"))?;
        tokens.insert(audience.clone(), json!({"token": token, "expirationTimestamp": rfc3339(expires_at)}));
    }
    Ok((!tokens.is_empty()).then(|| Value::Object(tokens).to_string()))
}

/// Whether the node gives the files to the pod's `fsGroup`. Without a word of the driver, only on what looks like a
/// disk of one node: a share may be huge, and others' as well.
fn node_changes_group(asked: &CSIDriverSpec, spec: &PersistentVolumeSpec, fs_type: &str) -> bool {
    let is_single_node = |modes: &Vec<String>| modes.iter().any(|mode| mode.starts_with("ReadWriteOnce"));
    match asked.fs_group_policy.as_deref() {
        Some("File") => true,
        Some("None") => false,
        _ => !fs_type.is_empty() && spec.access_modes.as_ref().is_none_or(is_single_node),
    }
}

/// The mount option that labels a whole volume for the one pod that may use it (KEP-1710).
fn selinux_context(asked: &CSIDriverSpec, spec: &PersistentVolumeSpec, pod: &Pod) -> Option<String> {
    let is_single_pod = spec.access_modes.as_deref()? == ["ReadWriteOncePod"];
    let context = pod.spec.as_ref()?.security_context.as_ref()?;
    let relabels = context.se_linux_change_policy.as_deref() == Some("Recursive");
    let level = context.se_linux_options.as_ref()?.level.as_ref()?;
    // The pod's author writes the level, and must not add mount options with it.
    let is_level = !level.is_empty() && level.chars().all(|it| it.is_ascii_alphanumeric() || ":,.-".contains(it));
    (asked.se_linux_mount == Some(true) && is_single_pod && !relabels && is_level)
        .then(|| format!("context=\"system_u:object_r:container_file_t:{level}\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read<T: serde::de::DeserializeOwned>(value: Value) -> T {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn access_modes_are_those_that_the_driver_knows() {
        use VolumeAccessMode::*;
        for (mode, old, new) in [
            ("ReadWriteOnce", SingleNodeWriter, SingleNodeMultiWriter),
            ("ReadWriteOncePod", SingleNodeWriter, SingleNodeSingleWriter),
            ("ReadOnlyMany", MultiNodeReaderOnly, MultiNodeReaderOnly),
            ("ReadWriteMany", MultiNodeMultiWriter, MultiNodeMultiWriter),
        ] {
            let spec = read(json!({"accessModes": [mode]}));
            assert_eq!([access_mode(&spec, false), access_mode(&spec, true)], [old, new], "{mode}");
        }
    }

    #[test]
    fn the_drivers_policy_says_whose_files_get_the_pods_group() {
        for (policy, modes, fs_type, changes) in [
            (json!("File"), json!(["ReadWriteMany"]), "", true),
            (json!("None"), json!(["ReadWriteOnce"]), "ext4", false),
            (json!("ReadWriteOnceWithFSType"), json!(["ReadWriteOncePod"]), "ext4", true),
            (json!(null), json!(["ReadWriteOnce"]), "", false),
            (json!(null), json!(["ReadWriteMany"]), "ext4", false),
            (json!(null), json!(null), "ext4", true),
        ] {
            let (asked, spec) = (read(json!({"fsGroupPolicy": policy})), read(json!({"accessModes": modes})));
            assert_eq!(node_changes_group(&asked, &spec, fs_type), changes, "{policy} {modes} {fs_type}");
        }
    }

    #[test]
    fn a_volume_of_one_pod_is_mounted_with_its_label() {
        let context = |mode: &str, level: &str| {
            let spec = json!({"containers": [], "securityContext": {"seLinuxOptions": {"level": level}}});
            let pod = read(json!({"metadata": {}, "spec": spec}));
            selinux_context(&read(json!({"seLinuxMount": true})), &read(json!({"accessModes": [mode]})), &pod)
        };
        let expected = "context=\"system_u:object_r:container_file_t:s0:c1,c2\"";
        assert_eq!(context("ReadWriteOncePod", "s0:c1,c2").as_deref(), Some(expected));
        assert_eq!([context("ReadWriteOnce", "s0"), context("ReadWriteOncePod", "s0\",suid,\"")], [None, None]);
    }
}
