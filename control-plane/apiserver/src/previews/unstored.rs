//! Tells a preview the names of the variables that its parent runs with, but has not stored.
//!
//! They came from the shell or the env files of whoever deployed the parent, so a CI job may not have them. The client
//! refuses to run a preview without them (`copepod-project`, `variables/unstored.rs`). Their values never leave the
//! parent, because they include the deployer's build tokens and whatever else the Compose file has looked up.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use copepod_api::{Status, StatusResult, k8s_openapi::ByteString, releases::VARIABLES_PREFIX};
use copepod_store::View;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The part of a release's source that has variables. It has values, so it must not be serializable.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct SourceVariables {
    directory: String,
    environment: BTreeMap<String, String>,
    env_files: BTreeMap<String, String>,
    env_file_flags: Vec<String>,
    tracked: BTreeSet<String>,
    used: BTreeSet<String>,
}

/// What the client reads as `UnstoredVariables`.
#[derive(Default, Serialize)]
struct UnstoredNames<'a> {
    directory: &'a str,
    files: BTreeMap<&'a str, BTreeSet<&'a str>>,
    references: BTreeSet<&'a str>,
}

/// Returns the name and the manifest of a Secret for each Compose project that has such variables.
pub fn secrets(view: &View, parent: &str) -> StatusResult<Vec<(String, Value)>> {
    let histories = copepod_releases::histories(view, Some(parent));
    let releases = histories.iter().filter_map(|history| history.live());

    let mut secrets = Vec::new();
    for live in releases.filter(|live| live.spec.objects.iter().any(|object| !object.service.is_empty())) {
        let unreadable = |why: &str| {
            let title = live.title();
            Status::new(
                409,
                "Conflict",
                format!("failed to read the variables of {title}: {why}; apply to {parent} again"),
            )
        };
        let content = copepod_releases::content(view, live).map_err(|status| unreadable(status.message()))?;

        // The parser's error may quote a value.
        let source = Option::<SourceVariables>::deserialize(&content.source);
        let Some(source) = source.map_err(|_| unreadable("its source has an unknown format"))? else { continue };

        let names = source.names(&content.manifests);
        if names.files.is_empty() && names.references.is_empty() {
            continue;
        }

        let name = format!("{VARIABLES_PREFIX}{}.unstored", live.spec.project);
        let data = json!({"v1": ByteString(json!(names).to_string().into_bytes())});
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": data});
        secrets.push((name, secret));
    }
    Ok(secrets)
}

impl SourceVariables {
    /// A line within a quoted value can look like a variable. So a name counts only if the release has looked it up,
    /// or has it as a key of a Secret in `manifests`, which is how a service gets the lines of an env file.
    fn names(&self, manifests: &[Value]) -> UnstoredNames<'_> {
        let secrets = manifests.iter().filter(|manifest| manifest["kind"] == "Secret");
        let is_delivered = |name: &&str| secrets.clone().any(|secret| secret["data"].get(name).is_some());

        let of_shell = self.environment.iter().filter(|(_, value)| !value.is_empty());
        let references = of_shell.map(|(name, _)| name.as_str()).collect();
        let mut names = UnstoredNames { directory: &self.directory, references, ..UnstoredNames::default() };

        for (path, text) in self.env_files.iter().filter(|(path, _)| !self.tracked.contains(*path)) {
            let candidates = text.lines().filter_map(|line| self.name_with_value(line));
            let is_flag = self.env_file_flags.iter().any(|flag| Path::new(flag).ends_with(path));
            if is_flag || Path::new(path).ends_with(".env") {
                names.references.extend(candidates.clone().filter(|name| self.used.contains(*name)));
            }
            names.files.insert(path, candidates.filter(is_delivered).collect());
        }
        names
    }

    /// Returns the name in a line of an env file, unless its value is empty and so cannot be lost.
    fn name_with_value<'a>(&self, line: &'a str) -> Option<&'a str> {
        let (start, has_value) = match line.split_once(['=', ':']) {
            // The last line of a wrapped Base64 value looks like a name that is followed by `=` or `==`.
            Some((start, value)) => (start, !["", "=", "''", "\"\""].contains(&value.trim())),
            None => (line, self.environment.contains_key(line.trim())),
        };
        start.split_whitespace().last().filter(|_| has_value)
    }
}
