//! Lists and hashes the local files of a mount.
//!
//! An index in the user's state directory saves reading unchanged files again. It also remembers which version of each
//! file this directory last had in common with the cluster, which distinguishes an edit from an unrelated copy.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File, Metadata},
    io,
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use copepod_api::compose::{
    file_transfer::{SentDigest, SentKind, TRANSFER_DEPTH_MAX, TRANSFER_ENTRIES_MAX},
    tracked_files::TrackedFiles,
};
use copepod_compose::{ComposeSeed, SeedKind, is_placeholder, with_slashes};
use copepod_project::senders::{ContentSender, Deployer};
use serde::{Deserialize, Serialize};

use super::record::{SentRecord, path_key};
use crate::{
    deploy::git,
    error::{CliError, CliResult, ErrorContext},
    os::{
        self,
        checkout::{self, Checkout},
        git_command, limited_input, paths,
    },
};

/// Files that mark their directory as that of a database: PostgreSQL, MySQL, MariaDB, MongoDB, LevelDB and RocksDB,
/// Badger, Redis, RabbitMQ, Elasticsearch, Kafka and Prometheus.
const DATABASE_MARKERS: &[&str] = &[
    "PG_VERSION",
    "ibdata1",
    "aria_log_control",
    "WiredTiger",
    "CURRENT",
    "KEYREGISTRY",
    "appendonly.aof.manifest",
    "schema.DAT",
    "node.lock",
    "meta.properties",
    "chunks_head",
];

/// The endings of database files that share their directory with other files.
const DATABASE_ENDINGS: &[&str] = &["-wal", "-shm", "-journal", ".wal", ".rdb", ".aof"];

#[derive(Clone)]
pub struct LocalEntry {
    /// The path in the volume, and its hash.
    pub path: Vec<u8>,
    pub key: u64,
    pub source: PathBuf,
    /// The content, unless it is that of the file `source`.
    pub content: Option<Vec<u8>>,
    pub kind: SentKind,
    pub size: u64,
    pub mode: u32,
    pub owner: Option<(u32, u32)>,
    pub modified: Duration,
    pub facts: IndexedFile,
    pub is_tracked: bool,
    /// Git ignores it, or all that is in it.
    pub is_ignored: bool,
    pub is_database: bool,
    /// The entry, or one below it, was touched since the last apply from this directory.
    pub is_touched: bool,
}

/// What the index stores about an entry.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct IndexedFile {
    /// A hash of the size and the times.
    stamp: u64,
    is_sqlite: bool,
    pub is_binary: bool,
    pub digest: SentDigest,
    /// The last version that was both here and in the cluster's record.
    pub shared: Option<SentDigest>,
}

impl LocalEntry {
    /// Returns a directory in which every user may write.
    pub fn directory(source: &Path, path: &[u8]) -> LocalEntry {
        LocalEntry {
            path: path.to_vec(),
            key: path_key(path),
            source: source.to_owned(),
            content: Some(Vec::new()),
            kind: SentKind::Directory,
            size: 0,
            mode: 0o777,
            owner: None,
            modified: Duration::ZERO,
            facts: IndexedFile { digest: SentDigest::of(SentKind::Directory, b""), ..IndexedFile::default() },
            is_tracked: false,
            is_ignored: false,
            is_database: false,
            is_touched: false,
        }
    }
}

#[derive(Default)]
pub struct LocalTree {
    /// Each directory precedes its entries. The mounted directory itself is `root`.
    pub entries: Vec<LocalEntry>,
    pub root: Option<LocalEntry>,
    /// The paths that could not be read, each with its error.
    pub unreadable: Vec<String>,
    /// The same for paths that Git ignores, such as the data of a local container.
    pub unreadable_ignored: Vec<String>,
    /// The paths that are not uploaded, because they are `.git` or Git ignores them.
    pub left_out: BTreeSet<PathBuf>,
    pub sender: ContentSender,
    index: Option<BTreeMap<u64, IndexedFile>>,
    index_path: Option<PathBuf>,
    /// The untracked files that Git does not ignore, if ignored ones are treated differently.
    unignored: Option<BTreeSet<PathBuf>>,
}

impl LocalTree {
    /// `destination` identifies the cluster and the PVC.
    pub fn read(seed: &ComposeSeed, destination: &str, deployer: &Deployer) -> CliResult<LocalTree> {
        let top = os::canonical(&seed.directory).unwrap_or_else(|_| seed.directory.clone());
        let name = format!("{:016x}.json", path_key(format!("{destination} {}", seed.directory.display()).as_bytes()));
        let index_path =
            paths::state_directory(os::home_directory()).map(|it| it.join("copepod/sent-files-v1").join(name));
        let mut tree = LocalTree {
            sender: deployer.in_directory(&top),
            index: index_path.as_ref().and_then(|path| serde_json::from_slice(&fs::read(path).ok()?).ok()),
            index_path,
            ..LocalTree::default()
        };
        if seed.is_withheld {
            tree.root = Some(LocalEntry::directory(&top, b""));
            return Ok(tree);
        }

        // The PVC decides whether the mount is a file or a directory.
        if top.exists() && top.is_dir() == seed.file_name.is_some() {
            tree.unreadable.push(format!("{}: it changed between a file and a directory", top.display()));
            return Ok(tree);
        }
        let checkout = Checkout::default();
        let is_in_git = checkout.contains(&top).context(top.display())?;
        let named = Vec::from_iter(seed.sub_paths.iter().map(|path| top.join(path)));
        tree.left_out = checkout.left_out(&top, &named).context(top.display())?;
        // Without a working `git` command, all untracked files count as ignored, which sends the fewest.
        if !seed.is_new && seed.kind == SeedKind::Writable && is_in_git {
            tree.unignored = Some(git::unignored_files(&top).unwrap_or_default());
        }
        tree.visit(&checkout, &top, seed.file_name.unwrap_or_default().as_bytes(), false)?;
        // What a job has built is often ignored, and must replace the parent's version in a preview.
        if seed.is_copied {
            tree.entries.iter_mut().for_each(|entry| entry.is_ignored = false);
        }
        if seed.is_overlay {
            tree.leave_out_databases();
        }
        if let Some(tracked) = &seed.tracked {
            tree.take_released_content(&tracked.files);
        }
        if seed.file_name.is_some() {
            return Ok(tree);
        }

        let mut root = if tree.entries.is_empty() { LocalEntry::directory(&top, b"") } else { tree.entries.remove(0) };
        if tree.counts_as_empty(seed.kind) {
            tree.entries.clear();
        }
        // Nothing tells which user will write here, unless the directory is private.
        if (tree.entries.is_empty() || root.owner.is_none()) && root.mode & 0o007 != 0 {
            root.mode = 0o777;
        }
        tree.root = Some(root);
        Ok(tree)
    }

    pub fn was_applied(&self) -> bool {
        self.index.is_some()
    }

    pub fn save_index(&self, record: &SentRecord) -> CliResult {
        let Some(path) = self.index_path.as_ref().filter(|path| !os::is_foreign_to_root(path)) else { return Ok(()) };

        let mut index = BTreeMap::new();
        for entry in &self.entries {
            let mut facts = entry.facts;
            if record.get(entry.key).is_some_and(|sent| sent.digest == facts.digest) {
                facts.shared = Some(facts.digest);
            }
            index.insert(entry.key, facts);
        }
        if self.index.as_ref() == Some(&index) {
            return Ok(());
        }

        os::create_directory(&path.with_file_name(""), 0o700).context(path.display())?;
        os::write_private(path, &serde_json::to_vec(&index).context(path.display())?)
    }

    /// Keeps local databases from replacing those of a preview's parent.
    fn leave_out_databases(&mut self) {
        self.entries.retain(|entry| !entry.is_database);
    }

    /// Gives tracked files the content that the release has. On Windows, their line endings differ from it.
    fn take_released_content(&mut self, files: &TrackedFiles) {
        for entry in &mut self.entries {
            if let Some(file) = files.get(&String::from_utf8_lossy(&entry.path))
                && let Some(content) = &file.content
                && file.kind == entry.kind
            {
                entry.facts.digest = SentDigest::of(file.kind, &content.0);
                entry.size = content.0.len() as u64;
                entry.content = Some(content.0.clone());
            }
        }
    }

    /// Returns whether the directory has only placeholders. Databases initialize only a directory that is completely
    /// empty, and a clone that has only the directories of a mirror must not delete its files.
    fn counts_as_empty(&self, kind: SeedKind) -> bool {
        self.entries.iter().all(|entry| {
            let name = String::from_utf8_lossy(&entry.path);
            if kind == SeedKind::Mirror {
                entry.kind == SentKind::Directory || is_placeholder(&name)
            } else {
                is_placeholder(&name) && !name.to_lowercase().starts_with("readme")
            }
        })
    }

    fn visit(&mut self, checkout: &Checkout, source: &Path, path: &[u8], in_database: bool) -> CliResult {
        if self.entries.len() >= TRANSFER_ENTRIES_MAX || path.split(|it| *it == b'/').count() > TRANSFER_DEPTH_MAX {
            return Err(CliError::new(format!(
                "{}: a mount may have at most {TRANSFER_ENTRIES_MAX} files and {TRANSFER_DEPTH_MAX} levels",
                source.display()
            ))
            .hint("copy the directory to a node, and mount it by its absolute path"));
        }
        let Some(mut entry) = self.readable(checkout, source, self.entry(checkout, source, path)) else {
            return Ok(());
        };

        let mut names = Vec::new();
        if entry.kind == SentKind::Directory {
            let listed = fs::read_dir(source).and_then(|all| all.map(|it| Ok(it?.file_name())).collect());
            names = self.readable(checkout, source, listed);
        }
        names.retain(|name: &std::ffi::OsString| !self.left_out.contains(&source.join(name)));
        names.sort();

        let in_database = in_database || names.iter().any(|name| DATABASE_MARKERS.iter().any(|marker| name == marker));
        entry.is_database |= in_database;
        let position = self.entries.len();
        self.entries.push(entry);

        for name in names {
            let separator: &[u8] = if path.is_empty() { b"" } else { b"/" };
            self.visit(
                checkout,
                &source.join(&name),
                &[path, separator, name.as_encoded_bytes()].concat(),
                in_database,
            )?;
        }
        self.entries[position].is_touched = self.entries[position..].iter().any(|entry| entry.is_touched);
        self.entries[position].is_tracked = self.entries[position..].iter().any(|entry| entry.is_tracked);
        self.entries[position].is_ignored = self.entries[position..].iter().all(|entry| entry.is_ignored);
        Ok(())
    }

    /// Notes an error, and returns an empty value in its place.
    fn readable<T: Default>(&mut self, checkout: &Checkout, source: &Path, outcome: io::Result<T>) -> T {
        outcome.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                // Git cannot list an unreadable directory either, so only its rules say what it ignores there.
                let is_ignored = self.is_unlisted(source)
                    && if source.is_dir() {
                        git_command::ignores_content(source)
                    } else {
                        checkout.has_entry(source).is_ok_and(|is_tracked| !is_tracked)
                    };
                let paths = if is_ignored { &mut self.unreadable_ignored } else { &mut self.unreadable };
                paths.push(format!("{}: {error}", source.display()));
            }
            T::default()
        })
    }

    /// Returns whether ignored files are treated differently, and this is not among the other untracked files.
    fn is_unlisted(&self, source: &Path) -> bool {
        self.unignored.as_ref().is_some_and(|others| !others.contains(source))
    }

    /// Returns `None` for sockets, pipes and devices.
    fn entry(&self, checkout: &Checkout, source: &Path, path: &[u8]) -> io::Result<Option<LocalEntry>> {
        let metadata = source.symlink_metadata()?;
        let mut entry = LocalEntry::directory(source, path);
        entry.mode = os::file_mode(&metadata).unwrap_or(0o755) & 0o3777;
        // Only on Linux do containers see the owners of local files.
        entry.owner = os::file_owner(&metadata).filter(|_| os::RUNS_CLUSTERS);
        entry.modified = metadata.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();

        let stamp = path_key(format!("{:?}", (metadata.len(), entry.modified, os::change_time(&metadata))).as_bytes());
        let indexed = self.index.as_ref().and_then(|index| index.get(&entry.key)).copied();
        if metadata.is_symlink() {
            let target = with_slashes(&fs::read_link(source)?).into_bytes();
            entry.kind = SentKind::Link;
            entry.mode = 0o777;
            entry.facts.digest = SentDigest::of(SentKind::Link, &target);
            entry.content = Some(target);
        } else if metadata.is_file() {
            read_file(&mut entry, checkout, &metadata, indexed.filter(|indexed| indexed.stamp == stamp))?;
        } else if !metadata.is_dir() {
            return Ok(None);
        }

        entry.size = entry.content.as_ref().map_or(metadata.len(), |content| content.len() as u64);
        entry.facts.stamp = stamp;
        entry.facts.shared = indexed.and_then(|indexed| indexed.shared);
        entry.is_touched = indexed.is_some_and(|indexed| indexed.stamp != stamp);
        entry.is_tracked = !metadata.is_dir() && checkout.has_entry(source)?;
        entry.is_ignored = !entry.is_tracked && self.is_unlisted(source);
        Ok(Some(entry))
    }
}

fn read_file(
    entry: &mut LocalEntry,
    checkout: &Checkout,
    metadata: &Metadata,
    known: Option<IndexedFile>,
) -> io::Result<()> {
    let source = &entry.source;
    entry.kind = SentKind::File;
    entry.content = None;
    entry.mode &= 0o777;

    if os::file_mode(metadata).is_none() {
        entry.mode = checkout.mode(source)?;
        if checkout::is_script_with_crlf(&checkout::head(source)?) {
            let script = limited_input::read_file(source, limited_input::TEXT_BYTES_MAX)?;
            entry.content = Some(checkout::with_line_feeds(&script));
        }
    }

    if let Some(known) = known {
        entry.facts = known;
    } else if let Some(script) = &entry.content {
        entry.facts.digest = SentDigest::of(SentKind::File, script);
    } else {
        let head = checkout::head(source)?;
        entry.facts.is_sqlite = head.starts_with(b"SQLite format 3\0");
        entry.facts.is_binary = head.contains(&0);
        entry.facts.digest = SentDigest::of_file(&mut File::open(source)?, &mut |_| Ok(()))?;
    }

    let name = source.to_string_lossy();
    entry.is_database = entry.facts.is_sqlite || DATABASE_ENDINGS.iter().any(|ending| name.ends_with(ending));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_in_subdirectories_do_not_replace_a_mirror() {
        let top = tempfile::tempdir().unwrap();
        fs::create_dir(top.path().join("films")).unwrap();
        for (name, is_empty) in [("films/.gitkeep", true), ("films/first", false)] {
            fs::write(top.path().join(name), "").unwrap();
            let mut tree = LocalTree::default();
            tree.visit(&Checkout::default(), top.path(), b"", false).unwrap();
            assert_eq!(tree.counts_as_empty(SeedKind::Mirror), is_empty, "{name}");
        }
    }

    #[test]
    #[ignore = "needs git"]
    fn unreadable_paths_that_git_ignores_are_listed_separately() {
        let directory = tempfile::tempdir().unwrap();
        let top = directory.path();
        assert!(std::process::Command::new("git").args(["init", "-q"]).arg(top).status().unwrap().success());
        for (name, text) in [(".gitignore", "/db/\n/cache/*\n*.log"), ("app.log", ""), ("notes", "")] {
            fs::write(top.join(name), text).unwrap();
        }
        for name in ["db", "cache", "site"] {
            fs::create_dir(top.join(name)).unwrap();
        }

        for (name, is_ignored) in [("db", true), ("cache", true), ("app.log", true), ("site", false), ("notes", false)]
        {
            let mut tree = LocalTree { unignored: git::unignored_files(top), ..LocalTree::default() };
            tree.readable::<()>(&Checkout::default(), &top.join(name), Err(io::ErrorKind::PermissionDenied.into()));

            let counts = (tree.unreadable_ignored.len(), tree.unreadable.len());
            assert_eq!(counts, if is_ignored { (1, 0) } else { (0, 1) }, "{name}");
        }
    }

    #[test]
    #[ignore = "needs git"]
    fn ignored_files_are_sent_to_the_copy_in_a_preview() {
        let top = tempfile::tempdir().unwrap();
        assert!(std::process::Command::new("git").args(["init", "-q"]).arg(top.path()).status().unwrap().success());
        let directory = top.path().join("dist");
        fs::create_dir(&directory).unwrap();
        fs::write(top.path().join(".gitignore"), "/dist/").unwrap();
        fs::write(directory.join("built.js"), "text").unwrap();

        for is_copied in [false, true] {
            let seed =
                ComposeSeed { directory: directory.clone(), kind: SeedKind::Writable, is_copied, ..Default::default() };
            let tree = LocalTree::read(&seed, "test", &Deployer::default()).unwrap();
            let entries = Vec::from_iter(tree.entries.iter().map(|it| (&it.path[..], it.is_ignored)));
            assert_eq!(entries, [(&b"built.js"[..], !is_copied)]);
        }
    }

    #[test]
    fn an_overlay_has_untracked_files_but_no_databases() {
        let top = tempfile::tempdir().unwrap();
        fs::create_dir(top.path().join("pg")).unwrap();
        for name in ["built.js", "pg/PG_VERSION", "app-wal"] {
            fs::write(top.path().join(name), "text").unwrap();
        }

        let directory = top.path().to_owned();
        let seed = ComposeSeed { directory, is_new: true, is_overlay: true, ..ComposeSeed::default() };
        let tree = LocalTree::read(&seed, "test", &Deployer::default()).unwrap();
        assert_eq!(Vec::from_iter(tree.entries.iter().map(|it| String::from_utf8_lossy(&it.path))), ["built.js"]);
    }

    #[test]
    fn databases_are_recognized_beside_other_files() {
        let top = tempfile::tempdir().unwrap();
        fs::create_dir_all(top.path().join("pg/base")).unwrap();
        for name in ["pg/PG_VERSION", "pg/base/1", "app-wal", "settings.db"] {
            fs::write(top.path().join(name), "text").unwrap();
        }
        fs::write(top.path().join("app"), "SQLite format 3\0").unwrap();

        let mut tree = LocalTree::default();
        tree.visit(&Checkout::default(), top.path(), b"", false).unwrap();
        let databases = tree.entries.iter().filter(|entry| entry.is_database);
        let names: Vec<_> = databases.map(|entry| String::from_utf8_lossy(&entry.path)).collect();
        assert_eq!(names, ["app", "app-wal", "pg", "pg/PG_VERSION", "pg/base", "pg/base/1"]);
    }
}
