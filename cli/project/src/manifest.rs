//! An object that is to be applied, and its position in a file, so that errors can show its line.

mod printed;

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use copepod_api::{
    Key, Kind,
    compose::PROJECT_LABEL,
    decode::{self, DecodeLimits},
    json::{self, set_field, text_at},
    projects::ObjectOwner,
    stored_value,
    transactions::{ObjectPlace, TxnAction, TxnObject},
};
pub(crate) use printed::skip_release_records;
use serde::{Serialize, Serializer};
use serde_json::{Value, value::RawValue};

use crate::{
    Decided, ProjectError,
    error::reading,
    facts::{ObjectAddress, ProjectFacts, ProjectHistories},
};

pub const DECODE_LIMITS: DecodeLimits = DecodeLimits { bytes: usize::MAX, depth: decode::DEPTH_MAX };

/// Maximum length of a line in messages.
const SHOWN_CHARACTERS_MAX: usize = 120;

/// Kinds that others refer to, and that are therefore applied first.
const FIRST: [&str; 8] = [
    "Namespace",
    "CustomResourceDefinition",
    "PriorityClass",
    "RuntimeClass",
    "StorageClass",
    "ServiceAccount",
    "ClusterRole",
    "Role",
];

/// Kinds that are applied last: the programs that they name are often among the manifests, and do not run yet.
const LAST: [&str; 2] = ["MutatingWebhookConfiguration", "ValidatingWebhookConfiguration"];

/// An object of a manifest file. It is serialised as that object.
#[derive(Clone)]
pub struct ObjectManifest {
    /// As text, it takes a tenth of the memory.
    json: Rc<RawValue>,
    pub kind: &'static Kind,
    pub namespace: String,
    pub name: String,
    /// The Compose project that its labels state, as those in the output of `convert` and `get` do.
    pub compose_project: Option<String>,
    /// The Compose project of the live object with this name, if that is another one.
    pub other_project: Option<String>,
    pub source: ManifestPosition,
}

/// The text of a source, with its name for messages.
#[derive(Clone)]
pub struct ManifestText {
    pub name: String,
    pub text: String,
}

#[derive(Clone)]
pub struct ManifestPosition {
    /// The part of the file that has the document, and how many lines precede it.
    pub text: Rc<ManifestText>,
    pub n_lines_before: usize,
    /// Index of the document in that part, from 0, and its first line in the file, from 1.
    pub document: usize,
    pub line: usize,
    /// Path of the object within the document: `items[2].` in a list.
    pub within: String,
}

impl ObjectManifest {
    /// `namespace` is the value of `-n`, and `usual` is the namespace of the context.
    pub fn new(
        mut object: Value,
        kind: &'static Kind,
        source: ManifestPosition,
        namespace: Option<&str>,
        usual: &str,
    ) -> Result<ObjectManifest, ProjectError> {
        let mistake = |field: &str, what: &str| Err(ProjectError::new(format!("{}: {what}", source.place(field))));
        printed::remove_server_fields(&mut object);

        let name = text_at(&object, "metadata.name").to_owned();
        if name.is_empty() {
            return mistake("metadata", "metadata.name is missing");
        }

        let mut chosen = String::new();
        if kind.is_namespaced() {
            let stated = Some(text_at(&object, "metadata.namespace")).filter(|stated| !stated.is_empty());
            if let Some((stated, namespace)) = stated.zip(namespace)
                && stated != namespace
            {
                let what = format!("the manifest's namespace {stated} does not match -n {namespace}");
                return mistake("metadata.namespace", &what);
            }
            chosen = stated.or(namespace).unwrap_or(usual).to_owned();
            set_field(&mut object, ["metadata", "namespace"], Value::String(chosen.clone()));
        } else if let Some(metadata) = json::find_mut(&mut object, "metadata") {
            // Many charts set a namespace on cluster-scoped objects, where it has no meaning.
            json::remove(metadata, "namespace");
        }

        let json = text_of(&object)?;
        let (n_bytes, limit) = (json.get().len(), decode::BODY_BYTES_MAX);
        if n_bytes > limit {
            return mistake("kind", &format!("the object is {n_bytes} bytes, which exceeds the limit of {limit}"));
        }

        let compose_project = match ObjectOwner::of_manifest(&object) {
            Some(ObjectOwner::Compose(project)) => Some(project),
            _ => None,
        };
        Ok(ObjectManifest { json, kind, namespace: chosen, name, compose_project, other_project: None, source })
    }

    /// Decodes the object.
    pub fn value(&self) -> Value {
        stored_value(self.json.get().as_bytes())
    }

    pub(crate) fn set_value(&mut self, object: &Value) -> Result<(), ProjectError> {
        self.json = text_of(object)?;
        text_at(object, "metadata.name").clone_into(&mut self.name);
        Ok(())
    }

    /// Returns the length of its JSON in bytes.
    pub fn size(&self) -> usize {
        self.json.get().len()
    }

    pub fn label(&self) -> String {
        label(self.kind, &self.name)
    }

    pub fn key(&self) -> Key {
        Key::new(self.kind.resource(), self.namespace.as_str(), self.name.as_str())
    }

    pub fn place(&self) -> ObjectPlace {
        ObjectPlace::of(&self.key())
    }

    pub fn address(&self) -> ObjectAddress {
        ObjectAddress::new(self.kind, &self.namespace, &self.name)
    }

    /// Returns the entry of a transaction that applies it.
    pub fn to_apply(&self) -> TxnObject<ObjectManifest> {
        TxnObject {
            place: self.place(),
            version: self.kind.version.to_string(),
            action: TxnAction::Object(self.clone()),
        }
    }

    pub fn is_of_compose(&self) -> bool {
        self.source.text.text.is_empty()
    }

    /// Whether it is of a kind that goes first, because others may need it.
    pub fn is_referred_to(&self) -> bool {
        FIRST.contains(&&*self.kind.name)
    }

    /// Whether this is the CustomResourceDefinition of a kind.
    pub fn defines(&self, kind: &Kind) -> bool {
        self.kind.name == "CustomResourceDefinition" && self.name == format!("{}.{}", kind.plural, kind.group)
    }
}

impl Serialize for ObjectManifest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.json.serialize(serializer)
    }
}

impl ManifestPosition {
    /// Fields of the object are not in that file, so there is no text to find them in.
    pub fn in_compose(name: String, line: usize) -> ManifestPosition {
        let text = Rc::new(ManifestText { name, text: String::new() });
        ManifestPosition { text, n_lines_before: 0, document: 0, line, within: String::new() }
    }

    /// The position `file:line:column` of a field, or of the nearest parent that is written, and the text of that line.
    pub fn place(&self, path: &str) -> String {
        let text = &self.text;
        let whole = format!("{}{path}", self.within);
        let mut path = whole.trim_end_matches('.');
        loop {
            if path.is_empty() {
                return format!("{}:{}", text.name, self.line);
            }
            if let Some((line, column)) =
                decode::yaml_position(text.text.as_bytes(), &DECODE_LIMITS, self.document, path)
            {
                let shown = text.text.lines().nth(line - 1).map(str::trim).unwrap_or_default();
                return format!("{}:{}:{column} ({})", text.name, self.n_lines_before + line, short(shown));
            }
            path = path.rfind(['.', '[']).map_or("", |end| &path[..end]);
        }
    }
}

/// Shortens a line for a message; some files consist of a single line.
pub fn short(line: &str) -> String {
    match line.char_indices().nth(SHOWN_CHARACTERS_MAX) {
        Some((end, _)) => format!("{}…", &line[..end]),
        None => line.to_owned(),
    }
}

/// Returns `deployment.apps/web`, as kubectl prints it.
pub fn label(kind: &Kind, name: &str) -> String {
    let dot = if kind.group.is_empty() { "" } else { "." };
    format!("{}{dot}{}/{name}", kind.singular, kind.group)
}

/// Notes the other Compose projects that have `live` objects with the names of these manifests.
pub(crate) fn note_other_projects(manifests: &mut [ObjectManifest], live: &[Value]) {
    let mut projects = BTreeMap::new();
    for object in live {
        if let Some(project) = object["metadata"]["labels"][PROJECT_LABEL].as_str() {
            projects.insert((text_at(object, "kind").to_owned(), text_at(object, "metadata.name").to_owned()), project);
        }
    }

    for manifest in manifests {
        let project = projects.get(&(manifest.kind.name.to_string(), manifest.name.clone())).copied();
        manifest.other_project = project.filter(|it| manifest.compose_project.as_deref() != Some(*it)).map(Into::into);
    }
}

/// Sorts manifests into an order in which they can be created.
pub(crate) fn sort(manifests: &mut [ObjectManifest]) {
    manifests.sort_by_key(|it| {
        let rank = FIRST.iter().position(|first| *first == it.kind.name).unwrap_or(FIRST.len());
        (rank, LAST.contains(&&*it.kind.name))
    });
}

/// The one namespace of a release with these objects. Its record holds all their manifests, so with several, readers
/// of one namespace would see the Secrets of another.
pub(crate) fn only_namespace(manifests: &[ObjectManifest]) -> Option<&str> {
    let namespaces = manifests.iter().map(|manifest| &*manifest.namespace);
    let mut namespaces: BTreeSet<&str> = namespaces.filter(|namespace| !namespace.is_empty()).collect();
    namespaces.pop_first().filter(|_| namespaces.is_empty())
}

/// Returns the releases in the one namespace of these manifests, or `None` if they cannot be a release.
pub(crate) fn histories<'a>(
    manifests: &[ObjectManifest],
    facts: &'a ProjectFacts,
) -> Decided<Option<&'a ProjectHistories>> {
    only_namespace(manifests).map_or(Ok(None), |namespace| facts.histories(namespace))
}

fn text_of(object: &Value) -> Result<Rc<RawValue>, ProjectError> {
    serde_json::value::to_raw_value(object).map(Rc::from).map_err(reading("failed to encode a manifest"))
}
