//! Hands a preview the variables that its parent runs with, but has not stored.
//!
//! They came from the shell or the env files of whoever deployed the parent, so a CI job does not have them. Only the
//! source of the live release does, which a previewer may not read. The client decides where they are used
//! (`copepod-project`, `inherited.rs`).

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{Status, StatusResult, k8s_openapi::ByteString, releases::VARIABLES_PREFIX};
use copepod_store::View;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The part of a release's source that has variables. Its other files are not shared.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct SourceVariables {
    directory: String,
    environment: BTreeMap<String, String>,
    env_files: BTreeMap<String, String>,
    env_file_flags: Vec<String>,
    tracked: BTreeSet<String>,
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
        let source = Option::<SourceVariables>::deserialize(&content.source);
        let Some(mut source) = source.map_err(|error| unreadable(&error.to_string()))? else { continue };

        source.env_files.retain(|_, text| !text.is_empty());
        if source.environment.is_empty() && source.env_files.is_empty() {
            continue;
        }
        source.tracked.retain(|path| source.env_files.contains_key(path));

        let name = format!("{VARIABLES_PREFIX}{}.parent.files", live.spec.project);
        let data = json!({"v1": ByteString(json!(source).to_string().into_bytes())});
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": data});
        secrets.push((name, secret));
    }
    Ok(secrets)
}
