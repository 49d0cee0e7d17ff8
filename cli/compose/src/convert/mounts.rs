//! Volumes, binds and tmpfs of a container.

use std::path::Path;

use copepod_api::compose::POPULATE_ANNOTATION;
use serde_json::{Value, json};

use super::{Pod, Project, dns_label, files, is_external, list, push, resources, short_hash};
use crate::{Checked, tree::YamlNode};

/// Claims have to name a size, which volumes of the class `local` do not enforce.
const CLAIM_SIZE: &str = "1Gi";

/// Options of the short syntax that only matter on desktops, or say what holds anyway.
const NEUTRAL_OPTIONS: &[&str] = &["rw", "z", "Z", "cached", "delegated", "consistent", "private", "rprivate"];

/// Files that keep an empty directory in a repository.
const PLACEHOLDERS: &[&str] = &[".gitkeep", ".gitignore", ".keep"];

/// An item of `volumes`, in either syntax.
struct Mount<'a> {
    at: &'a YamlNode,
    kind: &'a str,
    source: &'a str,
    /// A `volumeMount` without its name.
    fields: Value,
    is_populated: bool,
}

pub(super) fn add(project: &mut Project, pod: &mut Pod, service: &YamlNode) -> Checked {
    for from in service.items("volumes_from")? {
        let (name, access) = from.text()?.split_once(':').unwrap_or((from.text()?, "rw"));
        let other = project.service(name, from)?;
        for item in other.items("volumes")? {
            let mut mount = parse(item)?;
            mount.option(access)?;
            add_volume(project, pod, other, mount)?;
        }
    }
    for item in service.items("volumes")? {
        add_volume(project, pod, service, parse(item)?)?;
    }
    for item in service.items("tmpfs")? {
        let (path, options) = item.text()?.split_once(':').unwrap_or((item.text()?, ""));
        let size = options.split(',').find_map(|option| option.strip_prefix("size="));
        attach(pod, memory(item, size)?, target(item, path)?);
    }
    if let Some(size) = service.get("shm_size") {
        attach(pod, memory(size, Some(size.text()?))?, json!({"mountPath": "/dev/shm"}));
    }
    files::add_configs_and_secrets(project, pod, service)?;
    files::add_mount_points(pod);
    Ok(())
}

fn parse(at: &YamlNode) -> Checked<Mount<'_>> {
    if at.is_map() {
        let kind =
            at.choice("type", &["volume", "bind", "tmpfs", "image"])?.ok_or_else(|| at.message("type is missing"))?;
        let (source, fields) = (at.text_at("source")?.unwrap_or_default(), target(at, at.require("target")?.text()?)?);
        if source.is_empty() && ["bind", "image"].contains(&kind) {
            return Err(at.message("source is missing"));
        }
        let mut mount = Mount { at, kind, source, fields, is_populated: !at.flag("volume.nocopy", false)? };
        mount.option(if at.flag("read_only", false)? { "ro" } else { "rw" })?;
        for key in ["bind.propagation", "bind.selinux", "consistency"] {
            mount.option(at.text_at(key)?.unwrap_or("rw"))?;
        }
        if let Some(path) = at.text_at("volume.subpath")?.or(at.text_at("image.subpath")?) {
            mount.fields["subPath"] = json!(path);
        }
        return Ok(mount);
    }
    let (source, path, options) = match at.text()?.split(':').collect::<Vec<_>>()[..] {
        [path] => ("", path, "rw"),
        [source, path] if !source.is_empty() => (source, path, "rw"),
        [source, path, options] if !source.is_empty() => (source, path, options),
        _ => return Err(at.expected("SOURCE:TARGET or SOURCE:TARGET:OPTIONS")),
    };
    let kind = if source.starts_with(['.', '/', '~']) { "bind" } else { "volume" };
    let mut mount = Mount { at, kind, source, fields: target(at, path)?, is_populated: true };
    options.split(',').try_for_each(|option| mount.option(option))?;
    Ok(mount)
}

impl Mount<'_> {
    fn option(&mut self, option: &str) -> Checked {
        match option {
            "ro" => self.fields["readOnly"] = json!(true),
            "nocopy" => self.is_populated = false,
            "slave" | "rslave" => self.fields["mountPropagation"] = json!("HostToContainer"),
            "shared" | "rshared" => self.fields["mountPropagation"] = json!("Bidirectional"),
            _ if NEUTRAL_OPTIONS.contains(&option) => (),
            _ => {
                return Err(self
                    .at
                    .message(format!("invalid mount option {option:?}; expected an option such as ro or rw")));
            }
        }
        Ok(())
    }

    fn is_writable(&self) -> bool {
        self.fields["readOnly"] != true
    }
}

fn target(at: &YamlNode, path: &str) -> Checked<Value> {
    match path.trim_end_matches('/') {
        path if path.starts_with('/') => Ok(json!({"mountPath": path})),
        _ => Err(at.message(format!("{path:?} must be an absolute path in the container, other than /"))),
    }
}

/// `owner` is the service that lists the mount.
fn add_volume(project: &mut Project, pod: &mut Pod, owner: &YamlNode, mount: Mount) -> Checked {
    let at = mount.at;
    let source = match mount.kind {
        "bind" => return add_bind(project, pod, mount),
        "tmpfs" => memory(at, at.text_at("tmpfs.size")?)?,
        "image" => json!({"image": {"reference": mount.source}}),
        _ if mount.source.is_empty() => anonymous(project, owner, &mount)?,
        _ => named(project, project.definition("volumes", mount.source, at)?)?,
    };
    pod.is_exclusive |= mount.kind == "volume" && mount.is_writable() && source["emptyDir"].is_null();
    let name = attach(pod, source, mount.fields);
    if mount.kind == "volume" && mount.is_populated {
        pod.annotate(POPULATE_ANNOTATION, &name);
    }
    Ok(())
}

/// Compose hands a volume without a name from a container to its successor, and gives each replica its own.
fn anonymous(project: &mut Project, owner: &YamlNode, mount: &Mount) -> Checked<Value> {
    if super::workload::replicas(owner)?.is_some_and(|n| n > 1) || owner.text_at("deploy.mode")? == Some("global") {
        project.warn(mount.at, "with several replicas, an anonymous volume is deleted with its pod");
        return Ok(json!({"emptyDir": {}}));
    }
    let path = mount.fields["mountPath"].as_str().unwrap_or_default();
    claim(project, mount.at, &name_for_path(project, &format!("{}{path}", owner.key)))
}

fn named(project: &mut Project, volume: &YamlNode) -> Checked<Value> {
    let name = project.name_of(volume)?;
    if is_external(volume)? {
        return Ok(json!({"persistentVolumeClaim": {"claimName": name}}));
    }
    let elsewhere = |at: &YamlNode| at.message("not supported; create a PVC and refer to it with `external: true`");
    if volume.text_at("driver")?.is_some_and(|driver| driver != "local") {
        return Err(elsewhere(volume.require("driver")?));
    }
    let Some(driver) = volume.get("driver_opts") else {
        let mut others = project.model.root.require("volumes")?.children().iter().filter(|it| it.key != volume.key);
        if let Some(other) = others.find(|it| volume.peek("name").is_none() && project.prefixed(&it.key) == name) {
            return Err(volume
                .message(format!("this volume would share the PVC {name} with {}; rename one of them", other.key)));
        }
        return claim(project, volume, &name);
    };
    let options = driver.text_at("o")?.unwrap_or_default();
    let option = |name: &str| options.split(',').find_map(|option| option.strip_prefix(name));
    let device = driver.text_at("device")?.unwrap_or_default();
    match (driver.text_at("type")?, device.split_once(':')) {
        (Some("tmpfs"), _) => memory(driver, option("size=")),
        (Some("nfs" | "nfs4"), Some((server, path))) => {
            let (server, is_read_only) = (option("addr=").unwrap_or(server), option("ro") == Some(""));
            Ok(json!({"nfs": {"server": server, "path": path, "readOnly": is_read_only}}))
        }
        _ if option("bind").is_some() && device.starts_with('/') => Ok(of_node(project, driver, Path::new(device))),
        _ => Err(elsewhere(driver)),
    }
}

/// The project's directory is not on the nodes. What is in it is copied; a place for data becomes a claim.
fn add_bind(project: &mut Project, pod: &mut Pod, mount: Mount) -> Checked {
    let (at, written) = (mount.at, mount.source);
    let (path, top) = (at.resolve(written, project.host)?, &at.file.directory);
    // `${PWD}/data` is in the project, too.
    let source = if written.starts_with('/') && !(path.starts_with(top) && top.parent().is_some()) {
        of_node(project, at, &path)
    } else {
        let below = path.strip_prefix(&project.model.directory).ok().and_then(Path::to_str);
        let name = name_for_path(project, below.unwrap_or(written));
        let advice = "add it to the image, or use a named volume or an absolute path on the nodes";
        let found = project.host.files(&path).map_err(|why| at.message(format!("{why}: {advice}")))?;
        if found.is_none() && !(mount.is_writable() && at.flag("bind.create_host_path", true)?) {
            project.warn(at, format!("{written} does not exist"));
        }
        let found = found.unwrap_or_default();
        if found.iter().any(|file| !PLACEHOLDERS.contains(&file.path.as_str())) {
            if mount.is_writable() {
                project.warn(
                    at,
                    format!("the container gets a read-only copy of {written}; add :ro to silence this warning"),
                );
            }
            return files::add_copy(project, pod, at, &name, found, mount.fields);
        }
        project.warn(at, format!("data written to {written} is stored in the cluster, in the PVC {name}"));
        claim(project, at, &name)?
    };
    pod.is_exclusive |= mount.is_writable();
    attach(pod, source, mount.fields);
    Ok(())
}

/// The hash keeps `./db/data` apart from `./db-data` and from a volume `db_data`.
fn name_for_path(project: &Project, path: &str) -> String {
    project.prefixed(&format!("{}-{}", dns_label(path), &short_hash(path.as_bytes())[..4]))
}

fn of_node(project: &mut Project, at: &YamlNode, path: &Path) -> Value {
    let shown = path.display();
    match path.ends_with("docker.sock") {
        true => project.warn(at, format!("pods do not run under Docker, so {shown} does not show them")),
        false => project.warn(at, format!("{shown} is mounted from whichever node runs the pod (hostPath)")),
    }
    json!({"hostPath": {"path": shown.to_string()}})
}

fn claim(project: &mut Project, at: &YamlNode, name: &str) -> Checked<Value> {
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": CLAIM_SIZE}}});
    project.add(at, "PersistentVolumeClaim", name, json!({"spec": spec}))?;
    Ok(json!({"persistentVolumeClaim": {"claimName": name}}))
}

fn memory(at: &YamlNode, size: Option<&str>) -> Checked<Value> {
    let mut source = json!({"emptyDir": {"medium": "Memory"}});
    if let Some(bytes @ 1..) = size.map(|size| resources::bytes(at, size)).transpose()? {
        source["emptyDir"]["sizeLimit"] = json!(resources::quantity(bytes));
    }
    Ok(source)
}

/// Gives the pod a volume, and returns its name.
pub(super) fn declare(pod: &mut Pod, mut source: Value) -> String {
    let claim = source["persistentVolumeClaim"]["claimName"].as_str().map(str::to_owned);
    let name = claim.unwrap_or_else(|| format!("mount-{}", list(&pod.spec["volumes"]).len()));
    source["name"] = json!(name);
    push(&mut pod.spec["volumes"], source);
    name
}

/// Mounts a volume in the container, instead of an earlier one at that path. Returns its name.
pub(super) fn attach(pod: &mut Pod, source: Value, mut fields: Value) -> String {
    let name = declare(pod, source);
    fields["name"] = json!(name);
    let mounts = &mut pod.container["volumeMounts"];
    if let Value::Array(mounts) = mounts {
        mounts.retain(|earlier| earlier["mountPath"] != fields["mountPath"]);
    }
    push(mounts, fields);
    name
}
