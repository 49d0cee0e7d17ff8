//! Finds what stays on this machine: `.git`, the files that Git ignores, and mounts outside the project.
//!
//! Git is asked about the untracked entries of one directory level at a time, so an ignored directory is never read,
//! and a clean checkout needs no `git` command. A directory that is itself ignored is sent completely if the Compose file
//! specifies it, because that is how built assets are deployed.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use copepod_compose::{WithheldMount, is_placeholder, with_slashes};

use super::Checkout;
use crate::os::{self, git_command};

/// Which of Git's rules apply to the entries of a directory.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IgnoreRules {
    /// Those of its repository.
    OfRepository,
    /// Only those of the repositories within it.
    OfInnerRepositories,
    /// None, because the Compose file specifies this ignored directory.
    Suspended,
}

impl Checkout {
    /// Returns the paths below the canonical directory `top` that are not uploaded. A directory stands for all that
    /// is in it. `named` are the paths within `top` that the Compose file specifies too.
    pub fn left_out(&self, top: &Path, named: &[PathBuf]) -> io::Result<BTreeSet<PathBuf>> {
        if is_in_dot_git(top) {
            return Err(io::Error::other("it belongs to .git, which is never uploaded"));
        }
        if !top.is_dir() {
            return Ok(BTreeSet::new());
        }

        let tracked = self.indexed_below(top)?;
        let rules = self.rules_for(top, &tracked)?;
        let needed: BTreeSet<&Path> = tracked.iter().chain(named).flat_map(|path| path.ancestors()).collect();

        let mut left_out = BTreeSet::new();
        let mut level = vec![top.to_owned()];
        while !level.is_empty() {
            let entries: Vec<(PathBuf, bool)> = level.drain(..).flat_map(|directory| entries_of(&directory)).collect();
            let (of_git, entries): (Vec<_>, Vec<_>) = entries.into_iter().partition(|(path, _)| is_in_dot_git(path));
            left_out.extend(of_git.into_iter().map(|(path, _)| path));

            if rules == IgnoreRules::OfRepository {
                let untracked = entries.iter().map(|(path, _)| path).filter(|path| !needed.contains(path.as_path()));
                left_out.extend(ignored_among(top, untracked.collect())?);
            }

            for (directory, _) in entries.into_iter().filter(|(_, is_directory)| *is_directory) {
                if left_out.contains(&directory) {
                    continue;
                }

                let has_own_rules = named.contains(&directory) || directory.join(".git").exists();
                if has_own_rules && rules != IgnoreRules::Suspended {
                    left_out.extend(self.left_out(&directory, named)?);
                } else if rules == IgnoreRules::OfRepository && is_unreadable_and_ignored(&directory) {
                    left_out.insert(directory);
                } else {
                    level.push(directory);
                }
            }
        }
        Ok(left_out)
    }

    /// Returns whether Git ignores a canonical path, or all that is in it. The path does not have to exist.
    pub fn is_ignored(&self, path: &Path) -> io::Result<bool> {
        if self.has_entry(path)? {
            return Ok(false);
        }
        Ok(self.rules_for(path, &self.indexed_below(path)?)? == IgnoreRules::Suspended)
    }

    /// Returns the entries of the index below a directory. A submodule is one entry.
    fn indexed_below(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        let Some((top, index)) = self.index_for(directory)? else { return Ok(Vec::new()) };
        Ok(index.paths().map(|name| top.join(name)).filter(|path| path.starts_with(directory)).collect())
    }

    /// Returns the rules for a directory that the Compose file specifies, or that is a repository.
    fn rules_for(&self, directory: &Path, tracked: &[PathBuf]) -> io::Result<IgnoreRules> {
        let Some((top, _)) = self.index_for(directory)? else { return Ok(IgnoreRules::OfInnerRepositories) };
        let name = with_slashes(directory.strip_prefix(top).unwrap_or(directory));
        if name.is_empty() {
            return Ok(IgnoreRules::OfRepository);
        }

        // A pattern such as `dist/*` ignores a directory too, and leaves room for a placeholder.
        let is_untracked = tracked.iter().all(|path| is_placeholder(&with_slashes(path)));
        let is_ignored = match git_command::ignored(top, &[&name]) {
            Some(ignored) => !ignored.is_empty() || is_untracked && git_command::ignores_content(directory),
            // The image of a CI job may have no `git` command, and still has to deploy what it has built.
            None => is_untracked,
        };
        Ok(if is_ignored { IgnoreRules::Suspended } else { IgnoreRules::OfRepository })
    }
}

/// Returns why the source of a bind mount is not uploaded. It has to be in one of the `directories`, or in the repository
/// of one. `home` is the user's directory, which has personal files even if it is a repository or has a Compose file.
pub fn withheld_mount(
    path: &Path,
    directories: [&Path; 2],
    home: Option<&Path>,
    is_from_home: bool,
) -> Option<WithheldMount> {
    let real = |path: &Path| os::canonical(path).unwrap_or_else(|_| path.to_owned());
    let path = real(path);
    let home = home.map(real);
    let has_home = |directory: &Path| home.as_ref().is_some_and(|home| home.starts_with(directory));

    let is_inside = directories.into_iter().map(real).any(|directory| {
        let repository = directory.ancestors().find(|above| above.join(".git").exists());
        let top = repository.filter(|top| !has_home(top)).unwrap_or(&directory);
        let is_personal = is_from_home && has_home(top) || has_home(&path) && repository.is_none();
        path.starts_with(top) && !is_personal
    });

    let reason = match (is_in_dot_git(&path), is_inside) {
        (true, _) => WithheldMount::Repository,
        (false, false) => WithheldMount::Outside,
        (false, true) => return None,
    };
    Some(if has_files(&path) { reason } else { WithheldMount::Empty })
}

fn is_in_dot_git(path: &Path) -> bool {
    path.iter().any(|name| name.eq_ignore_ascii_case(".git"))
}

/// Returns the entries of a directory, each with whether it is a directory. Whoever reads the files reports any error.
fn entries_of(directory: &Path) -> Vec<(PathBuf, bool)> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| (entry.path(), entry.file_type().is_ok_and(|kind| kind.is_dir()))).collect()
}

/// Returns whether anything but placeholders is at a path. What cannot be listed counts as a file.
fn has_files(path: &Path) -> bool {
    if let Err(error) = fs::read_dir(path) {
        return error.kind() != io::ErrorKind::NotFound;
    }

    let mut entries = entries_of(path).into_iter();
    entries
        .any(|(path, is_directory)| if is_directory { has_files(&path) } else { !is_placeholder(&with_slashes(&path)) })
}

/// Recognizes the data of a local container, which belongs to another user.
fn is_unreadable_and_ignored(directory: &Path) -> bool {
    fs::read_dir(directory).is_err() && git_command::ignores_content(directory)
}

fn ignored_among(top: &Path, paths: Vec<&PathBuf>) -> io::Result<Vec<PathBuf>> {
    let names = Vec::from_iter(paths.iter().map(|path| name_for_git(path.strip_prefix(top).unwrap_or(path))));
    let Some(first) = names.first() else { return Ok(Vec::new()) };

    let ignored = git_command::ignored_bytes(top, &names).ok_or_else(|| {
        io::Error::other(format!(
            "cannot tell whether Git ignores {}, because `git check-ignore` has failed; install Git, and check that \
             `git status` works there",
            String::from_utf8_lossy(first)
        ))
    })?;
    let found = paths.into_iter().zip(&names).filter(|(_, name)| ignored.contains(*name));
    Ok(found.map(|(path, _)| path.clone()).collect())
}

/// Returns a relative path as Git matches it. On Unix, a name does not have to be UTF-8.
fn name_for_git(path: &Path) -> Vec<u8> {
    match path.to_str() {
        Some(_) => with_slashes(path).into_bytes(),
        None => path.as_os_str().as_encoded_bytes().to_vec(),
    }
}

#[cfg(all(test, unix))]
mod tests {
    use std::process::Command;

    use super::*;

    fn prepared(script: &str) -> (tempfile::TempDir, PathBuf) {
        let directory = tempfile::tempdir().unwrap();
        let top = os::canonical(directory.path()).unwrap();
        let output = Command::new("sh").args(["-ec", script]).current_dir(&top).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        (directory, top)
    }

    #[test]
    #[ignore = "needs git"]
    fn ignored_files_are_left_out_unless_the_compose_file_specifies_them() {
        let (_directory, top) = prepared(
            "git init -q; mkdir -p site/new site/theme site/store/up dist/x built certs
             printf '*.key\\n/dist/\\n/built/*\\nstore/\\n' >.gitignore; echo '*.sql' >site/.gitignore
             echo excluded >.git/info/exclude; echo global >.git/global; git config core.excludesFile $PWD/.git/global
             touch built/.gitkeep built/a.key certs/a.key dist/a.key dist/x/.git
             cd site; touch index forced.key a.key new/a.sql new/page excluded global store/a store/up/a
             git add -f index forced.key ../built/.gitkeep
             cd theme; git init -q; echo own >.gitignore; touch own b.key",
        );

        let in_site = "a.key excluded global new/a.sql";
        for (mount, named, expected) in [
            ("site", "none", format!("{in_site} store theme/.git theme/own")),
            ("site", "store/up", format!("{in_site} store/a theme/.git theme/own")),
            ("site/new", "a.sql", String::new()),
            ("site/a.key", "none", String::new()),
            ("dist", "none", "x/.git".to_owned()),
            ("built", "none", String::new()),
            ("certs", "none", "a.key".to_owned()),
        ] {
            let mount = top.join(mount);
            let paths = Checkout::default().left_out(&mount, &[mount.join(named)]).unwrap();
            let names = paths.iter().map(|path| with_slashes(path.strip_prefix(&mount).unwrap()));
            assert_eq!(Vec::from_iter(names).join(" "), expected, "{}", mount.display());
        }
        assert!(Checkout::default().left_out(&top.join(".git/config"), &[]).is_err());

        for (path, is_ignored) in [
            ("site/a.key", true),
            ("site/forced.key", false),
            ("site/new", false),
            ("built", true),
            ("missing/store", true),
            ("missing/other", false),
        ] {
            assert_eq!(Checkout::default().is_ignored(&top.join(path)).unwrap(), is_ignored, "{path}");
        }
    }

    #[test]
    #[cfg(target_os = "linux")]
    #[ignore = "needs git"]
    fn an_ignored_name_does_not_have_to_be_utf_8() {
        let (_directory, top) = prepared(r"git init -q; printf 'a\351\n' >.gitignore; touch $(printf 'a\351 a\350')");

        let paths = Checkout::default().left_out(&top, &[]).unwrap();
        let names = Vec::from_iter(paths.iter().map(|path| name_for_git(path.strip_prefix(&top).unwrap())));
        assert_eq!(names, [b".git".to_vec(), b"a\xe9".to_vec()]);
    }

    #[test]
    fn only_mounts_within_the_project_or_its_repository_are_uploaded() {
        use WithheldMount::{Empty, Outside, Repository};

        let (_directory, home) = prepared(
            "mkdir -p .git .ssh empty/below plain repository/.git repository/deploy repository/site
             touch .ssh/key repository/.git/config repository/site/index; ln -s ../.ssh repository/keys",
        );
        for (project, mount, is_from_home, expected) in [
            ("repository/deploy", "repository/site", false, None),
            ("repository/deploy", "repository/site", true, None),
            ("repository/deploy", "repository/missing", false, None),
            ("repository", "repository/keys", false, Some(Outside)),
            ("repository", "repository/.git", false, Some(Repository)),
            ("plain", ".ssh", false, Some(Outside)),
            ("plain", ".ssh/key", true, Some(Outside)),
            ("plain", "empty", false, Some(Empty)),
            ("plain", "missing", false, Some(Empty)),
            ("", ".ssh", true, Some(Outside)),
            ("", "plain", false, None),
        ] {
            let project = home.join(project);
            let found = withheld_mount(&home.join(mount), [&project, &project], Some(&home), is_from_home);
            assert_eq!(found, expected, "{mount} of {}", project.display());
        }
    }
}
