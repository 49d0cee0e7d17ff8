//! Sources of manifests: files, directories, standard input, URLs, and the output of kustomize.

use std::{
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use clap::Args;
use copepod_api::decode_text;
use copepod_project::{
    compose::{ProjectInput, inputs::FileChoice},
    manifest::{ManifestText, short},
    paths::{SourcePath, SourcePaths, is_manifest},
};

use super::{
    compose::{self, ComposeOptions},
    download,
};
use crate::{
    error::{CliError, CliResult, ErrorContext},
    os::limited_input,
};

/// Programs that build a kustomization, in the order in which they are tried.
const BUILDERS: [&[&str]; 2] = [&["kustomize", "build"], &["kubectl", "kustomize"]];

#[derive(Args, Default)]
pub struct ManifestSources {
    /// Manifest, Compose file, directory of .yaml, .yml and .json files, HTTP(S) URL, or - for standard input; can be
    /// repeated or comma-separated
    #[arg(long = "filename", short = 'f', value_name = "FILE")]
    files: Vec<String>,
    /// Read directories recursively
    #[arg(long, short = 'R')]
    recursive: bool,
    /// Kustomization directory to build. Requires kustomize or kubectl on this machine
    #[arg(long, short = 'k', value_name = "DIRECTORY")]
    kustomize: Vec<PathBuf>,
    #[command(flatten)]
    pub compose: ComposeOptions,
    /// The Compose files of a working directory without a main file, which are read instead of the directory.
    #[arg(skip)]
    candidates: Vec<PathBuf>,
}

impl ManifestSources {
    pub fn working_directory() -> ManifestSources {
        ManifestSources { files: vec![".".to_owned()], ..ManifestSources::default() }
    }

    /// Returns the Compose project of the working directory, with the profiles of a service enabled.
    pub fn for_service(service: &str) -> ManifestSources {
        let compose =
            ComposeOptions { profiles: vec![copepod_compose::profiles_of(service)], ..ComposeOptions::default() };
        ManifestSources { compose, ..ManifestSources::working_directory() }
    }

    /// Selects the working directory if there is no source, and it has a Compose file.
    pub fn default_to_compose_file(&mut self) -> CliResult {
        if !self.is_empty() {
            return Ok(());
        }
        if self.compose.files_of(Path::new(".")).is_empty() {
            self.candidates = compose::all_files_in(Path::new("."));
            if self.candidates.is_empty() {
                return Err(CliError::new("there is no Compose file in the working directory")
                    .hint("specify manifests with -f FILE or -k DIRECTORY"));
            }
        }

        self.files.push(".".to_owned());
        Ok(())
    }

    pub fn is_empty(&self) -> bool {
        self.files.is_empty() && self.kustomize.is_empty()
    }

    pub fn paths(&self) -> SourcePaths {
        let files = self.files.iter().flat_map(|it| parts(it)).map(Path::new);
        let all: Vec<&Path> = files.chain(self.kustomize.iter().map(PathBuf::as_path)).collect();

        let local = all.iter().copied().find(|path| path.exists());
        let directory = local.and_then(|path| if path.is_dir() { Some(path) } else { path.parent() });
        SourcePaths {
            paths: all.into_iter().map(source_path).collect(),
            is_recursive: self.recursive,
            directory: directory.map(|directory| Path::new(".").join(directory)),
        }
    }

    pub async fn read(&self) -> CliResult<Vec<ManifestText>> {
        if !self.candidates.is_empty() {
            return self.candidates.iter().map(|path| read_file(path)).collect();
        }

        let mut texts = Vec::new();
        for file in self.files.iter().flat_map(|file| parts(file)) {
            if file == "-" {
                let bytes = limited_input::read(std::io::stdin(), limited_input::MANIFEST_BYTES_MAX)
                    .context("standard input")?;
                texts.push(text(file, bytes)?);
            } else if download::is_address(file) {
                texts.push(text(file, download::read(file, limited_input::MANIFEST_BYTES_MAX).await?)?);
            } else {
                self.read_path(Path::new(file), &mut texts)?;
            }
        }
        for directory in &self.kustomize {
            texts.push(build(directory)?);
        }
        Ok(texts)
    }

    /// Returns the project of these Compose files, which `read` has returned.
    pub(super) fn project_of(&self, texts: &[ManifestText]) -> CliResult<ProjectInput> {
        let specified: Vec<&str> = self.files.iter().flat_map(|file| parts(file)).collect();
        let names = texts.iter().map(|text| text.name.clone());
        let found: Vec<String> = names.filter(|name| !specified.contains(&name.as_str())).collect();
        let mut directories = specified.iter().map(Path::new).filter(|path| path.is_dir());

        self.compose.check_git(texts)?;
        let mut project = self.compose.project_of(texts)?;
        match directories.find_map(|directory| self.compose.list_source(directory, &texts[0])) {
            Some(FileChoice::Specified) => return Ok(project),
            source if found.len() == texts.len() => project.file_choice = source.unwrap_or(FileChoice::Directory),
            _ => (),
        }
        project.found_files = found;
        project.needs_release = !self.candidates.is_empty();
        Ok(project)
    }

    fn read_path(&self, path: &Path, texts: &mut Vec<ManifestText>) -> CliResult {
        if !path.is_dir() {
            return read_file(path).map(|text| texts.push(text));
        }
        // What else lies in a Compose project belongs to its programs.
        let project = self.compose.files_of(path);
        if !project.is_empty() {
            compose::warn_of_manifests(path);
            return project.iter().try_for_each(|file| read_file(file).map(|text| texts.push(text)));
        }
        let entries = fs::read_dir(path).context(path.display())?;
        let mut entries = entries.collect::<Result<Vec<_>, _>>().context(path.display())?;
        entries.sort_by_key(fs::DirEntry::path);
        for entry in entries {
            let path = entry.path();
            // A symbolic link to a parent directory would recurse forever.
            let is_below = self.recursive && entry.file_type().is_ok_and(|of| of.is_dir());
            if is_below || (is_manifest(&path) && !path.is_dir()) {
                self.read_path(&path, texts)?;
            }
        }
        Ok(())
    }
}

/// Returns the first Compose file among values of `-f`. Pipes are not examined, because they can be read only once.
pub fn find_compose_file(files: &[&str], recursive: bool) -> Option<String> {
    let sources = ManifestSources { recursive, ..ManifestSources::default() };
    let mut texts = Vec::new();

    for path in files.iter().copied().flat_map(parts).map(Path::new) {
        if path.is_file() || path.is_dir() {
            // The command that uses an unreadable file reports it.
            let _ = sources.read_path(path, &mut texts);
        }
    }
    texts.into_iter().find(|file| copepod_compose::is_compose(&file.text)).map(|file| file.name)
}

pub fn read_file(path: &Path) -> CliResult<ManifestText> {
    let bytes = limited_input::read_file(path, limited_input::MANIFEST_BYTES_MAX).context(path.display())?;
    text(&path.display().to_string(), bytes)
}

fn source_path(path: &Path) -> SourcePath {
    let written = path.to_string_lossy();
    if let Some((_, address)) = written.split_once("://") {
        // An address may have a password or a token in it.
        let without_query = address.split(['?', '#']).next().unwrap_or_default();
        return SourcePath::Other(without_query.rsplit('@').next().unwrap_or_default().to_owned());
    }

    match lasting_name(path) {
        Some(name) if path.is_dir() => SourcePath::Directory(name),
        Some(name) if path.is_file() => SourcePath::File(name),
        name => SourcePath::Other(name.unwrap_or_else(|| written.into_owned())),
    }
}

/// A path that is the same in each checkout of a Git repository: from the repository's own directory on.
fn lasting_name(path: &Path) -> Option<String> {
    let path = crate::os::canonical(path).ok()?;
    let repository = path.ancestors().find(|directory| directory.join(".git").exists());
    let within = repository.and_then(Path::parent).and_then(|above| path.strip_prefix(above).ok());
    Some(copepod_compose::with_slashes(within.unwrap_or(&path)))
}

/// Splits `a.yaml,b.yaml` into two files, unless there is a file of that name.
fn parts(file: &str) -> Vec<&str> {
    if download::is_address(file) || Path::new(file).exists() { vec![file] } else { file.split(',').collect() }
}

fn build(directory: &Path) -> CliResult<ManifestText> {
    for builder in BUILDERS {
        let mut command = Command::new(builder[0]);
        command.args(&builder[1..]).arg(directory).stdin(Stdio::null()).stderr(Stdio::piped());
        let output = match limited_input::command_output(&mut command, limited_input::MANIFEST_BYTES_MAX) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            output => output.context(builder.join(" "))?,
        };
        if !output.status.success() {
            let told = String::from_utf8_lossy(&output.stderr);
            return Err(CliError::new(format!("{} {}: {}", builder.join(" "), directory.display(), told.trim())));
        }
        return text(&format!("{} (built)", directory.display()), output.stdout);
    }
    Err(CliError::new("-k requires kustomize or kubectl, and neither is installed").hint(format!(
        "install one of them, or build on another machine: kustomize build {} | copepod apply -f -",
        directory.display()
    )))
}

/// Decodes a manifest or an env file.
pub fn text(name: &str, bytes: Vec<u8>) -> CliResult<ManifestText> {
    let text = decode_text(&bytes).map_err(|invalid| {
        let (number, line) = invalid.line();
        CliError::new(format!("{name}:{number}: invalid {}: {:?}", invalid.encoding(), short(line.trim())))
            .hint(format!("save the file as UTF-8, or convert it: iconv -f WINDOWS-1252 -t UTF-8 {name}"))
    })?;

    // Neither format allows zero bytes, and a parser may take one for the end of the file.
    if text.contains('\0') {
        return Err(CliError::new(format!("{name}: the file contains zero bytes")).hint("save the file as UTF-8"));
    }
    Ok(ManifestText { name: name.to_owned(), text: text.into_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_are_read_as_deep_as_asked() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name);
        fs::create_dir_all(at("sub/deep.yaml")).unwrap();
        #[cfg(unix)]
        std::os::unix::fs::symlink("..", at("sub/up")).unwrap();
        for name in ["b.yaml", "a.json", "readme.md", "sub/c.yml", "sub/deep.yaml/d.yaml"] {
            fs::write(at(name), name).unwrap();
        }
        let read = |recursive| {
            let sources = ManifestSources { recursive, ..ManifestSources::default() };
            let mut texts = Vec::new();
            sources.read_path(directory.path(), &mut texts).unwrap();
            texts.into_iter().map(|text| text.text).collect::<Vec<_>>()
        };
        assert_eq!(read(false), ["a.json", "b.yaml"]);
        assert_eq!(read(true), ["a.json", "b.yaml", "sub/c.yml", "sub/deep.yaml/d.yaml"]);

        let comma = at("a,b.yaml").display().to_string();
        assert_eq!(parts(&comma).len(), 2);
        fs::write(&comma, "").unwrap();
        assert_eq!(parts(&comma), [&comma]);
    }

    #[test]
    fn a_directory_is_the_same_set_in_every_checkout() {
        let top = tempfile::tempdir().unwrap();
        for directory in ["a/shop/.git", "a/shop/k8s", "b/shop/.git", "b/shop/k8s"] {
            fs::create_dir_all(top.path().join(directory)).unwrap();
        }
        fs::write(top.path().join("a/shop/k8s/web.yaml"), "").unwrap();
        let set = |path: &str, recursive, also_file| {
            let files = vec![top.path().join(path).display().to_string()];
            ManifestSources { files, recursive, ..ManifestSources::default() }
                .paths()
                .apply_set(None, also_file, "prod")
                .unwrap_or_default()
        };
        assert_eq!([set("a/shop/k8s", false, false), set("b/shop/k8s/", false, false)], ["prod:shop/k8s"; 2]);
        assert_eq!(set("a/shop/k8s", true, false), "prod:shop/k8s/**");
        assert_eq!(
            [false, true].map(|prunes| set("a/shop/k8s/web.yaml", false, prunes)),
            ["", "prod:shop/k8s/web.yaml"]
        );
        let files = vec!["https://ada:secret@example.org/a.yaml?token=secret".to_owned()];
        assert_eq!(ManifestSources { files, ..ManifestSources::default() }.paths().name(), "example.org/a.yaml");
    }

    #[test]
    fn texts_are_known_by_their_first_bytes() {
        let read = |bytes: Vec<u8>| text("x.yaml", bytes).map(|text| text.text);
        let little = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
        let big = |text: &str| text.encode_utf16().flat_map(u16::to_be_bytes).collect::<Vec<u8>>();
        for bytes in [b"a: \xc3\xbc".to_vec(), little("\u{feff}a: ü"), big("\u{feff}a: ü")] {
            assert_eq!(read(bytes).unwrap(), "a: ü");
        }
        assert_eq!(read(big("a: b")).unwrap_err().message, "x.yaml: the file contains zero bytes");
        let failure = read(b"a: b\nname: M\xfcller\n".to_vec()).unwrap_err();
        assert_eq!(failure.message, "x.yaml:2: invalid UTF-8: \"name: M\u{fffd}ller\"");
    }
}
