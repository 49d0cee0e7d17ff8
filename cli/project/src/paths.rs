//! The paths that objects record as their source, and how two of them relate.

use std::path::{Path, PathBuf};

use copepod_api::projects::{ApplySetName, ObjectOwner, RECURSIVE_SUFFIX};

/// Paths are listed up to this length, which is what the server accepts as the name of a source.
const SOURCE_BYTES_MAX: usize = 400;

/// The files, directories, URLs and pipes that a command reads.
#[derive(Clone, Default)]
pub struct SourcePaths {
    pub paths: Vec<SourcePath>,
    /// Whether directories are read with their subdirectories.
    pub is_recursive: bool,
    /// The directory of the first source that is on this machine.
    pub directory: Option<PathBuf>,
}

/// A path in a Git repository starts with the name of its checkout. Other paths are absolute.
#[derive(Clone)]
pub enum SourcePath {
    Directory(String),
    File(String),
    /// A URL without its credentials, or a pipe.
    Other(String),
}

impl SourcePaths {
    /// Returns what the history calls these sources.
    pub fn name(&self) -> String {
        let name = |path: &SourcePath| {
            let (SourcePath::Directory(name) | SourcePath::File(name) | SourcePath::Other(name)) = path;
            name.replace(char::is_control, " ")
        };
        let mut name = join_source(&self.paths.iter().map(name).collect::<Vec<_>>());
        name.truncate(name.floor_char_boundary(SOURCE_BYTES_MAX));
        name
    }

    /// Returns the `name`, in which a last directory that is read recursively is marked as in an apply set.
    pub fn name_with_depth(&self) -> String {
        let mut name = self.name();
        if self.is_recursive && matches!(self.paths.last(), Some(SourcePath::Directory(_))) {
            name.push_str(RECURSIVE_SUFFIX);
        }
        name
    }

    /// Returns the named apply set, or that of the one directory. A single file is often one of a directory, and its
    /// objects stay in that set unless `also_file`.
    pub fn apply_set(&self, named: Option<&str>, also_file: bool, namespace: &str) -> Option<String> {
        let name = match (named, &self.paths[..]) {
            (Some(name), _) => name.to_owned(),
            (None, [SourcePath::File(_)]) if !also_file => return None,
            (None, [path]) => self.set_of(path)?,
            _ => return None,
        };
        Some(format!("{namespace}:{name}"))
    }

    /// Returns the name of the apply set that a local file or directory would have if it were the only source.
    pub fn set_of(&self, path: &SourcePath) -> Option<String> {
        match path {
            // Otherwise a forgotten -R would prune everything below the directory.
            SourcePath::Directory(name) if self.is_recursive => Some(format!("{name}{RECURSIVE_SUFFIX}")),
            SourcePath::Directory(name) | SourcePath::File(name) => Some(name.clone()),
            SourcePath::Other(_) => None,
        }
    }
}

/// Returns the files and directories from which an object was last applied, as far as it records them.
pub fn applied_paths(owner: &ObjectOwner) -> Vec<String> {
    match owner {
        ObjectOwner::Compose(_) => Vec::new(),
        ObjectOwner::Set(set) => vec![ApplySetName::parse(set).0.to_owned()],
        ObjectOwner::Files { source, .. } => split_source(source).into_iter().filter(|it| !is_pipe(it)).collect(),
    }
}

/// Returns whether applying the path `outer` also reads the path `inner`.
pub fn includes(outer: ApplySetName, inner: ApplySetName) -> bool {
    let inner = inner.path();
    if outer.is_recursive() {
        return inner.starts_with(outer.path());
    }

    inner == outer.path() || is_manifest(inner) && inner.parent() == Some(outer.path())
}

/// Returns whether two paths have a file in common.
pub fn overlaps(one: ApplySetName, other: ApplySetName) -> bool {
    includes(one, other) || includes(other, one)
}

pub fn is_manifest(path: &Path) -> bool {
    path.extension().is_some_and(|end| end == "yaml" || end == "yml" || end == "json")
}

/// Returns the name of a source with these paths. Commas separate them, so a comma within a path is escaped.
fn join_source(paths: &[String]) -> String {
    let escaped: Vec<String> = paths.iter().map(|path| path.replace('\\', r"\\").replace(',', r"\,")).collect();
    escaped.join(",")
}

/// Returns the paths that `join_source` has joined.
pub fn split_source(source: &str) -> Vec<String> {
    let mut paths = Vec::new();
    let mut path = String::new();
    let mut characters = source.chars();
    while let Some(character) = characters.next() {
        match character {
            ',' => paths.push(std::mem::take(&mut path)),
            '\\' => path.extend(characters.next()),
            _ => path.push(character),
        }
    }

    paths.push(path);
    paths
}

/// Returns the project that is named after a source. For a directory, that is the project of its apply set.
pub fn project_of_source(source: &str) -> String {
    ApplySetName(&split_source(source).join(",")).project()
}

/// Returns whether the name of a source lists all of its files. Standard input and pipes have no path.
pub fn lists_paths(source: &str) -> bool {
    let may_be_cut = source.len() + size_of::<char>() > SOURCE_BYTES_MAX;
    !may_be_cut && !split_source(source).iter().any(|path| is_pipe(path))
}

pub fn is_pipe(path: &str) -> bool {
    ["-", "/dev/stdin"].contains(&path) || path.starts_with("/dev/fd/") || path.starts_with("/proc/")
}

/// Returns a path as it is in every clone. A path in a repository is relative, and starts with the checkout's name.
pub fn in_repository(path: &str) -> Option<String> {
    let (checkout, within) = path.split_at(path.find('/').unwrap_or(path.len()));
    let is_absolute = checkout.is_empty() || checkout.ends_with(':');
    (!is_absolute && !is_pipe(path)).then(|| format!("checkout{within}"))
}

/// Returns whether a set's name is a path, unlike a name from `--set` or that of a repository's top directory.
pub fn is_path(set: ApplySetName) -> bool {
    set.path().components().count() > 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_includes_its_subdirectories_only_when_recursive() {
        let includes = |outer, inner| includes(ApplySetName(outer), ApplySetName(inner));
        assert!(includes("shop/**", "shop/db/db.yaml"));
        assert!(includes("shop", "shop/db.yaml"));
        assert!(!includes("shop", "shop/db"));
        assert!(!includes("shop/**", "shop2/db.yaml"));
    }

    #[test]
    fn a_comma_in_a_path_does_not_split_it() {
        let paths = ["/srv/a,b/web.yaml", r"/srv/c\", "/srv/d,-"].map(str::to_owned);
        assert_eq!(split_source(&join_source(&paths)), paths);
        assert!(lists_paths(&join_source(&paths)));
        assert_eq!(project_of_source(&join_source(&paths[2..])), ApplySetName("/srv/d,-").project());
    }
}
