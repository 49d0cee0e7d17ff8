//! Compose files among the manifests: which belong together, and what they may read of this machine.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{ErrorKind, Read},
    path::{Path, PathBuf},
    rc::Rc,
    sync::Mutex,
};

use clap::Args;
use copepod_api::compose::{copies::CopyLayout, tracked_files::TrackedFiles};
use copepod_compose::{
    ComposeHost, ComposeProject, EnvFileUse, MOUNT_BYTES_MAX, MOUNT_FILES_MAX, ProjectFile, WithheldMount,
    env_file_key, with_slashes,
};
use copepod_project::{
    compose::{
        ComposeOrigin, ProjectInput,
        inputs::{FileChoice, MAIN_FILES, OVERRIDE_FILES},
        recording::{InputNames, ProjectRecording, STREAM},
    },
    manifest::ManifestText,
    paths::is_pipe,
};

use super::{
    download,
    mounted_tree::{self, MountedTree, MountedTreeFile},
    sources, tracked_tree,
};
use crate::{
    error::{CliError, CliResult, ErrorContext},
    os::{
        self,
        checkout::{Checkout, withheld_mount},
        limited_input,
    },
};

thread_local! {
    /// A conversion asks many times what Git tracks, and each index is read once.
    static CHECKOUT: Checkout = Checkout::default();

    /// The tracked files of each mount are hashed only once, too.
    static TRACKED: RefCell<BTreeMap<PathBuf, Result<Option<TrackedFiles>, String>>> = RefCell::default();
    static IGNORED: RefCell<BTreeMap<PathBuf, bool>> = RefCell::default();
}

#[derive(Args, Default)]
pub struct ComposeOptions {
    /// Enable the Compose services with this profile; can be repeated [default: those of the live release]
    #[arg(long = "profile", value_name = "PROFILE", help_heading = "Compose files")]
    pub(super) profiles: Vec<String>,
    /// Read Compose variables from this file instead of .env; can be repeated [default: those of the live release]
    #[arg(long = "env-file", value_name = "FILE", help_heading = "Compose files")]
    pub(super) env_files: Vec<PathBuf>,
    /// Compose project name [default: COMPOSE_PROJECT_NAME, the file's `name`, or its directory name]
    #[arg(long, value_name = "NAME", help_heading = "Compose files")]
    pub(super) project_name: Option<String>,
}

/// The Compose file of a directory and its override; nothing if it has none.
fn files_of(directory: &Path) -> Vec<PathBuf> {
    let first = |names: [&str; 4]| names.iter().map(|name| directory.join(name)).find(|path| path.is_file());
    let is_compose = |path: &PathBuf| match (Machine { only: None }).text(path) {
        // What cannot be parsed is reported when it is read.
        Ok(Some(text)) => copepod_compose::is_compose(&text) || text.lines().any(|line| line.starts_with("services:")),
        _ => false,
    };
    let Some(main) = first(MAIN_FILES).filter(is_compose) else { return Vec::new() };
    [main].into_iter().chain(first(OVERRIDE_FILES)).collect()
}

/// Returns the Compose files of a directory, whatever their names are.
pub(super) fn all_files_in(directory: &Path) -> Vec<PathBuf> {
    let is_compose =
        |path: &PathBuf| limited_input::read_text_file(path).is_ok_and(|text| copepod_compose::is_compose(&text));

    let mut files: Vec<PathBuf> = yaml_files(directory).filter(|path| path.is_file() && is_compose(path)).collect();
    files.sort();
    files
}

fn yaml_files(directory: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    entries.filter(|it| it.extension().is_some_and(|end| end == "yaml" || end == "yml"))
}

/// Returns the Compose project of a directory, if it has one whose name can be read.
pub fn project_in(directory: &Path) -> Option<ProjectInput> {
    let options = ComposeOptions::default();
    let read = |path: &PathBuf| sources::read_file(path).ok();

    let texts: Vec<ManifestText> = options.files_of(directory).iter().map(read).collect::<Option<_>>()?;
    if texts.is_empty() {
        return None;
    }
    options.project_of(&texts).ok().filter(ProjectInput::has_name)
}

/// Returns the label of a file's project, if it is a Compose file.
pub fn project_of_file(path: &Path) -> Option<String> {
    let text = limited_input::read_text_file(path).ok().filter(|text| copepod_compose::is_compose(text))?;
    let directory = path.parent()?.to_owned();
    let project = ComposeProject { files: vec![("", text.as_str())], directory, ..ComposeProject::default() };
    let name = copepod_compose::project_name(&project, &Machine { only: None })?;
    Some(copepod_compose::project_label(&name))
}

/// Files override those before them, until the main file of another directory begins a project of its own.
pub fn projects(texts: &[ManifestText]) -> impl Iterator<Item = &[ManifestText]> {
    texts.chunk_by(|before, next| {
        let (before, next) = (Path::new(&before.name), Path::new(&next.name));
        before.parent() == next.parent() || !MAIN_FILES.iter().any(|name| next.ends_with(name))
    })
}

impl ComposeOptions {
    /// Returns the project of these Compose files, of which there is at least one.
    pub(super) fn project_of(&self, texts: &[ManifestText]) -> CliResult<ProjectInput> {
        let first = Path::new(&texts[0].name);
        let directory = first.parent().filter(|_| first.is_file()).unwrap_or(Path::new(""));
        let directory = os::canonical(&Path::new(".").join(directory)).context(directory.display())?;
        let recording = ProjectRecording {
            name: self.project_name.clone().unwrap_or_default(),
            directory: with_slashes(&directory),
            inputs: Some(self.input_names(&directory, texts)),
            files: texts.iter().map(|text| (text.name.clone(), text.text.clone())).collect(),
            profiles: self.profiles.clone(),
            env_file_flags: self.env_files.iter().map(|path| with_slashes(path)).collect(),
            ..ProjectRecording::default()
        };

        let origin = if texts.iter().any(|text| download::is_address(&text.name)) {
            ComposeOrigin::Download
        } else if first.is_file() {
            ComposeOrigin::File
        } else {
            ComposeOrigin::Pipe
        };
        let only = (origin == ComposeOrigin::Download).then(|| recording.described().env_files);
        Ok(ProjectInput::of_files(recording, Rc::new(Machine { only }), origin))
    }

    /// Returns the names that the files have in every checkout. `directory` is that of the project.
    fn input_names(&self, directory: &Path, texts: &[ManifestText]) -> InputNames {
        let name_of = |path: &Path| {
            // A symlink keeps its own name, because it may lead elsewhere on another machine.
            let parent = path.parent().and_then(|parent| os::canonical(&Path::new(".").join(parent)).ok());
            match parent.zip(path.file_name()) {
                Some((parent, name)) if !is_pipe(&with_slashes(path)) => env_file_key(directory, &parent.join(name)),
                _ => STREAM.to_owned(),
            }
        };

        let top = directory.ancestors().find(|above| above.join(".git").exists());
        InputNames {
            files: texts.iter().map(|text| name_of(Path::new(&text.name))).collect(),
            env_files: self.env_files.iter().map(|path| name_of(path)).collect(),
            place: top.and_then(|top| directory.strip_prefix(top).ok()).map(with_slashes),
            ..InputNames::default()
        }
    }

    /// Returns where `COMPOSE_FILE` is set, if it lists this file for a directory.
    pub(super) fn list_source(&self, directory: &Path, first: &ManifestText) -> Option<FileChoice> {
        let machine = Machine { only: None };
        let listed = copepod_compose::listed_files(directory, &self.env_files, true, &machine);
        if !listed.iter().any(|path| path == Path::new(&first.name)) {
            return None;
        }

        if machine.variable("COMPOSE_FILE").is_some() || !self.env_files.is_empty() {
            return Some(FileChoice::Specified);
        }
        Some(FileChoice::DotEnv { is_tracked: machine.is_shared_file(&directory.join(".env")) })
    }

    /// Fails if Git's index cannot tell which of a project's files are tracked.
    pub(super) fn check_git(&self, texts: &[ManifestText]) -> CliResult {
        if texts.iter().any(|text| download::is_address(&text.name)) {
            return Ok(());
        }

        // A project from a pipe is in the working directory.
        let files = texts.iter().map(|text| Path::new(&text.name));
        let files = files.map(|path| if path.is_file() { path } else { Path::new(".") });
        for path in files.chain(self.env_files.iter().map(PathBuf::as_path)) {
            check_index(path).map_err(CliError::new)?;
        }
        Ok(())
    }

    /// The files of the project in a directory; nothing if it has none.
    pub fn files_of(&self, directory: &Path) -> Vec<PathBuf> {
        let usual = files_of(directory);
        let listed =
            copepod_compose::listed_files(directory, &self.env_files, !usual.is_empty(), &Machine { only: None });
        if listed.is_empty() { usual } else { listed }
    }
}

/// Warns of the manifests in the directory of a Compose project, which an apply of that directory does not read.
pub fn warn_of_manifests(directory: &Path) {
    for path in yaml_files(directory) {
        let text = (Machine { only: None }).text(&path).ok().flatten().unwrap_or_default();
        if ["apiVersion:", "kind:", "metadata:"].iter().all(|key| text.lines().any(|line| line.starts_with(key))) {
            eprintln!("warning: {} is not part of the Compose project; name it with another -f", path.display());
        }
    }
}

struct Machine {
    /// A file from the web could hand this machine's keys to its containers. So it gets these files, and nothing else.
    only: Option<Vec<PathBuf>>,
}

impl ComposeHost for Machine {
    fn variable(&self, name: &str) -> Option<String> {
        // Unix shells set these two, and those of Windows do not.
        let of_shell = || match name {
            "HOME" if cfg!(windows) => os::home_directory()?.to_str().map(str::to_owned),
            "PWD" if cfg!(windows) => Some(with_slashes(&os::canonical(Path::new(".")).ok()?)),
            _ => None,
        };
        std::env::var(name).ok().or_else(of_shell).filter(|_| self.only.is_none())
    }

    fn text(&self, path: &Path) -> Result<Option<String>, String> {
        // `.env` is also a usual name for Python's virtual environments.
        if self.only.as_ref().is_some_and(|only| !only.iter().any(|it| it == path)) || !path.exists() || path.is_dir() {
            return Ok(None);
        }
        let text = sources::text(&path.display().to_string(), read(path, MOUNT_BYTES_MAX)?);
        text.map(|text| Some(text.text)).map_err(|error| error.message)
    }

    fn env_file(&self, path: &Path, usage: EnvFileUse) -> Result<Option<String>, String> {
        let text = self.text(path)?;
        // It may be in another repository than the project.
        if text.is_some() && usage == EnvFileUse::Service {
            check_index(path)?;
        }
        Ok(text)
    }

    fn is_file(&self, path: &Path) -> bool {
        self.only.is_none() && path.is_file()
    }

    fn files(&self, top: &Path) -> Result<Option<Vec<ProjectFile>>, String> {
        if self.only.is_some() || top.metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            return Ok(None);
        }
        check_index(top)?;
        let tree = MountedTree::list(top)?;
        if tree.is_truncated {
            return Err(format!("{} has more than {MOUNT_FILES_MAX} files and directories", top.display()));
        }

        let checkout = Checkout::default();
        let mut files = Vec::new();
        let mut room = MOUNT_BYTES_MAX;
        for MountedTreeFile { name, canonical, metadata } in tree.files {
            let content = read(&canonical, room)?;
            room -= content.len();
            if cfg!(windows) && checkout.is_idle_script(&canonical, &content) {
                warn_of_idle_script(&canonical);
            }

            let file = checkout.file(&canonical, &metadata, content);
            let (mode, content) = file.map_err(|error| format!("{}: {error}", canonical.display()))?;
            files.push(ProjectFile { path: name, content, mode });
        }
        Ok(Some(files))
    }

    fn layout(&self, path: &Path) -> CopyLayout {
        if self.only.is_some() {
            return CopyLayout::default();
        }
        // Errors are reported by `files`.
        MountedTree::list(path).unwrap_or_default().layout
    }

    fn left_out(&self, directory: &Path) -> Vec<String> {
        // Errors are reported when the files are read.
        let Some(top) = os::canonical(directory).ok().filter(|_| self.only.is_none()) else { return Vec::new() };
        let Ok(paths) = mounted_tree::left_out(&top) else { return Vec::new() };
        paths.iter().filter_map(|path| path.strip_prefix(&top).ok()).map(with_slashes).collect()
    }

    fn is_ignored(&self, path: &Path) -> bool {
        let real = os::canonical(path).unwrap_or_else(|_| path.to_owned());
        // Errors are reported when the files are read.
        let ask = || CHECKOUT.with(|checkout| checkout.is_ignored(&real).unwrap_or(false));
        self.only.is_none() && IGNORED.with_borrow_mut(|known| *known.entry(path.to_owned()).or_insert_with(ask))
    }

    fn withheld(&self, path: &Path, directories: [&Path; 2], is_from_home: bool) -> Option<WithheldMount> {
        if self.only.is_some() {
            return Some(WithheldMount::Empty);
        }
        withheld_mount(path, directories, os::home_directory().as_deref(), is_from_home)
    }

    fn is_tracked(&self, path: &Path) -> bool {
        // Errors are reported when the files are read.
        self.only.is_none() && CHECKOUT.with(|checkout| checkout.tracks_all(path).unwrap_or(false))
    }

    fn tracked_files(&self, path: &Path, room: usize) -> Result<Option<TrackedFiles>, String> {
        if self.only.is_some() {
            return Ok(None);
        }
        let read = || CHECKOUT.with(|checkout| tracked_tree::read(checkout, path, room));
        TRACKED.with_borrow_mut(|known| known.entry(path.to_owned()).or_insert_with(read).clone())
    }

    fn is_shared_file(&self, path: &Path) -> bool {
        let path = Path::new(".").join(path);
        let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else { return false };
        let Ok(directory) = os::canonical(directory) else { return false };

        self.is_tracked(&path) && CHECKOUT.with(|checkout| checkout.has_entry(&directory.join(name)).unwrap_or(false))
    }

    fn is_same_file(&self, one: &Path, other: &Path) -> bool {
        match (os::canonical(one), os::canonical(other)) {
            (Ok(one), Ok(other)) => one == other,
            _ => one == other,
        }
    }

    fn is_chosen_owner(&self, uid: u32) -> bool {
        os::user_id() != Some(uid)
    }

    fn is_too_large(&self, path: &Path) -> bool {
        self.only.is_none() && MountedTree::list(path).is_ok_and(|tree| tree.is_too_large())
    }
}

fn check_index(path: &Path) -> Result<(), String> {
    CHECKOUT.with(|checkout| checkout.check(path)).map_err(|error| error.to_string())
}

/// Once for each file, although a conversion reads it several times.
fn warn_of_idle_script(path: &Path) {
    static WARNED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
    if copepod_base::lock(&WARNED).insert(path.to_owned()) {
        eprintln!("warning: a script is not executable in Git; to run it: git add --chmod=+x \"{}\"", path.display());
    }
}

fn read(path: &Path, room: usize) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    match fs::File::open(path).and_then(|file| file.take(room as u64 + 1).read_to_end(&mut bytes)) {
        Ok(n) if n <= room => Ok(bytes),
        Ok(_) => Err(format!("{} brings the total size above {} MiB", path.display(), MOUNT_BYTES_MAX >> 20)),
        Err(error) => Err(format!("{}: {error}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_project_reads_only_what_it_mounts() {
        let top = tempfile::tempdir().unwrap();
        let at = |path: &str| top.path().join(path);
        fs::create_dir_all(at("site/css")).unwrap();
        for name in ["site/index", "site/css/a", "key", "compose.yml", "compose.override.yaml", "compose.test.yml"] {
            fs::write(at(name), "services: {}").unwrap();
        }
        assert_eq!(files_of(top.path()), [at("compose.yml"), at("compose.override.yaml")]);
        let names = |only| {
            let files = Machine { only }.files(&at("site"))?;
            Ok::<Vec<String>, String>(files.into_iter().flatten().map(|file| file.path).collect())
        };
        assert_eq!(names(None).unwrap(), ["css/a", "index"]);
        assert!(names(Some(Vec::new())).unwrap().is_empty(), "a file from the web");
        #[cfg(unix)]
        {
            std::os::unix::fs::symlink("../key", at("site/link")).unwrap();
            std::os::unix::fs::symlink(".", at("site/loop")).unwrap();
            assert_eq!(names(None).unwrap(), ["css/a", "index"]);
            let links = Machine { only: None }.layout(&at("site")).links;
            assert_eq!(serde_json::json!(links), serde_json::json!({"link": "../key", "loop": "."}));
        }
    }
}
