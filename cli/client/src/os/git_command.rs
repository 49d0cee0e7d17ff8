//! Runs the `git` command, which alone knows all rules for ignoring files.

use std::{
    collections::BTreeSet,
    io::{Seek, Write},
    path::Path,
    process::{Command, Output, Stdio},
};

use copepod_compose::with_slashes;

/// Returns those of the paths below `top` that Git ignores, or would ignore if they existed and were untracked.
pub fn ignored(top: &Path, paths: &[&str]) -> Option<BTreeSet<String>> {
    let found = ignored_bytes(top, paths)?;
    Some(found.iter().map(|path| String::from_utf8_lossy(path).into_owned()).collect())
}

/// As `ignored`, for paths in any encoding.
pub fn ignored_bytes(top: &Path, paths: &[impl AsRef<[u8]>]) -> Option<BTreeSet<Vec<u8>>> {
    let directory = top.ancestors().find(|directory| directory.is_dir())?;
    let prefix = with_slashes(&top.strip_prefix(directory).ok()?.join(""));
    let prefix = if prefix.is_empty() { "./".to_owned() } else { format!("./{}/", prefix.trim_end_matches('/')) };

    let mut input = Vec::new();
    for path in paths {
        input.extend_from_slice(prefix.as_bytes());
        input.extend_from_slice(path.as_ref());
        input.push(0);
    }

    // The status 1 means that no path is ignored.
    let output = run(directory, &["check-ignore", "-z", "--stdin", "--no-index"], input_of(input)?)?;
    let listed = matches!(output.status.code(), Some(0 | 1)).then_some(output.stdout)?;
    let found = listed.split(|byte| *byte == 0).filter_map(|path| path.strip_prefix(prefix.as_bytes()));
    Some(found.map(<[u8]>::to_vec).collect())
}

/// Returns whether Git ignores a new file in a directory. The directory does not have to be readable.
pub fn ignores_content(directory: &Path) -> bool {
    let (Some(parent), Some(name)) = (directory.parent(), directory.file_name()) else { return false };
    ignored(parent, &[&format!("{}/file", name.display())]).is_some_and(|paths| !paths.is_empty())
}

/// Returns the output of a Git command that succeeds.
pub fn git(directory: &Path, words: &[&str]) -> Option<String> {
    git_with_input(directory, words, Stdio::null())
}

pub fn input_of(content: impl AsRef<[u8]>) -> Option<Stdio> {
    let mut file = tempfile::tempfile().ok()?;
    file.write_all(content.as_ref()).ok()?;
    file.rewind().ok()?;
    Some(file.into())
}

pub fn git_with_input(directory: &Path, words: &[&str], input: Stdio) -> Option<String> {
    let output = run(directory, words, input).filter(|output| output.status.success())?;
    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn run(directory: &Path, words: &[&str], input: Stdio) -> Option<Output> {
    let mut command = Command::new("git");
    command.args(["--no-optional-locks", "-c", "core.fsmonitor=false", "-C"]).arg(directory).args(words);
    command.env("GIT_NO_LAZY_FETCH", "1").stdin(input).output().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs git"]
    fn missing_files_can_be_ignored() {
        let directory = tempfile::tempdir().unwrap();
        let top = directory.path();
        git(top, &["init"]).unwrap();
        std::fs::write(top.join(".gitignore"), "/clone/\n*.json").unwrap();

        for (mount, expected) in [("", "a/b.json"), ("data", "a/b.json"), ("clone", ":c a/b.json")] {
            let found = ignored(&top.join(mount), &["a/b.json", ":c"]).unwrap();
            assert_eq!(Vec::from_iter(found).join(" "), expected, "{mount}");
        }
    }
}
