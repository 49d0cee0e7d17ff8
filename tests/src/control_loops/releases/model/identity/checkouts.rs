//! The files of the applications, and what the client reads of them.

use std::{
    path::{Path, PathBuf},
    rc::Rc,
};

use copepod_api::{hex, kind::built_in_kinds};
use copepod_project::{
    checkout::ProjectCheckout,
    compose::{ComposeOrigin, ProjectInput, recording::ProjectRecording},
    manifest::{ManifestPosition, ManifestText, ObjectManifest},
    paths::{SourcePath, SourcePaths},
};
use serde_json::{Map, Value, json};

use super::{
    super::client::{SimulatedDisk, SimulatedRepository},
    applications::{APPLICATIONS, Application, CheckoutStep, Form, Place, STRANGER, is_in_git},
};

/// The variable that every Compose service has in its working directory.
pub(super) const VARIABLE: &str = "GREETING";

pub(super) fn disk() -> SimulatedDisk {
    let repository = |top: &str, name: &str, compose_project: Option<String>| SimulatedRepository {
        top: top.into(),
        commit: hex(name.as_bytes()),
        compose_projects: Vec::from_iter(compose_project),
    };

    let mut disk =
        SimulatedDisk { repositories: vec![repository(STRANGER, "stranger", None)], ..SimulatedDisk::default() };
    for application in &APPLICATIONS {
        for top in [application.top].into_iter().chain(application.clone) {
            let file = if application.is_compose() { "compose.yaml" } else { "app.yaml" };
            disk.files.push(folder(application, top).join(file));

            let compose_project = application.is_compose().then(|| compose(application, top, 0, true).label());
            disk.repositories.extend(is_in_git(top).then(|| repository(top, application.name, compose_project)));
        }
    }
    disk
}

/// Returns what `-f` reads in the checkout at `top`.
pub(super) fn files(application: &Application, top: &str, version: usize, has_worker: bool) -> ProjectCheckout {
    let folder = folder(application, top);
    if application.form == Form::PipedSecret {
        let secret = json!({
            "apiVersion": "v1", "kind": "Secret", "metadata": {"name": application.name},
            "stringData": {"version": version.to_string()},
        });
        let paths = SourcePaths { paths: vec![SourcePath::Other("-".into())], ..SourcePaths::default() };
        return ProjectCheckout { paths, compose: Vec::new(), manifests: vec![manifest(secret)] };
    }

    let path = match application.file {
        Some(file) => SourcePath::File(recorded(top, &folder.join(file))),
        None => SourcePath::Directory(recorded(top, &folder)),
    };
    let paths = SourcePaths { paths: vec![path], is_recursive: false, directory: Some(folder) };
    if application.is_compose() {
        return ProjectCheckout {
            paths,
            ..ProjectCheckout::of_compose(compose(application, top, version, has_worker))
        };
    }

    let manifests = workloads(application, has_worker).map(|name| workload("Deployment", &name, version)).collect();
    ProjectCheckout { paths, compose: Vec::new(), manifests }
}

/// Returns what a command without `-f` reads.
pub(super) fn working_directory(step: &CheckoutStep) -> ProjectCheckout {
    let CheckoutStep { application, top, .. } = *step;
    let directory = match step.place {
        Place::Top => PathBuf::from(top),
        Place::Folder => folder(application, top),
        Place::Elsewhere => Path::new(top).join("docs"),
    };

    let path = SourcePath::Directory(recorded(top, &directory));
    let paths = SourcePaths { paths: vec![path], is_recursive: false, directory: Some(directory) };
    let has_compose_file = application.is_compose() && step.is_in_folder();
    let compose = Vec::from_iter(has_compose_file.then(|| compose(application, top, 0, true)));
    ProjectCheckout { paths, compose, manifests: Vec::new() }
}

/// Returns a workload without replicas, because pods take time and do not affect which project is meant.
pub(super) fn workload(kind: &str, name: &str, version: usize) -> ObjectManifest {
    let labels = json!({"app": name, "kind": kind});
    let pod = json!({"containers": [{"name": "app", "image": format!("app:{version}"), "workingDir": "/0"}]});
    manifest(json!({
        "apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name},
        "spec": {
            "replicas": 0, "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": pod},
        },
    }))
}

fn compose(application: &Application, top: &str, version: usize, has_worker: bool) -> ProjectInput {
    let service = json!({
        "image": format!("app:{version}"), "working_dir": format!("/${{{VARIABLE}:-0}}"), "deploy": {"replicas": 0},
    });
    let services: Map<_, _> = workloads(application, has_worker).map(|name| (name, service.clone())).collect();
    let file = match application.form {
        Form::NamedCompose(name) => json!({"name": name, "services": services}),
        _ => json!({"services": services}),
    };

    let recording = ProjectRecording {
        directory: folder(application, top).display().to_string(),
        files: vec![("compose.yaml".into(), file.to_string())],
        ..ProjectRecording::default()
    };
    ProjectInput::of_files(recording.clone(), Rc::new(recording), ComposeOrigin::File)
}

fn workloads(application: &Application, has_worker: bool) -> impl Iterator<Item = String> {
    application.workloads().into_iter().take(if has_worker { 2 } else { 1 })
}

fn manifest(object: Value) -> ObjectManifest {
    let kind = built_in_kinds().iter().find(|kind| object["kind"] == *kind.name).unwrap();
    let text = Rc::new(ManifestText { name: "app.yaml".into(), text: object.to_string() });
    let position = ManifestPosition { text, n_lines_before: 0, document: 0, line: 1, within: String::new() };
    ObjectManifest::new(object, kind, position, None, "default").unwrap()
}

fn folder(application: &Application, top: &str) -> PathBuf {
    Path::new(top).join(application.folder).components().collect()
}

/// Returns a path as objects record it.
fn recorded(top: &str, path: &Path) -> String {
    let above = Path::new(top).parent().filter(|_| is_in_git(top));
    above.map_or(path, |above| path.strip_prefix(above).unwrap()).display().to_string()
}
