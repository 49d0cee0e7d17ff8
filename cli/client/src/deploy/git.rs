//! Asks Git about a checkout.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use copepod_api::Timestamp;

use crate::{
    manifests,
    os::git_command::{git, git_with_input, input_of},
};

/// The commit that a directory is at, with `-dirty` if tracked files differ from it; empty outside a Git repository.
pub fn commit(directory: &Path) -> String {
    let Some(commit) = git(directory, &["rev-parse", "HEAD"]) else { return String::new() };
    let is_clean =
        git(directory, &["status", "--porcelain", "--untracked-files=no"]).is_some_and(|changes| changes.is_empty());
    if is_clean { commit } else { format!("{commit}-dirty") }
}

/// Returns whether the repository at `directory` has the commit of a release. Returns `None` if Git cannot tell.
pub fn has_commit(directory: &Path, commit: &str) -> Option<bool> {
    let commit = commit.trim_end_matches("-dirty");
    if !commit.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    if git(directory, &["cat-file", "-e", commit]).is_some() {
        return Some(true);
    }

    let is_complete = git(directory, &["rev-parse", "--is-shallow-repository"])? == "false";
    is_complete.then_some(false)
}

/// Returns the committer's date of one of the repository's commits, in seconds since 1970.
pub fn commit_time(directory: &Path, commit: &str) -> Option<i64> {
    let listed = git(directory, &["rev-list", "--timestamp", "--max-count=1", commit.trim_end_matches("-dirty")])?;
    listed.split(' ').next()?.parse().ok()
}

/// Returns whether the commit of a release is certainly in the history of one of the repository's commits.
pub fn is_known_ancestor(directory: &Path, ancestor: &str, commit: &str) -> bool {
    let [ancestor, commit] = [ancestor, commit].map(|commit| commit.trim_end_matches("-dirty"));
    if !ancestor.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return false;
    }
    if git(directory, &["merge-base", "--is-ancestor", ancestor, commit]).is_some() {
        return true;
    }

    // The oldest commits of a shallow clone still list their parents.
    let oldest = git(directory, &["rev-list", "--max-parents=0", "--pretty=raw", commit]).unwrap_or_default();
    oldest.lines().any(|line| line.strip_prefix("parent ") == Some(ancestor))
}

/// Returns whether the commit of a release is certainly not in the history of the checkout at `directory`.
pub fn is_missing_commit(directory: &Path, commit: &str) -> bool {
    let commit = commit.trim_end_matches("-dirty");
    if commit.is_empty() || !commit.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return false;
    }

    // A shallow clone, as in CI, does not know its ancestors.
    git(directory, &["merge-base", "--is-ancestor", commit, "HEAD"]).is_none()
        && git(directory, &["rev-parse", "--is-shallow-repository"]).is_some_and(|answer| answer == "false")
}

/// Returns whether a checkout was never at a commit, and has no shared commit from after a time that may replace it.
/// A commit is shared if it is on a remote's default branch, or on any remote branch if the clone knows no default.
pub fn is_unseen_commit(directory: &Path, commit: &str, since: Timestamp) -> Option<bool> {
    let visited = git(directory, &["rev-list", "--walk-reflogs", "HEAD"])?;
    if visited.lines().any(|line| line == commit.trim_end_matches("-dirty")) {
        return Some(false);
    }

    let since = format!("--max-age={}", since.as_second() + 1);
    let newer = git(directory, &["rev-list", "--count", &since, "HEAD"])?;
    let has_default = !git(directory, &["rev-parse", "--remotes=*/HEAD"])?.is_empty();
    let shared = if has_default { "--remotes=*/HEAD" } else { "--remotes" };
    let own = git(directory, &["rev-list", "--count", &since, "HEAD", "--not", shared])?;
    Some(newer == own)
}

/// Returns whether a file has had this text in the history of its checkout, at or after a time.
pub fn has_had_text(path: &Path, text: &str, since: Timestamp) -> Option<bool> {
    let (directory, name) = (path.parent()?, path.file_name()?.to_str()?);
    let blob = git_with_input(directory, &["hash-object", "--stdin", &format!("--path={name}")], input_of(text)?)?;
    if git(directory, &["rev-parse", &format!("HEAD:./{name}")]).is_some_and(|current| current == blob) {
        return Some(true);
    }

    // This finds a commit that has added or replaced the text.
    let (since, object) = (format!("--max-age={}", since.as_second()), format!("--find-object={blob}"));
    git(directory, &["log", "--format=%H", &since, &object, "HEAD"]).map(|commits| !commits.is_empty())
}

/// Returns the projects of the Compose files in a repository that Git does not ignore.
pub fn compose_projects(top: &Path) -> Option<Vec<String>> {
    let listed = git(top, &["ls-files", "-z", "--cached", "--others", "--exclude-standard", "*.yaml", "*.yml"])?;
    Some(listed.split_terminator('\0').filter_map(|path| manifests::project_of_file(&top.join(path))).collect())
}

/// Returns the untracked files at and below a path that Git does not ignore.
pub fn unignored_files(path: &Path) -> Option<BTreeSet<PathBuf>> {
    let (directory, name) = if path.is_dir() { (path, ".") } else { (path.parent()?, path.file_name()?.to_str()?) };
    let listed =
        git(directory, &["--literal-pathspecs", "ls-files", "-z", "--others", "--exclude-standard", "--", name])?;
    Some(listed.split_terminator('\0').map(|name| directory.join(name)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs git"]
    fn a_replaced_text_counts_only_if_it_was_replaced_after_the_time() {
        let directory = tempfile::tempdir().unwrap();
        let (top, file) = (directory.path(), directory.path().join("compose.yaml"));
        git(top, &["init"]).unwrap();
        for text in ["old", "new"] {
            std::fs::write(&file, text).unwrap();
            git(top, &["add", "."]).unwrap();
            git(top, &["-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "-m", text]).unwrap();
        }

        let times = [-60, 60].map(|offset| Timestamp::from_second(Timestamp::now().as_second() + offset).unwrap());
        for (text, expected) in [("new", [true, true]), ("old", [true, false]), ("other", [false, false])] {
            assert_eq!(times.map(|since| has_had_text(&file, text, since).unwrap()), expected, "{text}");
        }
    }

    #[test]
    #[ignore = "needs git"]
    fn a_commit_is_unseen_until_the_checkout_was_at_it_or_has_a_newer_shared_one() {
        let directory = tempfile::tempdir().unwrap();
        let (ann, bob) = (directory.path(), &directory.path().join("bob"));
        let run = |clone: &Path, line: &str| {
            let line = format!("-c user.name=test -c user.email=test@example.com {line}");
            git(clone, &line.split(' ').collect::<Vec<_>>()).expect(&line)
        };
        for line in ["init", "commit --allow-empty -m base", "clone . bob", "commit --allow-empty -m deployed"] {
            run(ann, line);
        }

        let deployed = commit(ann);
        let [before, after] =
            [-600, 600].map(|offset| Timestamp::from_second(Timestamp::now().as_second() + offset).unwrap());
        run(ann, "commit --allow-empty --amend -m amended");
        assert_eq!(is_unseen_commit(ann, &format!("{deployed}-dirty"), after), Some(false));
        assert_eq!(is_unseen_commit(bob, &deployed, after), Some(true));
        assert_eq!(is_unseen_commit(bob, &deployed, before), Some(false));

        run(bob, "checkout --orphan own");
        run(bob, "commit --allow-empty -m own");
        run(bob, "push origin own");
        assert_eq!(is_unseen_commit(bob, &deployed, before), Some(true));

        // A CI job fetches only the branch that it deploys.
        run(bob, "remote set-head origin --delete");
        assert_eq!(is_unseen_commit(bob, &deployed, before), Some(false));
    }

    #[test]
    #[ignore = "needs git"]
    fn only_a_complete_checkout_is_known_to_miss_a_commit() {
        let directory = tempfile::tempdir().unwrap();
        let top = directory.path();
        let run = |line: &str| git(top, &line.split(' ').collect::<Vec<_>>()).expect(line);
        run("init");
        let [old, new] = ["old", "new"].map(|message| {
            run(&format!("-c user.name=test -c user.email=test@example.com commit --allow-empty -m {message}"));
            commit(top)
        });
        for contained in [old.as_str(), &format!("{new}-dirty"), ""] {
            assert!(!is_missing_commit(top, contained), "{contained}");
        }

        run("clone --no-local --depth 1 . shallow");
        let shallow = top.join("shallow");
        assert!(!is_missing_commit(&shallow, &old));
        assert!(is_known_ancestor(&shallow, &old, &format!("{new}-dirty")), "its parent");
        assert!(!is_known_ancestor(&shallow, &"1".repeat(40), &new));
        assert_eq!([is_known_ancestor(top, &old, &new), is_known_ancestor(top, &new, &old)], [true, false]);
        assert_eq!(commit_time(&shallow, &new), Some(run("log -1 --format=%ct").parse().unwrap()));

        run(&format!("checkout {old}"));
        assert!(is_missing_commit(top, &new));
        assert!(is_missing_commit(top, &"1".repeat(40)), "a commit that was never fetched");
    }
}
