//! Finds, reads and rewrites the kubeconfig files that kubectl would use.

use std::{
    collections::BTreeSet,
    io::ErrorKind,
    path::{Path, PathBuf},
};

use copepod_api::decode::{self, DecodeLimits};
use copepod_base::create_directories;
use serde_json::{Value, json};

use super::{KubeconfigDocuments, KubeconfigList};
use crate::{
    error::{CliError, CliResult, ErrorContext},
    os::{
        self,
        file_lock::{KubeconfigLock, LOCK_TIMEOUT},
        limited_input, paths,
    },
};

/// Where, below a home directory, `copepod kubeconfig` keeps the files of local clusters that belong to root.
pub const EXPORTS_DIRECTORY: &str = ".kube/cache/copepod/local";

/// Files that together are one kubeconfig. They need not exist.
pub struct KubeconfigFiles {
    paths: Vec<PathBuf>,
    /// The index of the file that gets new entries and the current context.
    primary: usize,
}

impl KubeconfigFiles {
    pub fn single(path: &Path) -> KubeconfigFiles {
        KubeconfigFiles { paths: vec![path.to_owned()], primary: 0 }
    }

    /// As in kubectl, the primary file is the first that exists, or else the last. Returns `None` for an empty list.
    pub fn of_list(mut paths: Vec<PathBuf>) -> Option<KubeconfigFiles> {
        let mut seen = BTreeSet::new();
        paths.retain(|path| seen.insert(resolved(path)));

        let primary = paths.iter().position(|path| path.exists()).or(paths.len().checked_sub(1))?;
        Some(KubeconfigFiles { paths, primary })
    }

    /// Returns the file of `--kubeconfig`, or else the `listed` files, or else `~/.kube/config`.
    pub fn of_user(flag: Option<&Path>, listed: Vec<PathBuf>) -> CliResult<KubeconfigFiles> {
        if let Some(path) = flag {
            return Ok(KubeconfigFiles::single(path));
        }

        match KubeconfigFiles::of_list(listed) {
            Some(files) => Ok(files),
            None => Ok(KubeconfigFiles::single(&paths::kube_directory()?.join("config"))),
        }
    }

    /// Makes the first file the primary one, whether or not it exists.
    pub fn with_first_as_primary(self) -> KubeconfigFiles {
        KubeconfigFiles { primary: 0, ..self }
    }

    /// The file that gets new entries and the current context.
    pub fn primary(&self) -> PathBuf {
        resolved(&self.paths[self.primary])
    }

    pub fn read(&self) -> CliResult<KubeconfigDocuments> {
        let documents = self.paths.iter().map(|path| read(path)).collect::<CliResult<_>>()?;
        Ok(KubeconfigDocuments { documents, primary: self.primary })
    }

    /// Applies `edit` while all files are locked, and writes those that it has changed.
    pub fn update<T>(&self, edit: impl FnOnce(&mut KubeconfigDocuments) -> CliResult<T>) -> CliResult<T> {
        let primary = self.primary();
        if primary.exists() && !primary.is_file() {
            return Err(not_a_kubeconfig(&primary));
        }
        create_directories(primary.parent().unwrap_or(&primary), 0o700)
            .context(format_args!("cannot write {}", primary.display()))?;

        let _locks = self.lock()?;
        let before = self.read()?;
        let mut after = before.clone();
        let result = edit(&mut after)?;

        for ((path, before), after) in self.paths.iter().zip(&before.documents).zip(&after.documents) {
            if before != after {
                write(&resolved(path), before, after)?;
            }
        }
        Ok(result)
    }

    /// Locks all files, in the same order in every process. kubectl locks a link and not its target, so both are locked.
    fn lock(&self) -> CliResult<Vec<Option<KubeconfigLock>>> {
        let files = self.paths.iter().filter(|path| path.is_file() || !path.exists());
        let names: BTreeSet<PathBuf> = files.flat_map(|path| [in_resolved_directory(path), resolved(path)]).collect();

        names.iter().map(|name| KubeconfigLock::acquire(name, LOCK_TIMEOUT)).collect()
    }
}

/// Returns the paths in `KUBECONFIG`.
pub fn listed_kubeconfigs() -> Vec<PathBuf> {
    let listed = std::env::var_os("KUBECONFIG").unwrap_or_default();
    std::env::split_paths(&listed).filter(|path| !path.as_os_str().is_empty()).collect()
}

/// Whether `copepod kubeconfig` prints this path. Such a file is deleted with its cluster, so it must get no other context.
pub fn is_of_local_cluster(path: &Path) -> bool {
    let path = resolved(path);
    let own = resolved(&paths::lab_kubeconfig());
    let Some(labs) = path.ancestors().nth(2).filter(|_| path.file_name() == own.file_name()) else { return false };

    let simulated = paths::simulated_lab_dir(os::home_directory());
    let is_simulated = simulated.is_some_and(|directory| resolved(&directory).parent() == Some(labs));

    is_simulated
        || own.ancestors().nth(2) == Some(labs)
        || labs == Path::new(paths::LABS_DIR)
        || labs.ends_with(EXPORTS_DIRECTORY)
}

/// Returns the absolute path of a file, without links as far as it exists.
pub(super) fn resolved(path: &Path) -> PathBuf {
    os::canonical(path).unwrap_or_else(|_| in_resolved_directory(path))
}

/// Like `resolved`, except that the file itself may be a link.
fn in_resolved_directory(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());

    match path.parent().zip(path.file_name()) {
        Some((directory, name)) => resolved(directory).join(name),
        None => path,
    }
}

fn not_a_kubeconfig(path: &Path) -> CliError {
    CliError::new(format!("{} is not a kubeconfig", path.display())).hint("correct it, or choose another file")
}

fn read(path: &Path) -> CliResult<Value> {
    let text = match limited_input::read_kubeconfig(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        text => text.context(path.display())?,
    };

    let documents = decode::documents(&text, &DecodeLimits::default());
    let documents = documents.context(not_a_kubeconfig(path).message)?;
    let Some(config) = documents.into_iter().next().map(|document| document.value).filter(|it| !it.is_null()) else {
        return Ok(json!({"apiVersion": "v1", "kind": "Config"}));
    };

    // kubectl does not require `kind`, so any of the usual fields identifies a kubeconfig.
    let lists = KubeconfigList::ALL.map(|kind| &config[kind.field()]);
    let has_usual_field = lists.iter().any(|list| list.is_array()) || config["current-context"].is_string();
    let is_kubeconfig = config["kind"] == "Config" || (config["kind"].is_null() && has_usual_field);
    if !is_kubeconfig || !lists.iter().all(|list| list.is_array() || list.is_null()) {
        return Err(not_a_kubeconfig(path));
    }
    Ok(config)
}

/// Replaces a file, which keeps its owner. It also keeps its mode, unless its credentials have changed.
fn write(path: &Path, before: &Value, after: &Value) -> CliResult {
    let previous = path.metadata().ok();
    os::write_private(path, decode::to_yaml(after).as_bytes())?;

    if let Some(previous) = previous {
        os::restore_access(path, &previous, before["users"] == after["users"]);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{
        fs::{self, File},
        time::SystemTime,
    };

    use super::*;

    fn add_context(files: &KubeconfigFiles, name: &str) {
        let edit = |config: &mut KubeconfigDocuments| {
            config.put(KubeconfigList::Contexts, name, json!({"cluster": "added"}));
            Ok(())
        };
        files.update(edit).unwrap();
    }

    #[test]
    fn concurrent_writers_lose_nothing_in_a_locked_directory_with_an_abandoned_lock() {
        let directory = tempfile::tempdir().unwrap();
        let files = KubeconfigFiles::single(&directory.path().join("config"));
        File::create(directory.path().join("config.lock")).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();

        // A server locks its data directory for as long as it runs.
        let as_server = File::open(directory.path());
        as_server.iter().for_each(|directory| directory.try_lock().unwrap());

        std::thread::scope(|scope| {
            for writer in 0..16 {
                let files = &files;
                scope.spawn(move || add_context(files, &format!("context-{writer}")));
            }
        });

        assert_eq!(files.read().unwrap().entries(KubeconfigList::Contexts).len(), 16);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[test]
    fn an_edit_changes_only_the_file_that_defines_the_entry() {
        let directory = tempfile::tempdir().unwrap();
        let paths = ["missing", "first", "second"].map(|name| directory.path().join(name));
        let first = "# Kept.\ncontexts: [{name: a}]\n";
        fs::write(&paths[1], first).unwrap();
        fs::write(&paths[2], "future: '007'\ncontexts: [{name: b, note: kept}]").unwrap();
        let files = KubeconfigFiles::of_list(paths.to_vec()).unwrap();

        add_context(&files, "b");
        assert_eq!(fs::read_to_string(&paths[1]).unwrap(), first);
        assert_eq!(
            read(&paths[2]).unwrap(),
            json!({"future": "007", "contexts": [{"name": "b", "note": "kept", "context": {"cluster": "added"}}]})
        );

        add_context(&files, "c");
        assert_eq!(read(&paths[1]).unwrap()["contexts"][1]["name"], "c");
        assert!(!paths[0].exists());
    }

    #[test]
    fn another_kind_of_file_is_not_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");

        for text in ["kind: Pod", "services: {}", "plain text", "kind: Config\nusers: 3", "a: ["] {
            fs::write(&path, text).unwrap();
            let error = KubeconfigFiles::single(&path).update(|_| Ok(())).unwrap_err();
            assert!(error.message.contains("is not a kubeconfig"), "{text}: {error}");
        }
    }

    #[cfg(unix)]
    #[test]
    fn a_link_and_the_mode_of_its_target_are_kept() {
        use std::os::unix::fs::{PermissionsExt, symlink};

        let directory = tempfile::tempdir().unwrap();
        let [link, target] = ["link", "target"].map(|name| directory.path().join(name));
        fs::write(&target, "kind: Config").unwrap();
        fs::set_permissions(&target, fs::Permissions::from_mode(0o640)).unwrap();
        symlink(&target, &link).unwrap();

        add_context(&KubeconfigFiles::of_list(vec![link.clone(), target.clone()]).unwrap(), "a");

        assert!(link.is_symlink());
        assert_eq!(read(&target).unwrap()["contexts"][0]["name"], "a");
        assert_eq!(target.metadata().unwrap().permissions().mode() & 0o777, 0o640);
    }
}
