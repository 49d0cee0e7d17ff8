//! Volumes, binds and tmpfs of a container.

use std::path::Path;

use copepod_api::compose::POPULATE_ANNOTATION;
use serde_json::{Value, json};

use super::{Pod, Project, binds, claims, dns_label, files, is_external, list, push, resources, short_hash, tmpfs};
use crate::{Checked, tree::YamlNode, windows_paths};

/// Options of the short syntax that only matter on desktops, or say what holds anyway.
const NEUTRAL_OPTIONS: &[&str] = &["rw", "z", "Z", "cached", "delegated", "consistent", "private", "rprivate"];

/// An item of `volumes`, in either syntax.
pub(super) struct ServiceMount<'a> {
    pub at: &'a YamlNode,
    pub kind: &'a str,
    pub source: &'a str,
    /// Its `x-copepod`.
    pub extension: Option<&'a YamlNode>,
    /// A `volumeMount` without its name.
    pub fields: Value,
    is_populated: bool,
    /// Docker ignores such an option.
    unknown_option: Option<String>,
}

pub(super) fn add<'a>(project: &mut Project<'a>, pod: &mut Pod, service: &'a YamlNode) -> Checked {
    for from in service.items("volumes_from")? {
        let (name, access) = from.text()?.split_once(':').unwrap_or((from.text()?, "rw"));
        let other = project.service(name, from)?;
        for item in other.items("volumes")? {
            let mut mount = resolve(project, item)?;
            mount.option(access);
            add_volume(project, pod, other, mount)?;
        }
    }
    for item in service.items("volumes")? {
        let mount = resolve(project, item)?;
        add_volume(project, pod, service, mount)?;
    }
    for item in service.items("tmpfs")? {
        let (path, options) = item.text()?.split_once(':').unwrap_or((item.text()?, ""));
        let name = attach(pod, tmpfs::source(item, options)?, target(item, path)?);
        tmpfs::configure(project, pod, item, &name, options)?;
    }
    if let Some(size) = service.get("shm_size") {
        attach(
            pod,
            tmpfs::source(size, &format!("size={}", resources::bytes(size, size.text()?)?))?,
            json!({"mountPath": "/dev/shm"}),
        );
    }
    files::add_configs_and_secrets(project, pod, service)?;
    files::add_mount_points(pod);
    Ok(())
}

/// Returns the targets of a service's tmpfs mounts, in either syntax. Mistakes are reported when each mount is added.
pub(super) fn tmpfs_targets(service: &YamlNode) -> Vec<String> {
    let mut targets = Vec::new();
    for text in service.texts("tmpfs").unwrap_or_default() {
        targets.extend(text.split(':').next().map(str::to_owned));
    }
    for mount in service.items("volumes").unwrap_or_default().iter().filter_map(|item| parse(item).ok()) {
        if mount.kind == "tmpfs" {
            targets.extend(mount.fields["mountPath"].as_str().map(str::to_owned));
        }
    }
    targets
}

fn parse(at: &YamlNode) -> Checked<ServiceMount<'_>> {
    if at.is_map() {
        let kind =
            at.choice("type", &["volume", "bind", "tmpfs", "image"])?.ok_or_else(|| at.message("type is missing"))?;
        let (source, fields) = (at.text_at("source")?.unwrap_or_default(), target(at, at.require("target")?.text()?)?);
        if source.is_empty() && ["bind", "image"].contains(&kind) {
            return Err(at.message("source is missing"));
        }
        let extension = at.get("x-copepod");
        if extension.is_some() && kind != "bind" {
            return Err(at.message("x-copepod is for binds; for a named volume, set it in the top-level `volumes`"));
        }
        let mut mount = ServiceMount {
            at,
            kind,
            source,
            extension,
            fields,
            is_populated: !at.flag("volume.nocopy", false)?,
            unknown_option: None,
        };
        mount.option(if at.flag("read_only", false)? { "ro" } else { "rw" });
        for key in ["bind.propagation", "bind.selinux", "consistency"] {
            mount.option(at.text_at(key)?.unwrap_or("rw"));
        }
        if let Some(path) = at.text_at("volume.subpath")?.or(at.text_at("image.subpath")?) {
            mount.fields["subPath"] = json!(path);
        }
        return Ok(mount);
    }
    let (source, path, options) = match windows_paths::split_mount(at.text()?, cfg!(windows))[..] {
        [path] => ("", path, "rw"),
        [source, path] if !source.is_empty() => (source, path, "rw"),
        [source, path, options] if !source.is_empty() => (source, path, options),
        _ => return Err(at.expected("SOURCE:TARGET or SOURCE:TARGET:OPTIONS")),
    };
    let kind = if windows_paths::is_path(source) { "bind" } else { "volume" };
    let mut mount = ServiceMount {
        at,
        kind,
        source,
        extension: None,
        fields: target(at, path)?,
        is_populated: true,
        unknown_option: None,
    };
    options.split(',').for_each(|option| mount.option(option));
    Ok(mount)
}

impl ServiceMount<'_> {
    fn option(&mut self, option: &str) {
        match option {
            "ro" => self.fields["readOnly"] = json!(true),
            "nocopy" => self.is_populated = false,
            "slave" | "rslave" => self.fields["mountPropagation"] = json!("HostToContainer"),
            "shared" | "rshared" => self.fields["mountPropagation"] = json!("Bidirectional"),
            _ if NEUTRAL_OPTIONS.contains(&option) => (),
            _ => self.unknown_option = Some(option.to_owned()),
        }
    }

    /// Returns whether the file explicitly asks for write access, with `:rw` or `read_only: false`.
    pub fn is_marked_writable(&self) -> bool {
        let options = self.at.text().ok().and_then(|text| text.rsplit(':').next()).unwrap_or_default();
        self.is_writable() && (self.at.peek("read_only").is_some() || options.split(',').any(|option| option == "rw"))
    }

    pub fn is_writable(&self) -> bool {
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
fn add_volume(project: &mut Project, pod: &mut Pod, owner: &YamlNode, mount: ServiceMount) -> Checked {
    let at = mount.at;
    if let Some(option) = &mount.unknown_option {
        let advice = if mount.is_writable() { "; to forbid writes, use ro" } else { "" };
        project.warn(at, format!("the unknown mount option {option:?} is ignored, as in Docker{advice}"));
    }

    let source = match mount.kind {
        "bind" => return binds::add(project, pod, mount),
        "tmpfs" => tmpfs::source(at, &tmpfs::long_options(at)?)?,
        "image" => json!({"image": {"reference": mount.source}}),
        _ if mount.source.is_empty() => anonymous(project, owner, &mount)?,
        _ => named(project, project.definition("volumes", mount.source, at)?)?,
    };
    pod.is_exclusive |= mount.kind == "volume" && mount.is_writable() && source["emptyDir"].is_null();
    let is_in_memory = source["emptyDir"]["medium"] == "Memory";
    let is_of_node = source["hostPath"].is_object();
    let name = attach(pod, source, mount.fields);
    if is_of_node {
        let volume = project.definition("volumes", mount.source, at)?;
        binds::configure_path_of_node(pod, &name, volume.get("x-copepod"))?;
    } else if mount.kind == "tmpfs" {
        tmpfs::configure(project, pod, at, &name, &tmpfs::long_options(at)?)?;
    } else if is_in_memory {
        // Unlike a tmpfs mount, a named volume allows programs by default.
        let options = project.definition("volumes", mount.source, at)?.text_at("driver_opts.o")?.unwrap_or_default();
        tmpfs::configure(project, pod, at, &name, &format!("exec,{options}"))?;
    }
    if mount.kind == "volume" && mount.is_populated {
        pod.annotate(POPULATE_ANNOTATION, &name);
    }
    Ok(())
}

/// As if the service listed the path alone in `volumes`.
pub(super) fn add_anonymous(project: &mut Project, pod: &mut Pod, service: &YamlNode, path: &str) -> Checked {
    let fields = target(service, path)?;
    let mount = ServiceMount {
        at: service,
        kind: "volume",
        source: "",
        extension: None,
        fields,
        is_populated: true,
        unknown_option: None,
    };
    add_volume(project, pod, service, mount)
}

/// Compose hands a volume without a name from a container to its successor, and gives each replica its own.
fn anonymous(project: &mut Project, owner: &YamlNode, mount: &ServiceMount) -> Checked<Value> {
    if super::workload::replicas(owner)?.is_some_and(|n| n > 1) || owner.text_at("deploy.mode")? == Some("global") {
        project
            .warn(mount.at, "with several replicas, an anonymous volume is deleted with its pod; name it to keep it");
        return Ok(json!({"emptyDir": {}}));
    }
    let path = mount.fields["mountPath"].as_str().unwrap_or_default();
    claims::add(project, mount.at, &anonymous_claim(project, owner, path), None, None)
}

/// The name of the PVC of a volume that has no name in the file.
pub(super) fn anonymous_claim(project: &Project, service: &YamlNode, path: &str) -> String {
    name_for_path(project, &format!("{}{path}", service.key))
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
    let Some(driver) = driver_options(volume) else {
        let claim_of = |it: &YamlNode| match it.peek("name").and_then(|name| name.text().ok()) {
            Some(name) => (dns_label(name), name.to_owned()),
            None => (project.prefixed(&it.key), format!("{}_{}", project.model.name, it.key)),
        };
        let shares = |it: &&YamlNode| {
            let (own, other) = (claim_of(volume), claim_of(it));
            own.0 == other.0 && own.1 != other.1 && it.peek("external").is_none()
        };
        if let Some(other) = project.model.root.require("volumes")?.children().iter().find(shares) {
            return Err(volume
                .message(format!("this volume would share the PVC {name} with {}; rename one of them", other.key)));
        }
        let seed = claims::seed_directory(project, &name, volume)?;
        return claims::add(project, volume, &name, volume.get("x-copepod"), seed);
    };
    let options = driver.text_at("o")?.unwrap_or_default();
    let option = |name: &str| options.split(',').find_map(|option| option.strip_prefix(name));
    let device = driver.text_at("device")?.unwrap_or_default();
    match (driver.text_at("type")?, device.split_once(':')) {
        _ if volume.peek("x-copepod").is_some() && option("bind").is_none() => {
            Err(volume.message("x-copepod cannot be combined with driver_opts"))
        }
        (Some("tmpfs"), _) => tmpfs::source(driver, options),
        (Some("nfs" | "nfs4"), Some((server, path))) => {
            let is_lost = |it: &&str| !["", "ro", "rw"].contains(it) && !it.starts_with("addr=");
            if let lost @ [_, ..] = &options.split(',').filter(is_lost).collect::<Vec<_>>()[..] {
                let advice = "to keep them, create a PV with mountOptions and use its PVC with `external: true`";
                project.warn(driver, format!("the NFS options {} are ignored; {advice}", lost.join(",")));
            }
            let (server, is_read_only) = (option("addr=").unwrap_or(server), option("ro") == Some(""));
            Ok(json!({"nfs": {"server": server, "path": path, "readOnly": is_read_only}}))
        }
        _ if option("bind").is_some() && device.starts_with('/') => {
            Ok(binds::of_node(project, driver, Path::new(device)))
        }
        _ => Err(elsewhere(driver)),
    }
}

fn driver_options(volume: &YamlNode) -> Option<&YamlNode> {
    volume
        .get("driver_opts")
        .filter(|options| !options.is_map() || options.children().iter().any(|it| it.text() != Ok("")))
}

/// As `parse`. A named volume that binds a relative path is that bind.
pub(super) fn resolve<'a>(project: &Project<'a>, at: &'a YamlNode) -> Checked<ServiceMount<'a>> {
    let mount = parse(at)?;
    let volume = project.definition("volumes", mount.source, at).ok().filter(|_| mount.kind == "volume");
    let Some((volume, driver)) = volume.and_then(|it| Some((it, driver_options(it)?))) else { return Ok(mount) };
    let is_bind = driver.text_at("o")?.is_some_and(|options| options.split(',').any(|option| option == "bind"));
    match driver.text_at("device")?.filter(|device| is_bind && !device.starts_with('/')) {
        Some(source) => {
            ["driver", "name", "driver_opts"].iter().filter_map(|key| volume.peek(key)).for_each(YamlNode::dismiss);
            Ok(ServiceMount { kind: "bind", source, extension: volume.get("x-copepod"), ..mount })
        }
        None => Ok(mount),
    }
}

/// The hash keeps `./db/data` apart from `./db-data` and from a volume `db_data`.
pub(super) fn name_for_path(project: &Project, path: &str) -> String {
    project.prefixed(&format!("{}-{}", dns_label(path), &short_hash(path.as_bytes())[..4]))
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
