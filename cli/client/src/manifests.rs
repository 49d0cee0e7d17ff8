//! Reads the files that a command names, and parses manifests into objects that know their position.

mod collision;
mod compose;
pub mod download;
mod mounted_tree;
pub mod sources;
mod tracked_tree;

use std::{path::Path, rc::Rc};

pub use compose::project_of_file;
use copepod_api::{
    Status,
    decode::{self, DecodeError},
    json,
    resource::NAMESPACES,
};
use copepod_compose::is_compose;
use copepod_project::{
    checkout::ProjectCheckout,
    compose::ProjectInput,
    manifest::{DECODE_LIMITS, ManifestPosition, ManifestText, ObjectManifest, short},
    plan::convert_offline,
};
use serde_json::Value;

use self::sources::ManifestSources;
use crate::{
    cluster::targets,
    connection::{Client, rest_mapper::RestMapper},
    error::{CliError, CliResult, FailureCause, MISTAKES_MAX, combine_errors, foreign_messages},
    output::{abridged, plain},
};

const LEFT_OUT_LISTED_MAX: usize = 20;

/// The contents of all sources, before a cluster has been asked about their kinds.
struct ParsedSources {
    compose: Vec<ProjectInput>,
    /// The objects of other files. As text, they take a tenth of the memory.
    objects: Vec<(String, ManifestPosition)>,
    definitions: Vec<Value>,
    mistakes: Vec<CliError>,
}

/// Prints the line that lists what uploaded directories leave out.
pub fn print_left_out(steps: &copepod_compose::ComposeSteps) {
    if !steps.left_out.is_empty() {
        let paths = abridged(steps.left_out.iter().map(|path| plain(path)), LEFT_OUT_LISTED_MAX);
        eprintln!("note: uploaded directories leave out .git and what Git ignores: {paths}");
    }
}

/// Reads all sources, and finds the kind and namespace of each manifest. `namespace` is the value of `-n`.
pub async fn read(sources: &ManifestSources, client: &Client, namespace: Option<&str>) -> CliResult<ProjectCheckout> {
    let ParsedSources { compose, objects, definitions, mut mistakes } = parse(sources).await?;
    let mut kinds = RestMapper::new(client);
    definitions.iter().for_each(|definition| kinds.define(definition));

    let mut manifests = Vec::new();
    for (json, source) in objects {
        if mistakes.len() >= MISTAKES_MAX {
            break;
        }
        match manifest(value(&json), source, &kinds, namespace, client.namespace()).await {
            Ok(manifest) => manifests.push(manifest),
            Err(mistake) => mistakes.push(mistake),
        }
    }

    combine_errors(mistakes, 0)?;
    Ok(ProjectCheckout { paths: sources.paths(), compose, manifests })
}

/// Returns the working directory, as commands without `-f` see it.
pub fn working_directory() -> ProjectCheckout {
    let compose = Vec::from_iter(compose::project_in(Path::new(".")));
    ProjectCheckout { paths: ManifestSources::working_directory().paths(), compose, manifests: Vec::new() }
}

/// Returns the objects of all sources, without asking a cluster about them.
pub async fn read_objects(sources: &ManifestSources) -> CliResult<Vec<Value>> {
    let ParsedSources { compose, objects, mut mistakes, .. } = parse(sources).await?;
    let converted = convert_offline(compose)?;
    converted.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    print_left_out(&converted.steps);
    for seed in converted.steps.seeds.iter().filter(|seed| seed.is_required) {
        let shown = seed.directory.display();
        eprintln!(
            "warning: the PVC {} starts empty; only applying the Compose file copies {shown} into it",
            seed.claim
        );
    }

    let mut all = Vec::new();
    for (json, source) in objects {
        let object = value(&json);
        if !object["kind"].is_string() {
            let what = "this is neither a Compose file with `services` nor a manifest with `kind`";
            mistakes.push(CliError::new(format!("{}: {what}", source.place(""))));
        }
        all.push(object);
    }
    combine_errors(mistakes, 0)?;

    all.extend(converted.objects.into_iter().map(|it| it.object));
    if all.is_empty() {
        return Err(CliError::new("the input contains no objects"));
    }
    Ok(all)
}

/// The error for a refused object, with the position of the field that it is about.
pub fn refusal_of(manifest: &ObjectManifest, status: &Status) -> CliError {
    let causes = status.details().and_then(|details| details.causes.as_ref());
    let mut fields = causes.into_iter().flatten().filter_map(|cause| cause.field.clone());
    // The refusal of a forecast also names the request that failed.
    let field = fields.find(|field| !field.starts_with("requests["));
    let named = field.or_else(|| foreign_messages::refused_field(status).map(str::to_owned)).unwrap_or_default();
    let place = manifest.source.place(&named);
    let label = targets::for_stdout(manifest.label());
    let failure = CliError::new(format!("{place}: {label} cannot be applied: {}", status.message()));
    match status.code() {
        404 if status.is_not_found_in(&NAMESPACES) => {
            failure.hint(format!("create it first: copepod create namespace {}", manifest.namespace))
        }
        422 if manifest.is_of_compose() && named == "spec.selector" => {
            let message = format!("{place}: {label} belongs to another project or manifest");
            name_collision(manifest, CliError::new(message))
        }
        409 if status.reason() == "OtherProject" && manifest.is_of_compose() => name_collision(manifest, failure),
        409 if status.reason() == "OtherProject" => failure.hint(
            "rename it, or use -n to give each project its own namespace; if these are that project's files, \
                 pass its name as --set; to take the object from it, pass --force",
        ),
        409 if status.reason() == "BeingDeleted" => {
            failure.hint("repeat `copepod delete -f` to wait for its end, and then apply again")
        }
        409 => failure.hint(
            "another field manager owns these fields; remove them from the manifest, or take ownership with \
                 --force",
        ),
        _ => failure,
    }
}

fn name_collision(manifest: &ObjectManifest, failure: CliError) -> CliError {
    let project = manifest.compose_project.as_deref().unwrap_or_default();
    let arguments: Vec<String> = std::env::args_os().skip(1).map(|it| it.to_string_lossy().into_owned()).collect();
    let hint = collision::hint(project, manifest.other_project.as_deref(), &manifest.namespace, &arguments);
    failure.hint(hint).caused_by(FailureCause::NameCollision)
}

/// Reads again what was read before.
fn value(json: &str) -> Value {
    copepod_api::stored_value(json.as_bytes())
}

async fn parse(sources: &ManifestSources) -> CliResult<ParsedSources> {
    if sources.is_empty() {
        return Err(CliError::new("specify manifests with -f FILE or -k DIRECTORY"));
    }

    let (files, texts): (Vec<_>, Vec<_>) = sources.read().await?.into_iter().partition(|it| is_compose(&it.text));
    let compose = compose::projects(&files).map(|files| sources.project_of(files)).collect::<CliResult<_>>()?;

    let mut parsed = ParsedSources { compose, objects: Vec::new(), definitions: Vec::new(), mistakes: Vec::new() };
    for text in texts {
        match documents(text, &mut parsed.definitions) {
            Ok(more) => parsed.objects.extend(more),
            Err(more) => parsed.mistakes.extend(more),
        }
    }
    Ok(parsed)
}

/// Returns the objects of a text, also those in lists, and adds the CustomResourceDefinitions to `definitions`.
fn documents(
    text: ManifestText,
    definitions: &mut Vec<Value>,
) -> Result<Vec<(String, ManifestPosition)>, Vec<CliError>> {
    if Path::new(&text.name).file_stem().is_some_and(|name| name == "kustomization") {
        let failure = CliError::new(format!("{} is a kustomization, not a manifest", text.name));
        return Err(vec![failure.hint("pass its directory with -k instead of -f")]);
    }
    let (mut objects, mut failures) = (Vec::new(), Vec::new());
    for (n_lines_before, part) in parts(&text.text) {
        let text = Rc::new(ManifestText { name: text.name.clone(), text: part.to_owned() });
        let documents = decode::documents(part, &DECODE_LIMITS).unwrap_or_else(|error| {
            failures.push(unreadable(&text, n_lines_before, &error));
            Vec::new()
        });
        for (place, document) in documents.into_iter().enumerate() {
            let line = n_lines_before + document.line;
            let source =
                ManifestPosition { text: text.clone(), n_lines_before, document: place, line, within: String::new() };
            match document.duplicates.first().map(|twice| &twice.path) {
                Some(_) if failures.len() >= MISTAKES_MAX => return Err(failures),
                Some(path) => failures.push(CliError::new(format!("{}: duplicate key {path}", source.place(path)))),
                None => {
                    for (object, source) in items(document.value, source) {
                        objects.push((object.to_string(), source));
                        definitions.extend(Some(object).filter(|it| it["kind"] == "CustomResourceDefinition"));
                    }
                }
            }
        }
    }
    if failures.is_empty() { Ok(objects) } else { Err(failures) }
}

/// Cuts a text before each `---`, so that a document is decoded, and searched for a mistake's line, without the others.
/// Each part comes with the number of lines before it.
fn parts(text: &str) -> Vec<(usize, &str)> {
    let (mut parts, mut start, mut offset) = (Vec::new(), (0, 0), 0);
    // A directive belongs to the document behind the next marker.
    let has_directives = text.lines().any(|line| line.starts_with('%'));
    for (number, line) in text.split_inclusive('\n').enumerate() {
        let is_marker = line.strip_prefix("---").is_some_and(|rest| rest.starts_with([' ', '\t', '\r', '\n']));
        if is_marker && !has_directives && offset > 0 {
            parts.push((start.0, &text[start.1..offset]));
            start = (number, offset);
        }
        offset += line.len();
    }
    parts.push((start.0, &text[start.1..]));
    parts
}

fn unreadable(text: &ManifestText, n_lines_before: usize, error: &DecodeError) -> CliError {
    let Some((line, column)) = error.at else { return CliError::new(format!("{}: {}", text.name, error.message)) };
    let shown = short(text.text.lines().nth(line - 1).unwrap_or_default().trim_end());
    let failure =
        CliError::new(format!("{}:{}:{column}: {}\n    {shown}", text.name, n_lines_before + line, error.message));
    // A non-breaking space looks like any other.
    match text.text.lines().take(line).position(|line| line.contains('\u{a0}')) {
        Some(before) => failure.hint(format!(
            "line {} contains a non-breaking space (U+00A0), often copied from a web page; replace it with a normal \
             space",
            n_lines_before + before + 1
        )),
        None => failure,
    }
}

/// Expands a `List` or a `ConfigMapList`, whose items may omit `apiVersion` and `kind`.
fn items(mut object: Value, source: ManifestPosition) -> Vec<(Value, ManifestPosition)> {
    let kind = object["kind"].as_str().and_then(|kind| kind.strip_suffix("List")).map(str::to_owned);
    let (Some(kind), true) = (kind, object["items"].is_array() || object["kind"] == "List") else {
        return vec![(object, source)];
    };
    let (items, version) = (json::take(&mut object, "items"), json::take(&mut object, "apiVersion"));
    let items = if let Value::Array(items) = items { items } else { Vec::new() };
    let item = |(place, mut item): (usize, Value)| {
        if let Some(fields) = item.as_object_mut().filter(|_| !kind.is_empty()) {
            fields.entry("kind").or_insert_with(|| kind.as_str().into());
            fields.entry("apiVersion").or_insert_with(|| version.clone());
        }
        (item, ManifestPosition { within: format!("items[{place}]."), ..source.clone() })
    };
    items.into_iter().enumerate().map(item).collect()
}

async fn manifest(
    object: Value,
    source: ManifestPosition,
    kinds: &RestMapper<'_>,
    namespace: Option<&str>,
    usual: &str,
) -> CliResult<ObjectManifest> {
    let at =
        |failure: CliError| CliError { message: format!("{}: {}", source.place("kind"), failure.message), ..failure };
    if !object.is_object() {
        return Err(at(CliError::new("a manifest must be a mapping with apiVersion, kind and metadata")));
    }

    let kind = kinds.of(&object).await.map_err(at)?;
    Ok(ObjectManifest::new(object, kind, source, namespace, usual)?)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const TEXT: &str = "\
apiVersion: v1
kind: ConfigMap
---
apiVersion: apps/v1
kind: Deployment
spec:
  template:
    spec:
      containers:
        - name: a
        - name: b
          imgae: two
";

    fn documents(text: ManifestText) -> Result<Vec<(String, ManifestPosition)>, Vec<CliError>> {
        super::documents(text, &mut Vec::new())
    }

    fn text(text: &str) -> ManifestText {
        ManifestText { name: "web.yaml".into(), text: text.into() }
    }

    fn place(path: &str) -> String {
        documents(text(TEXT)).unwrap_or_default()[1].1.place(path)
    }

    #[test]
    fn a_field_is_found_at_its_place() {
        assert_eq!(place("spec.template.spec.containers[1].imgae"), "web.yaml:12:11 (imgae: two)");
        assert_eq!(place("kind"), "web.yaml:5:1 (kind: Deployment)");
    }

    #[test]
    fn a_field_that_is_missing_is_found_where_it_should_be() {
        assert_eq!(place("spec.selector"), "web.yaml:6:1 (spec:)");
        assert_eq!(place("metadata.name"), "web.yaml:4");
    }

    #[test]
    fn a_file_is_read_document_by_document() {
        let file = "a: |\n  ---\n---x: 1\n--- # two\n\nb: [\n---\n--- {c: 1, c: 2}\n";
        let failures = documents(text(file)).err().unwrap();
        assert!(failures[0].message.starts_with("web.yaml:7:"), "{}", failures[0]);
        assert!(failures[1].message.starts_with("web.yaml:8:"), "{}", failures[1]);
        assert_eq!(parts(file).len(), 4);
        assert_eq!(documents(text("%YAML 1.1\n---\na: 1\n...\n%YAML 1.1\n---\nb: 1\n")).unwrap_or_default().len(), 2);
    }

    #[test]
    fn a_space_that_cannot_be_seen_is_told() {
        let failures = documents(text("apiVersion: v1\nkind:\u{a0}Pod\nmetadata: {}\n")).err().unwrap();
        assert!(failures[0].to_string().contains("line 2 contains a non-breaking space"), "{}", failures[0]);
    }

    #[test]
    fn items_of_lists_are_objects_with_places() {
        let list = "apiVersion: v1\nkind: ConfigMapList\nitems:\n- metadata: {name: a}\n- metadata:\n    name: b\n";
        let objects = documents(text(list)).unwrap_or_default();
        let b = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "b"}});
        assert_eq!(value(&objects[1].0), b);
        assert_eq!(objects[1].1.place("metadata.name"), "web.yaml:6:5 (name: b)");
        let of = |text_: &str| documents(text(text_)).unwrap_or_default().len();
        assert_eq!(of("kind: List\n"), 0);
        assert_eq!(of("kind: AllowList\nspec: {}\n"), 1, "a custom resource may be called so");
        assert_eq!(of("{\"kind\": \"List\", \"items\": [{}, {}]}\n{\"kind\": \"Pod\"}\n"), 3, "as jq writes them");
    }
}
