//! The requests that write Releases and their content. The cluster makes them in its own name.
//!
//! The releases of a project share equal parts of their content. A shared part is written once and has no owners, because
//! each change of its owners would put another copy of it into the log and the history. A controller deletes the parts
//! that no Release lists.

mod room;
mod sections;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use copepod_api::{
    DeleteOptions, Key, Patch, Request, RequestAction, Status, StatusResult, User, WriteOptions,
    json::set_field,
    releases::{
        NOT_RECORDED, RELEASE_OF, RELEASES, Release, ReleaseHistory, ReleaseSpec, ReleaseStatus,
        content::{ContentPart, ReleaseContent, SHARED_PREFIX},
    },
    request::FieldValidation,
    resource::SECRETS,
};
use copepod_store::View;
use serde_json::json;

use crate::writes::target;

/// The size of the new parts in one transaction. With the release's objects, they must fit into a message between servers.
const NEW_BYTES_MAX: usize = 32 << 20;

pub fn user() -> User {
    User::system("system:controller:release-controller")
}

pub(crate) fn request(key: Key, action: RequestAction) -> Request {
    let user = user();
    let options = WriteOptions {
        field_manager: user.name.to_string(),
        field_validation: FieldValidation::Ignore,
        ..WriteOptions::default()
    };
    Request { user, target: target(key, "v1"), action, options }
}

/// Collects the records that one transaction creates for a project.
pub(crate) struct Recorder<'a> {
    view: &'a View,
    namespace: &'a str,
    history: &'a ReleaseHistory,
    /// The names of the project's shared parts, by hash.
    known: BTreeMap<Vec<u8>, String>,
    /// The names of the parts that the new releases list.
    listed: Vec<String>,
    n_new_bytes: usize,
    requests: Vec<Request>,
}

impl<'a> Recorder<'a> {
    pub fn new(view: &'a View, namespace: &'a str, history: &'a ReleaseHistory) -> Recorder<'a> {
        let names: BTreeSet<&String> = history.all().iter().flat_map(|release| &release.spec.content).collect();

        let mut known = BTreeMap::new();
        for name in names.into_iter().filter(|name| name.starts_with(SHARED_PREFIX)) {
            if let Some(secret) = view.object(&Key::new(SECRETS, namespace, name.as_str()))
                && !secret.meta.is_terminating()
                && let Some(hash) = ContentPart::stored_hash(secret)
            {
                known.insert(hash, name.clone());
            }
        }
        Recorder { view, namespace, history, known, listed: Vec::new(), n_new_bytes: 0, requests: Vec::new() }
    }

    /// Adds a release. It is refused if the number is taken, so of two that begin at once, one has to begin again.
    pub fn add(&mut self, mut spec: ReleaseSpec, status: &ReleaseStatus, content: &ReleaseContent) -> StatusResult<()> {
        let name = spec.name();
        let position = self.requests.len();
        spec.content = self.store(&name, content).map_err(|why| Status::new(413, NOT_RECORDED, why.to_string()))?;
        self.listed.extend_from_slice(&spec.content);

        let object = json!({
            "apiVersion": "copepod.io/v1", "kind": "Release",
            "metadata": {"name": name, "labels": {RELEASE_OF: spec.project}}, "spec": spec, "status": status,
        });
        let key = Key::new(RELEASES, self.namespace, name);
        self.requests.insert(position, request(key, RequestAction::Create { object }));
        Ok(())
    }

    /// Returns the requests, and a warning for each release that they delete to make room.
    pub fn finish(mut self, is_rollback: bool) -> StatusResult<(Vec<Request>, Vec<String>)> {
        self.require_shared_parts();

        // A rollback adds little more than the manual edits that it overwrites. It has a reserve for that.
        let limit = if is_rollback { 2 * room::BYTES_MAX } else { room::BYTES_MAX };
        let full = format!("the releases in the namespace {} exceed {} MiB", self.namespace, limit >> 20);
        let Some(displaced) = room::displaced(self.view, self.namespace, &self.listed, limit - self.n_new_bytes) else {
            let why = format!("{full}; move large files into an image, or use another namespace");
            return Err(Status::new(413, NOT_RECORDED, why));
        };

        let mut warnings = Vec::new();
        for release in displaced {
            let number = release.spec.number;
            let project = release.spec.shown_name();
            warnings.push(format!("release {number} of {project} is no longer kept, because {full}"));
            self.requests.push(request(release.key(), RequestAction::Delete { options: DeleteOptions::default() }));
        }
        Ok((self.requests, warnings))
    }

    /// Creates the parts that the project does not have yet, and returns the names of all parts.
    fn store(&mut self, release: &str, content: &ReleaseContent) -> io::Result<Vec<String>> {
        let text = content.to_json()?;

        let mut names = Vec::new();
        for section in sections::split(&text) {
            for part in ContentPart::compress(section)? {
                let hash = part.hash();
                if let Some(name) = self.known.get(&hash) {
                    names.push(name.clone());
                    continue;
                }

                // The name has the revision, because the Secrets of a deleted project may not be gone yet.
                let name = format!("{SHARED_PREFIX}{release}.{}.{}", self.view.revision(), names.len());
                let key = Key::new(SECRETS, self.namespace, name.as_str());
                self.n_new_bytes += part.stored_size();
                self.requests.push(request(key, RequestAction::Create { object: part.into_secret(&name) }));
                self.known.insert(hash, name.clone());
                names.push(name);
            }
        }

        if self.n_new_bytes > NEW_BYTES_MAX {
            return Err(io::Error::other(format!("its new content exceeds {} MiB", NEW_BYTES_MAX >> 20)));
        }
        Ok(names)
    }

    /// Makes the transaction fail if a release whose parts it shares is gone, because their deletion may be planned
    /// already. The patches are only preconditions, and change nothing.
    fn require_shared_parts(&mut self) {
        let mut unguarded: BTreeSet<&String> = self.listed.iter().collect();
        for release in self.history.all() {
            let n_before = unguarded.len();
            for name in &release.spec.content {
                unguarded.remove(name);
            }

            if unguarded.len() < n_before
                && let Some(object) = self.view.object(&release.key())
            {
                let patch = Patch::Merge(json!({"metadata": {"uid": object.meta.uid}}));
                self.requests.push(request(release.key(), RequestAction::Patch { patch }));
            }
        }
    }
}

/// `None` if it has this status. Refused if the Release has changed since it was read.
pub fn set_status(view: &View, release: &Release, status: &ReleaseStatus) -> Option<Request> {
    let mut object = view.object(&release.key()).filter(|_| release.status != *status)?.to_value();
    set_field(&mut object, ["status"], json!(status));
    Some(request(release.key(), RequestAction::Update { object }))
}

/// Makes a Release the owner of its unshared Secrets, which it could not be before it had a uid.
pub fn own_content(view: &View, release: &Release) -> Vec<Request> {
    let Some(object) = view.object(&release.key()).filter(|it| !it.meta.is_terminating()) else { return Vec::new() };
    let owner = json!({
        "apiVersion": "copepod.io/v1", "kind": "Release", "name": object.key.name(), "uid": object.meta.uid,
        "controller": true,
    });
    let patch = Patch::Merge(json!({"metadata": {"ownerReferences": [owner]}}));
    let names = release.spec.content.iter().filter(|name| !name.starts_with(SHARED_PREFIX));
    let keys = names.map(|name| Key::new(SECRETS, object.key.namespace(), name.as_str()));
    let unowned = keys.filter(|key| view.object(key).is_some_and(|secret| secret.meta.controller().is_none()));
    unowned.map(|key| request(key, RequestAction::Patch { patch: patch.clone() })).collect()
}
