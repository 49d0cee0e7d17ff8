//! Volumes on a real file system.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::{MetadataExt, PermissionsExt, symlink},
    path::{Path, PathBuf},
};

use k8s_openapi::{
    ByteString,
    api::core::v1::{
        ConfigMap, ObjectFieldSelector, PersistentVolume, Pod, ResourceFieldSelector, Secret, VolumeMount,
    },
};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    ContainerMountSlot, PodDirectories, PreparedVolume, PreparedVolumes, VolumeError, VolumeSources, mount_source,
    prepare, release_sub_paths, remove_legacy_volumes, tear_down,
};

#[derive(Default)]
struct Cluster {
    config_maps: BTreeMap<String, BTreeMap<String, String>>,
    secrets: BTreeMap<String, BTreeMap<String, String>>,
    token: Option<String>,
    is_token_issuer_unreachable: bool,
    /// The persistent volumes of claims.
    volumes: BTreeMap<String, PersistentVolume>,
    storage_dir: PathBuf,
}

impl Cluster {
    fn config_map(mut self, name: &str, data: &[(&str, &str)]) -> Self {
        self.config_maps.insert(name.into(), data.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect());
        self
    }

    fn secret(mut self, name: &str, data: &[(&str, &str)]) -> Self {
        self.secrets.insert(name.into(), data.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect());
        self
    }
}

impl VolumeSources for Cluster {
    fn published(&self, _: &str) -> Option<PreparedVolume> {
        None
    }

    fn host_path(&self, named: &Path) -> io::Result<PathBuf> {
        Ok(named.to_owned())
    }

    fn config_map(&self, name: &str) -> Option<ConfigMap> {
        self.config_maps.get(name).map(|data| ConfigMap { data: Some(data.clone()), ..ConfigMap::default() })
    }

    fn secret(&self, name: &str) -> Option<Secret> {
        let data = self.secrets.get(name)?;
        let data = data.iter().map(|(key, value)| (key.clone(), ByteString(value.clone().into_bytes()))).collect();
        Some(Secret { data: Some(data), ..Secret::default() })
    }

    fn field(&self, selector: &ObjectFieldSelector) -> Result<String, String> {
        Ok(format!("<{}>", selector.field_path))
    }

    fn resource(&self, selector: &ResourceFieldSelector) -> Result<String, String> {
        Ok(format!("<{}>", selector.resource))
    }

    fn service_account_token(&self, audience: &str, _: i64) -> Option<String> {
        self.token.as_ref().map(|token| format!("{token} for {audience:?}"))
    }

    fn is_token_issuer_unreachable(&self) -> bool {
        self.is_token_issuer_unreachable
    }

    fn persistent_volume(&self, claim: &str) -> Result<PersistentVolume, crate::VolumeFailure> {
        self.volumes.get(claim).cloned().ok_or_else(|| format!("claim {claim:?} has no volume yet").into())
    }

    fn image(&self, _: &str) -> Option<PathBuf> {
        None
    }

    fn storage_dir(&self) -> PathBuf {
        self.storage_dir.clone()
    }

    fn authority(&self) -> Option<String> {
        Some("PEM".into())
    }
}

fn pod(volume: Value) -> Pod {
    serde_json::from_value(json!({"metadata": {"name": "p"}, "spec": {"containers": [], "volumes": [volume]}})).unwrap()
}

struct World {
    dir: TempDir,
    version: u32,
}

impl World {
    fn new() -> World {
        World { dir: TempDir::new().unwrap(), version: 0 }
    }

    fn make(&mut self, pod: &Pod, cluster: &Cluster) -> Result<PreparedVolumes, VolumeError> {
        self.version += 1;
        let (disk, memory) = self.homes();
        prepare(PodDirectories { disk: &disk, memory: &memory }, pod, cluster, &format!("v{}", self.version))
    }

    fn homes(&self) -> (PathBuf, PathBuf) {
        (self.dir.path().join("pod"), self.dir.path().join("memory"))
    }

    fn tear_down(&self) {
        let (disk, memory) = self.homes();
        tear_down(PodDirectories { disk: &disk, memory: &memory }).unwrap();
        assert!(!disk.exists() && !memory.exists());
    }
}

/// The files that a container sees, one `path mode content` a line.
fn shown(root: &Path) -> String {
    fn walk(root: &Path, prefix: &str, lines: &mut Vec<String>) {
        let mut entries: Vec<_> = fs::read_dir(root).unwrap().map(|entry| entry.unwrap()).collect();
        entries.sort_by_key(|entry| entry.file_name());
        for entry in entries {
            let name = entry.file_name().into_string().unwrap();
            if name.starts_with("..") {
                continue;
            }
            let metadata = fs::metadata(entry.path()).unwrap();
            if metadata.is_dir() {
                walk(&entry.path(), &format!("{prefix}{name}/"), lines);
            } else {
                let text = fs::read_to_string(entry.path()).unwrap();
                lines.push(format!("{prefix}{name} {:o} {text}", metadata.permissions().mode() & 0o777));
            }
        }
    }
    let mut lines = Vec::new();
    walk(root, "", &mut lines);
    lines.join("\n")
}

#[test]
fn a_config_map_is_shown_and_replaced_at_once() {
    let mut world = World::new();
    let pod = pod(json!({"name": "c", "configMap": {"name": "web"}}));
    let made = world.make(&pod, &Cluster::default().config_map("web", &[("a", "1"), ("b", "2")])).unwrap();
    let path = &made["c"].path;
    assert_eq!(shown(path), "a 644 1\nb 644 2");
    assert!(path.ends_with("pod/volumes/kubernetes.io~configmap/c"));

    let before = fs::read_link(path.join("..data")).unwrap();
    world.make(&pod, &Cluster::default().config_map("web", &[("a", "1"), ("b", "2")])).unwrap();
    assert_eq!(fs::read_link(path.join("..data")).unwrap(), before, "nothing changed, nothing written");

    world.make(&pod, &Cluster::default().config_map("web", &[("a", "3"), ("c", "4")])).unwrap();
    assert_eq!(shown(path), "a 644 3\nc 644 4");
    let versions = fs::read_dir(path).unwrap().filter(|e| e.as_ref().unwrap().file_type().unwrap().is_dir()).count();
    assert_eq!(versions, 1, "old versions are gone");
}

#[test]
fn items_choose_keys_paths_and_modes() {
    let mut world = World::new();
    let pod = pod(json!({"name": "s", "secret": {"secretName": "k", "defaultMode": 0o400, "items": [
        {"key": "tls", "path": "deep/er/tls.crt"}, {"key": "key", "path": "tls.key", "mode": 0o600}]}}));
    let cluster = Cluster::default().secret("k", &[("tls", "C"), ("key", "K"), ("other", "O")]);
    let made = world.make(&pod, &cluster).unwrap();
    assert_eq!(shown(&made["s"].path), "deep/er/tls.crt 400 C\ntls.key 600 K");
    assert!(made["s"].read_only);
}

#[test]
fn what_is_missing_is_named_unless_optional() {
    let cases = [
        (json!({"name": "v", "configMap": {"name": "no"}}), Err("volume \"v\": configmap \"no\" not found")),
        (json!({"name": "v", "configMap": {"name": "no", "optional": true}}), Ok("")),
        (json!({"name": "v", "secret": {"secretName": "no"}}), Err("volume \"v\": secret \"no\" not found")),
        (
            json!({"name": "v", "configMap": {"name": "web", "items": [{"key": "x", "path": "x"}]}}),
            Err("volume \"v\": configmap \"web\" references non-existent config key: x"),
        ),
        (
            json!({"name": "v", "configMap": {"name": "web", "optional": true, "items": [{"key": "x", "path": "x"}]}}),
            Ok(""),
        ),
        (
            json!({"name": "v", "configMap": {"name": "web", "items": [{"key": "a", "path": "../x"}]}}),
            Err("volume \"v\": path \"../x\" must be relative, and neither contain nor begin with `..`"),
        ),
        (json!({"name": "../v", "emptyDir": {}}), Err("volume \"../v\": its name must be a DNS label, like `data`")),
    ];
    for (volume, expected) in cases {
        let made = World::new().make(&pod(volume.clone()), &Cluster::default().config_map("web", &[("a", "1")]));
        match (made, expected) {
            (Ok(made), Ok(text)) => assert!(made.len() == 1 && text.is_empty()),
            (Err(error), Err(text)) => assert_eq!(error.to_string(), text),
            (made, _) => panic!("{volume}: {made:?}"),
        }
    }
}

#[test]
fn a_projected_volume_gathers_its_sources() {
    let mut world = World::new();
    let pod = pod(json!({"name": "p", "projected": {"sources": [
        {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
        {"secret": {"name": "k"}},
        {"downwardAPI": {"items": [{"path": "ns", "fieldRef": {"fieldPath": "metadata.namespace"}}]}},
        {"serviceAccountToken": {"path": "token"}},
    ]}}));
    let mut cluster = Cluster::default().secret("k", &[("s", "S")]);
    // The first token is waited for. After that, the file stays as it is if no new token is available.
    assert!(world.make(&pod, &cluster).unwrap_err().to_string().contains("no ServiceAccount token for \"token\""));
    cluster.token = Some("T".into());
    let made = world.make(&pod, &cluster).unwrap();
    let all = "ca.crt 644 PEM\nns 644 <metadata.namespace>\ns 644 S\ntoken 644 T for \"\"";
    assert_eq!(shown(&made["p"].path), all);
    cluster.token = None;
    world.make(&pod, &cluster).unwrap();
    assert_eq!(shown(&made["p"].path), all);
}

#[test]
fn a_pod_that_nobody_can_give_a_token_has_none_until_then() {
    let mut world = World::new();
    let sources = json!([{"serviceAccountToken": {"path": "token"}}, {"configMap": {"name": "kube-root-ca.crt"}}]);
    let pod = pod(json!({"name": "p", "projected": {"sources": sources}}));
    let mut cluster = Cluster { is_token_issuer_unreachable: true, ..Cluster::default() };
    let made = world.make(&pod, &cluster).unwrap();
    assert_eq!(shown(&made["p"].path), "ca.crt 644 PEM");
    cluster.token = Some("T".into());
    world.make(&pod, &cluster).unwrap();
    cluster.token = None;
    world.make(&pod, &cluster).unwrap();
    assert_eq!(shown(&made["p"].path), "ca.crt 644 PEM\ntoken 644 T for \"\"");
}

#[test]
fn what_may_be_secret_is_in_memory_only() {
    let cluster = Cluster::default().config_map("c", &[("k", "v")]).secret("s", &[("k", "v")]);
    let cluster = Cluster { token: Some("T".into()), ..cluster };
    for (volume, is_in_memory) in [
        (json!({"name": "v", "secret": {"secretName": "s"}}), true),
        (json!({"name": "v", "projected": {"sources": [{"serviceAccountToken": {"path": "t"}}]}}), true),
        (json!({"name": "v", "downwardAPI": {"items": [{"path": "a", "fieldRef": {"fieldPath": "a"}}]}}), true),
        (json!({"name": "v", "configMap": {"name": "c"}}), false),
        (json!({"name": "v", "emptyDir": {}}), false),
    ] {
        let mut world = World::new();
        let (disk, memory) = world.homes();
        let made = world.make(&pod(volume.clone()), &cluster).unwrap();
        assert!(made["v"].path.starts_with(if is_in_memory { &memory } else { &disk }), "{volume}");
        assert_eq!((memory.exists(), disk.exists()), (is_in_memory, !is_in_memory), "{volume}");
    }
}

/// Running containers still see the directory that was mounted into them.
#[test]
fn what_a_former_version_had_on_the_disk_is_kept_up_to_date_there() {
    let mut world = World::new();
    let (disk, _) = world.homes();
    let former = disk.join("volumes/kubernetes.io~secret/s");
    fs::create_dir_all(&former).unwrap();
    let pod = pod(json!({"name": "s", "secret": {"secretName": "k"}}));
    let cluster = Cluster::default().secret("k", &[("a", "1")]);
    assert_eq!(world.make(&pod, &cluster).unwrap()["s"].path, former);
    assert_eq!(shown(&former), "a 644 1");
    remove_legacy_volumes(&disk).unwrap();
    assert!(!former.exists());
    assert_ne!(world.make(&pod, &cluster).unwrap()["s"].path, former);
}

#[test]
#[ignore = "needs root"]
fn an_empty_dir_in_memory_is_bounded_and_taken_away() {
    let mut world = World::new();
    let pod = pod(json!({"name": "m", "emptyDir": {"medium": "Memory", "sizeLimit": "1Mi"}}));
    let made = world.make(&pod, &Cluster::default()).unwrap();
    let path = made["m"].path.clone();
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o7777, 0o1777);
    fs::write(path.join("kept"), "x").unwrap();
    assert!(fs::write(path.join("big"), vec![0; 2 << 20]).is_err(), "sizeLimit holds");

    world.make(&pod, &Cluster::default()).unwrap();
    assert_eq!(fs::read_to_string(path.join("kept")).unwrap(), "x", "making it again keeps what is in it");

    world.tear_down();
    assert!(!fs::read_to_string("/proc/self/mountinfo").unwrap().contains(path.to_str().unwrap()));
    world.tear_down();
}

#[test]
#[ignore = "needs root"]
fn files_belong_to_the_group_of_the_pod() {
    let mut pod = pod(json!({"name": "s", "secret": {"secretName": "k", "defaultMode": 0o400}}));
    pod.spec.as_mut().unwrap().security_context = serde_json::from_value(json!({"fsGroup": 4711})).unwrap();
    let made = World::new().make(&pod, &Cluster::default().secret("k", &[])).unwrap();
    assert_eq!(shown_owner(&made["s"].path), None);
    let mut world = World::new();
    let made = world.make(&pod, &Cluster::default().secret("k", &[("a", "1")])).unwrap();
    assert_eq!(shown(&made["s"].path), "a 440 1");
    assert_eq!(shown_owner(&made["s"].path.join("a")), Some(4711));
}

#[test]
#[ignore = "needs root"]
fn a_token_is_for_those_who_run_in_the_pod() {
    let shown = |context: Value, other: Value| {
        let mut pod = pod(json!({"name": "p", "projected": {"sources": [{"serviceAccountToken": {"path": "token"}}]}}));
        let spec = pod.spec.as_mut().unwrap();
        spec.security_context = serde_json::from_value(context).unwrap();
        let containers = json!([{"name": "a"}, {"name": "b", "securityContext": {"runAsUser": other}}]);
        spec.containers = serde_json::from_value(containers).unwrap();
        let mut world = World::new();
        let made = world.make(&pod, &Cluster { token: Some("T".into()), ..Cluster::default() }).unwrap();
        let metadata = fs::metadata(made["p"].path.join("token")).unwrap();
        (metadata.uid(), metadata.gid(), metadata.permissions().mode() & 0o777)
    };
    assert_eq!(shown(json!({"runAsUser": 1000}), json!(null)), (1000, 0, 0o600));
    assert_eq!(shown(json!({"runAsUser": 1000, "fsGroup": 5}), json!(1000)), (1000, 5, 0o640));
    assert_eq!(shown(json!({"fsGroup": 5}), json!(null)), (0, 5, 0o640));
    // Each of them must be able to read it.
    assert_eq!(shown(json!({"runAsUser": 1000}), json!(2000)), (0, 0, 0o644));
}

fn shown_owner(path: &Path) -> Option<u32> {
    fs::metadata(path).ok().map(|metadata| metadata.gid())
}

#[test]
fn host_paths_are_what_they_are_said_to_be() {
    let dir = TempDir::new().unwrap();
    fs::write(dir.path().join("file"), "").unwrap();
    let at = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let cases = [
        (at("file"), "File", true),
        (at("file"), "Directory", false),
        (at("no"), "Directory", false),
        (at("made"), "DirectoryOrCreate", true),
        (at("made-file"), "FileOrCreate", true),
        (at("made"), "Socket", false),
        ("/dev/null".into(), "CharDevice", true),
        ("relative".into(), "", false),
        (at("../x"), "", false),
        (at("file"), "Nonsense", false),
    ];
    for (path, kind, works) in cases {
        let made = World::new()
            .make(&pod(json!({"name": "h", "hostPath": {"path": path, "type": kind}})), &Cluster::default());
        assert_eq!(made.is_ok(), works, "{path} {kind}: {made:?}");
    }
    assert!(dir.path().join("made").is_dir() && dir.path().join("made-file").is_file());
}

#[test]
#[ignore = "needs root"]
fn a_sub_path_never_leaves_its_volume() {
    let mut world = World::new();
    let made = world.make(&pod(json!({"name": "d", "emptyDir": {}})), &Cluster::default()).unwrap();
    let root = made["d"].path.canonicalize().unwrap();
    symlink("/etc", root.join("out")).unwrap();
    fs::create_dir(root.join("in")).unwrap();
    symlink("in", root.join("link")).unwrap();
    let home = root.ancestors().nth(3).unwrap();
    let source = |sub_path: &str| {
        let mount = VolumeMount { name: "d".into(), ..VolumeMount::default() };
        mount_source(&made, &mount, Some(sub_path), ContainerMountSlot { home, container: "c", index: 0 })
    };
    let inode = |path: &Path| fs::metadata(path).map(|found| (found.dev(), found.ino())).unwrap();
    assert_eq!(source("").unwrap(), made["d"].path);
    fs::write(root.join("file"), "").unwrap();
    for (sub_path, inside) in [("a/b", "a/b"), ("file", "file"), ("link", "in"), ("link/new", "in/new")] {
        assert_eq!(inode(&source(sub_path).unwrap()), inode(&root.join(inside)), "{sub_path}");
    }

    // Another container of the pod is quicker than the runtime.
    let handed_over = source("swapped").unwrap();
    fs::rename(root.join("swapped"), root.join("aside")).unwrap();
    symlink("/etc", root.join("swapped")).unwrap();
    assert_eq!(inode(&handed_over), inode(&root.join("aside")));

    fs::set_permissions(&root, fs::Permissions::from_mode(0o2770)).unwrap();
    assert_eq!(fs::metadata(source("of/group").unwrap()).unwrap().mode() & 0o7777, 0o2777);
    fs::set_permissions(&root, fs::Permissions::from_mode(0o3777)).unwrap();
    assert_eq!(fs::metadata(source("of/owners").unwrap()).unwrap().mode() & 0o7777, 0o3777);
    release_sub_paths(home).unwrap();
    assert_eq!(crate::mounts_below(home).unwrap(), [] as [PathBuf; 0]);
    for bad in ["out", "out/x", "../x", "/etc", "out/../../x"] {
        assert!(source(bad).is_err(), "{bad}");
    }
    assert!(!Path::new("/etc/x").exists());
}

#[test]
fn a_volume_that_cannot_be_made_here_says_what_can() {
    let made = World::new().make(&pod(json!({"name": "n", "fc": {"wwids": ["w"]}})), &Cluster::default());
    assert!(made.unwrap_err().to_string().contains("use configMap, secret, projected"));
}

#[test]
fn what_is_in_a_persistent_volume_outlives_its_pod() {
    let mut world = World::new();
    let claim = |name: &str| pod(json!({"name": "v", "persistentVolumeClaim": {"claimName": name, "readOnly": true}}));
    let volume = |source: Value| -> PersistentVolume {
        let terms = json!([{"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n1"]}]}]);
        let mut spec = json!({"nodeAffinity": {"required": {"nodeSelectorTerms": terms}}});
        spec.as_object_mut().unwrap().extend(source.as_object().unwrap().clone());
        serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap()
    };
    let own = |name: &str| volume(json!({"csi": {"driver": "local.copepod.io", "volumeHandle": name}}));
    let storage_dir = world.dir.path().join("storage");
    let mut cluster = Cluster { storage_dir: storage_dir.clone(), ..Cluster::default() };
    let refusal = world.make(&claim("c"), &cluster).unwrap_err();
    assert!(
        matches!(&refusal, VolumeError::Unavailable { failure, .. } if failure.what == "claim \"c\" has no volume yet"),
        "{refusal}"
    );

    cluster.volumes.insert("c".into(), own("pvc-1"));
    let made = world.make(&claim("c"), &cluster).unwrap()["v"].clone();
    assert!(made.path == storage_dir.join("pvc-1") && made.read_only);
    assert_eq!(fs::metadata(&made.path).unwrap().mode() & 0o7777, 0o777, "whoever the container is may write");
    // A database restricts its directory, and must find it so when it comes back.
    fs::write(made.path.join("data"), "kept").unwrap();
    fs::set_permissions(&made.path, fs::Permissions::from_mode(0o700)).unwrap();
    world.tear_down();
    let again = world.make(&claim("c"), &cluster).unwrap()["v"].clone();
    assert_eq!(fs::read_to_string(again.path.join("data")).unwrap(), "kept");
    assert_eq!(fs::metadata(&again.path).unwrap().mode() & 0o7777, 0o700);

    cluster.volumes.insert("c".into(), own("../../etc"));
    assert!(matches!(world.make(&claim("c"), &cluster), Err(VolumeError::Invalid { .. })));
    let there = world.dir.path().join("there");
    cluster.volumes.insert("c".into(), volume(json!({"local": {"path": there}})));
    assert!(matches!(world.make(&claim("c"), &cluster), Err(VolumeError::Missing { .. })), "nobody makes it");
    fs::create_dir(&there).unwrap();
    assert_eq!(world.make(&claim("c"), &cluster).unwrap()["v"].path, there);
}

/// A blank disk of the test's own.
struct LoopDevice(String);

impl LoopDevice {
    fn on(file: &Path) -> LoopDevice {
        fs::File::create(file).unwrap().set_len(16 << 20).unwrap();
        let (code, name) = crate::run_disk_tool("losetup", &["--find", "--show", &file.to_string_lossy()]).unwrap();
        assert_eq!(code, 0, "{name}");
        LoopDevice(name)
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        let _ = crate::run_disk_tool("losetup", &["--detach", &self.0]);
    }
}

#[test]
#[ignore = "needs root"]
fn a_persistent_volume_is_a_directory_or_a_device_as_it_says() {
    let mut world = World::new();
    let disk = LoopDevice::on(&world.dir.path().join("disk"));
    let (device, directory) = (PathBuf::from(&disk.0), world.dir.path().join("there"));
    fs::create_dir(&directory).unwrap();
    let pod = pod(json!({"name": "v", "persistentVolumeClaim": {"claimName": "c"}}));
    for (path, mode, fits) in [(&device, "Block", true), (&directory, "Block", false), (&directory, "Filesystem", true)]
    {
        let cluster = bound(json!({"local": {"path": path}, "volumeMode": mode}), &[]);
        let made = world.make(&pod, &cluster).ok().map(|made| made["v"].path.clone());
        assert_eq!(made.as_ref(), fits.then_some(path), "{} as {mode}", path.display());
    }
}

#[test]
#[ignore = "needs root"]
fn a_local_disk_gets_a_file_system_once_which_pods_share() {
    let (mut first, mut second) = (World::new(), World::new());
    let disk = LoopDevice::on(&first.dir.path().join("disk"));
    let mut pod = pod(json!({"name": "v", "persistentVolumeClaim": {"claimName": "c"}}));
    pod.spec.as_mut().unwrap().security_context = serde_json::from_value(json!({"fsGroup": 4711})).unwrap();
    let cluster = bound(json!({"local": {"path": disk.0}}), &["noatime", "data=ordered"]);
    let read = |world: &mut World| fs::read_to_string(world.make(&pod, &cluster).unwrap()["v"].path.join("data")).ok();

    let path = first.make(&pod, &cluster).unwrap()["v"].path.clone();
    assert_eq!(shown_owner(&path), Some(4711));
    fs::write(path.join("data"), "kept").unwrap();
    assert_eq!(read(&mut second).as_deref(), Some("kept"));
    first.tear_down();
    second.tear_down();
    let refusal = first.make(&pod, &bound(json!({"local": {"path": disk.0, "fsType": "xfs"}}), &[])).unwrap_err();
    assert!(refusal.to_string().contains("the disk contains ext4"), "{refusal}");
    assert_eq!(read(&mut first).as_deref(), Some("kept"));
    first.tear_down();
}

#[test]
#[ignore = "needs root"]
fn the_files_of_a_volume_are_where_its_pod_has_them() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, places) = (LoopDevice::on(&dir.path().join("disk")), (dir.path(), dir.path()));
    let files = |spec: Value| crate::volume_files("v", &serde_json::from_value(spec).unwrap(), places);
    assert_eq!(files(json!({"hostPath": {"path": "/dev/shm/data"}})), Some("/dev/shm/data".into()));
    assert_eq!(files(json!({"local": {"path": dir.path()}})).as_deref(), Some(dir.path()));
    assert_eq!(files(json!({"local": {"path": disk.0}, "volumeMode": "Block"})), None);

    let whole = json!({"local": {"path": disk.0}});
    assert_eq!(files(whole.clone()), None);
    let spec = serde_json::from_value(whole.clone()).unwrap();
    let mount = crate::persistent_volume::make("v", &spec, places, None, false).unwrap().path;
    let found = files(whole);
    nix::mount::umount(&mount).unwrap();
    assert_eq!(found, Some(mount));
}

fn bound(source: Value, options: &[&str]) -> Cluster {
    let mut spec = json!({"mountOptions": options});
    spec.as_object_mut().unwrap().extend(source.as_object().unwrap().clone());
    let volume = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
    Cluster { volumes: BTreeMap::from([("c".into(), volume)]), ..Cluster::default() }
}

#[test]
#[ignore = "needs root"]
fn a_volume_of_the_node_is_given_to_the_pods_group_once_for_each_pod() {
    let mut world = World::new();
    let there = world.dir.path().join("there");
    fs::create_dir(&there).unwrap();
    fs::write(there.join("old"), "x").unwrap();
    fs::set_permissions(there.join("old"), fs::Permissions::from_mode(0o600)).unwrap();
    let mut pod = pod(json!({"name": "v", "persistentVolumeClaim": {"claimName": "c"}}));
    pod.spec.as_mut().unwrap().security_context = serde_json::from_value(json!({"fsGroup": 4711})).unwrap();
    let group = |name: &str| shown_owner(&there.join(name));

    // Ownership of the machine's own files does not change.
    world.make(&pod, &bound(json!({"hostPath": {"path": there}}), &[])).unwrap();
    assert_eq!(group("old"), Some(0));

    let cluster = bound(json!({"local": {"path": there}}), &[]);
    assert_eq!(world.make(&pod, &cluster).unwrap()["v"].path, there);
    assert_eq!((group("old"), fs::metadata(there.join("old")).unwrap().mode() & 0o777), (Some(4711), 0o660));
    fs::write(there.join("new"), "x").unwrap();
    std::os::unix::fs::chown(there.join("new"), None, Some(0)).unwrap();
    world.make(&pod, &cluster).unwrap();
    assert_eq!(group("new"), Some(0), "the pod runs, and only its configuration has changed");
    world.tear_down();
    world.make(&pod, &cluster).unwrap();
    assert_eq!(group("new"), Some(4711), "it is another pod's turn");
}

#[test]
#[ignore = "needs root"]
fn mount_options_hold_for_directories_or_are_refused() {
    let mut world = World::new();
    let there = world.dir.path().join("there");
    fs::create_dir(&there).unwrap();
    fs::write(there.join("kept"), "x").unwrap();
    let pod = pod(json!({"name": "v", "persistentVolumeClaim": {"claimName": "c"}}));
    let made = world.make(&pod, &bound(json!({"hostPath": {"path": there}}), &["ro,noexec"])).unwrap()["v"].clone();
    assert!(made.read_only && made.path != there);
    assert_eq!(fs::read_to_string(made.path.join("kept")).unwrap(), "x");
    assert_eq!(fs::write(made.path.join("new"), "x").unwrap_err().kind(), std::io::ErrorKind::ReadOnlyFilesystem);
    world.tear_down();
    assert_eq!(fs::read_to_string(there.join("kept")).unwrap(), "x", "what was mounted is not the pod's");

    let refused = world.make(&pod, &bound(json!({"hostPath": {"path": there}}), &["uid=5"])).unwrap_err();
    assert!(refused.to_string().contains("mount option \"uid=5\" is not supported"), "{refused}");
}

#[test]
fn a_pod_cannot_multiply_a_key_without_limit() {
    let cluster = Cluster::default().config_map("c", &[("k", &"x".repeat(1 << 20))]);
    let items: Vec<Value> = (0..10_000).map(|n| json!({"key": "k", "path": format!("f{n}")})).collect();
    let pod = pod(json!({"name": "v", "projected": {"sources": [{"configMap": {"name": "c", "items": items}}]}}));
    let dir = TempDir::new().unwrap();
    let error = prepare(PodDirectories { disk: dir.path(), memory: dir.path() }, &pod, &cluster, "1").unwrap_err();
    assert!(error.to_string().contains("exceed the limit of 64 MiB"), "{error}");
}
