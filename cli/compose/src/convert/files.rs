//! Files that travel with a project, in ConfigMaps and Secrets: `configs`, `secrets`, and binds of its directory.

use std::path::Path;

use base64::{Engine, prelude::BASE64_STANDARD};
use copepod_api::validation::names;
use serde_json::{Value, json};
use sha2::Digest;

use super::{Pod, Project, dns_label, is_external, list, mounts, push, short_hash};
use crate::{Checked, ProjectFile, tree::YamlNode, with_slashes};

/// What one object takes: a little less than the API's limit, which counts the keys too.
const OBJECT_BYTES_MAX: usize = 960 << 10;

/// The name of a single file in its volume.
const CONTENT: &str = "content";

/// Files belong to root, whoever the container runs as, so all may read them.
const READABLE: u32 = 0o444;

pub(super) fn add_configs_and_secrets(project: &mut Project, pod: &mut Pod, service: &YamlNode) -> Checked {
    for (section, kind, directory) in [("configs", "ConfigMap", "/"), ("secrets", "Secret", "/run/secrets")] {
        for item in service.items(section)? {
            let source = item.short_or("source")?.text()?;
            let definition = project.definition(section, source, item)?;
            let name = project.name_of(definition)?;
            let target = Path::new(directory).join(item.text_at("target")?.unwrap_or(source));
            let mut fields = json!({"mountPath": with_slashes(&target)});
            // Without its owner, a narrow mode would lock the container out. Both are reported as left out.
            let mode = if item.peek("uid").or(item.peek("gid")).is_none() { mode(item)? } else { None };
            if is_external(definition)? {
                let items = json!([{"key": source, "path": CONTENT, "mode": mode.unwrap_or(READABLE)}]);
                fields["subPath"] = json!(CONTENT);
                mounts::attach(pod, json!({"projected": {"sources": [projection(kind, &name, items)]}}), fields);
                continue;
            }
            let mut files = content(project, definition)?;
            files.iter_mut().for_each(|file| file.mode = mode.unwrap_or(shared_mode(file)));

            // The suffix keeps a config apart from a secret of the same name.
            let is_secret_config = section == "configs" && !is_written_out(definition);
            let (kind, name) = if is_secret_config { ("Secret", format!("{name}.config")) } else { (kind, name) };
            Carrier { at: definition, kind, name: &name }.mount(project, pod, files, fields)?;
        }
    }
    Ok(())
}

/// Returns whether all of a config's content is written in the Compose file.
fn is_written_out(definition: &YamlNode) -> bool {
    definition.get("file").is_none()
        && definition.get("environment").is_none()
        && definition.get("content").is_some_and(|content| !content.is_interpolated)
}

fn mode(item: &YamlNode) -> Checked<Option<u32>> {
    let Some(mode) = item.get("mode") else { return Ok(None) };
    let text = mode.text()?;
    let number = u32::from_str_radix(text.trim_start_matches("0o"), if text.starts_with('0') { 8 } else { 10 });
    number.ok().filter(|mode| *mode <= 0o777).map(Some).ok_or_else(|| mode.expected("a mode such as 0440"))
}

fn shared_mode(file: &ProjectFile) -> u32 {
    if file.mode & 0o100 == 0 { READABLE } else { READABLE | 0o111 }
}

fn content(project: &Project, definition: &YamlNode) -> Checked<Vec<ProjectFile>> {
    let text = if let Some(file) = definition.get("file") {
        let path = file.resolve(file.text()?, project.host)?;
        let found = project.host.files(&path).map_err(|why| file.message(why))?;
        return found.ok_or_else(|| file.message(format!("file {} not found", path.display())));
    } else if let Some(variable) = definition.get("environment") {
        let name = variable.text()?;
        variable.file.variable(name, project.host).ok_or_else(|| variable.message(format!("{name} is not set")))?
    } else {
        let content = definition.get("content");
        content
            .ok_or_else(|| definition.message("requires one of file, environment, content or external"))?
            .text()?
            .to_owned()
    };
    Ok(vec![ProjectFile { path: String::new(), content: text.into_bytes(), mode: READABLE }])
}

/// Mounts a copy of a file or directory, which is stored in Secrets.
pub(super) fn add_copy(
    project: &mut Project,
    pod: &mut Pod,
    at: &YamlNode,
    name: &str,
    mut files: Vec<ProjectFile>,
    fields: Value,
) -> Checked {
    files.iter_mut().for_each(|file| file.mode = shared_mode(file));
    Carrier { at, kind: "Secret", name }.mount(project, pod, files, fields)
}

/// The objects that hold the files of one mount: as many as their size takes.
struct Carrier<'a> {
    at: &'a YamlNode,
    kind: &'a str,
    name: &'a str,
}

impl Carrier<'_> {
    fn mount(&self, project: &mut Project, pod: &mut Pod, mut files: Vec<ProjectFile>, mut fields: Value) -> Checked {
        fields["readOnly"] = json!(true);
        if let [file] = &mut files[..]
            && file.path.is_empty()
        {
            fields["subPath"] = json!(CONTENT);
            file.path = CONTENT.to_owned();
            if file.content.len() > OBJECT_BYTES_MAX {
                return self.mount_joined(project, pod, file, fields);
            }
        }
        let volume = self.store(project, pod, &files)?;
        mounts::attach(pod, volume, fields);
        Ok(())
    }

    /// A file that no object holds travels in parts, which the container's own image joins before it starts.
    fn mount_joined(&self, project: &mut Project, pod: &mut Pod, file: &ProjectFile, fields: Value) -> Checked {
        let part =
            |(n, part): (usize, &[u8])| ProjectFile { path: format!("{n:02}"), content: part.to_vec(), mode: READABLE };
        let parts: Vec<ProjectFile> = file.content.chunks(OBJECT_BYTES_MAX).enumerate().map(part).collect();
        let parts = self.store(project, pod, &parts)?;
        let parts = mounts::declare(pod, parts);
        let whole = mounts::attach(pod, json!({"emptyDir": {"medium": "Memory"}}), fields);
        let script =
            format!("cd /.whole && rm -f {CONTENT} && cat /.parts/* >{CONTENT} && chmod {:o} {CONTENT}", file.mode);
        let mut joiner = json!({
            "name": format!("join-{whole}"), "command": ["/bin/sh", "-c", script],
            "volumeMounts": [{"name": parts, "mountPath": "/.parts"}, {"name": whole, "mountPath": "/.whole"}],
        });
        for field in ["image", "imagePullPolicy", "resources", "securityContext"] {
            pod.container.get(field).into_iter().for_each(|value| joiner[field] = value.clone());
        }
        push(&mut pod.spec["initContainers"], joiner);
        Ok(())
    }

    /// Makes the objects, and returns the volume that shows them.
    fn store(&self, project: &mut Project, pod: &mut Pod, mut files: &[ProjectFile]) -> Checked<Value> {
        let mut sources = Vec::new();
        while let Some(first) = files.first() {
            let mut bytes = 0;
            let fits = |file: &&ProjectFile| {
                bytes += file.content.len();
                bytes <= OBJECT_BYTES_MAX
            };
            let (now, later) = files.split_at(files.iter().take_while(fits).count());
            if now.is_empty() {
                let (path, limit) = (&first.path, OBJECT_BYTES_MAX >> 10);
                return Err(self.at.message(format!(
                    "{path} is larger than {limit} KiB; move it out of the directory and mount it separately"
                )));
            }
            let mut object = json!({});
            let items: Value = now.iter().map(|file| self.insert(&mut object, file)).collect();
            let name =
                if sources.is_empty() { self.name.to_owned() } else { format!("{}.{}", self.name, sources.len()) };
            pod.configuration.update(object.to_string());
            project.add(self.at, self.kind, &name, object)?;
            sources.push(projection(self.kind, &name, items));
            files = later;
        }
        Ok(json!({"projected": {"sources": sources}}))
    }

    /// Puts a file into an object, and returns its item of the volume.
    fn insert(&self, object: &mut Value, file: &ProjectFile) -> Value {
        let key = match names::config_key(&file.path) {
            Ok(()) => file.path.clone(),
            Err(_) => format!("{}.{}", dns_label(&file.path), short_hash(file.path.as_bytes())),
        };
        let encoded = BASE64_STANDARD.encode(&file.content);
        // Text with many escapes would not fit into its object.
        let is_compact = |text: &Value| text.to_string().len() <= encoded.len() + 64;
        match (self.kind, std::str::from_utf8(&file.content).ok().map(Value::from).filter(is_compact)) {
            ("Secret", _) => object["data"][&key] = json!(encoded),
            (_, Some(text)) => object["data"][&key] = text,
            (_, None) => object["binaryData"][&key] = json!(encoded),
        }
        json!({"key": key, "path": file.path, "mode": file.mode})
    }
}

fn projection(kind: &str, name: &str, items: Value) -> Value {
    let field = if kind == "Secret" { "secret" } else { "configMap" };
    json!({field: {"name": name, "items": items}})
}

/// No mount point can be made in a read-only copy, so it gets a file for each mount below it.
pub(super) fn add_mount_points(pod: &mut Pod) {
    let mounts = list(&pod.container["volumeMounts"]);
    let volumes = pod.spec.get_mut("volumes").and_then(Value::as_array_mut).into_iter().flatten();
    for volume in volumes.filter(|volume| volume["projected"].is_object()) {
        let Some(outer) = mounts.iter().find(|mount| mount["name"] == volume["name"]) else { continue };
        let above = format!("{}/", outer["mountPath"].as_str().unwrap_or_default());
        let sources = &mut volume["projected"]["sources"];
        for inner in mounts {
            let Some(below) = inner["mountPath"].as_str().and_then(|path| path.strip_prefix(&above)) else { continue };
            let projections = list(sources).iter().filter_map(Value::as_object).flat_map(|source| source.values());
            let mut paths = projections.flat_map(|it| list(&it["items"])).filter_map(|item| item["path"].as_str());
            if !paths.any(|path| Path::new(path).starts_with(below)) {
                let path = if inner["subPath"] == CONTENT { below.to_owned() } else { format!("{below}/.keep") };
                push(
                    sources,
                    json!({"downwardAPI": {"items": [{"path": path, "fieldRef": {"fieldPath": "metadata.name"}}]}}),
                );
            }
        }
    }
}
