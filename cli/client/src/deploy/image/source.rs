//! Where the image of a push comes from: a file, Docker, Podman, Buildah, or the store of this machine.

use std::{
    fs,
    io::{self, BufReader, Read},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use clap::ValueEnum;
use copepod_oci::{BlobStore, ImageError, NamedImages, Reference, StoredImage};

use crate::error::{CliError, CliResult, ErrorContext};

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ImageSource {
    Docker,
    Podman,
    Buildah,
    /// Images from `copepod image build` and `copepod image import`
    Store,
}

/// A temporary store, in which an archive is taken apart. It is removed when it is dropped.
pub struct ImageStagingDirectory(pub PathBuf);

impl ImageStagingDirectory {
    pub fn create() -> CliResult<ImageStagingDirectory> {
        let path = tempfile::Builder::new().prefix("copepod-push-").tempdir().context("a temporary directory")?.keep();
        let directory = ImageStagingDirectory(path);
        copepod_base::os::create_dir_all(&directory.store(), 0o700).context(directory.0.display())?;
        Ok(directory)
    }

    /// Only the user may enter it.
    pub fn store(&self) -> PathBuf {
        self.0.join("store")
    }
}

impl Drop for ImageStagingDirectory {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Finds an image in the store of this machine's nodes. The error says why it is not there.
pub type LocalImages = Box<dyn Fn(&Reference) -> Result<(BlobStore, StoredImage), String> + Send>;

/// What to look for, and where.
pub struct ImageLookup {
    pub image: String,
    pub from: Option<ImageSource>,
    pub name: Option<String>,
    pub local_store: Option<LocalImages>,
    pub staging: BlobStore,
}

/// The images that were found with their names, and the store that has their blobs.
pub type FoundImages = (BlobStore, NamedImages);

impl ImageLookup {
    /// Whether `image` is a file or an OCI layout. A plain directory that is called like the image is neither.
    pub fn is_file(image: &str) -> bool {
        let path = Path::new(image);
        image == "-"
            || image.starts_with(['/', '.'])
            || path.is_absolute()
            || path.is_file() && image.contains('.')
            || path.join("index.json").exists()
    }

    pub fn find(self) -> CliResult<FoundImages> {
        let (image, name) = (self.image.as_str(), self.name.as_deref());
        if self.from.is_none() && ImageLookup::is_file(image) {
            let imported = match image {
                "-" => self.staging.import_from(&mut io::stdin().lock(), "standard input", name),
                path => self.staging.import(Path::new(path), name),
            };
            return self.staged(imported);
        }
        let wanted: Reference = image.parse().context("IMAGE")?;
        let name: Reference = name.unwrap_or(image).parse().context("--name")?;
        let mut reasons = Vec::new();
        for source in
            ImageSource::value_variants().iter().filter(|source| self.from.is_none_or(|from| from == **source))
        {
            let found = match source {
                ImageSource::Docker => self.saved_by("docker", &name)?,
                ImageSource::Podman => self.saved_by("podman", &name)?,
                ImageSource::Buildah => self.saved_by("buildah", &name)?,
                ImageSource::Store => self.in_store(&wanted, &name),
            };
            match found {
                Ok(found) => return Ok(found),
                Err(reason) => reasons.push(reason),
            }
        }
        Err(CliError::new(format!("no file or image named {image} found:\n  {}", reasons.join("\n  "))))
    }

    fn staged(&self, imported: Result<NamedImages, ImageError>) -> CliResult<FoundImages> {
        Ok((self.staging.clone(), imported.map_err(|error| CliError::new(error.to_string()))?))
    }

    /// The inner error says why the program has no such image. The outer one is a fault of the image, which ends the search.
    fn saved_by(&self, program: &str, name: &Reference) -> CliResult<Result<FoundImages, String>> {
        // Without a tag, Docker would save every tag of the name.
        let is_tagged = self.image.rsplit('/').next().is_some_and(|last| last.contains(':'));
        let image = format!("{}{}", self.image, if is_tagged { "" } else { ":latest" });
        let complaints = self.staging.dir().join("complaints");
        let errors = fs::File::create(&complaints).context(complaints.display())?;
        let mut command = Command::new(program);
        match program {
            "buildah" => command.args(["push", "--quiet", &image, "docker-archive:/dev/stdout"]),
            _ => command.args(["save", &image]),
        };
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(errors);
        let mut child = match command.spawn() {
            Ok(child) => child,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Err(format!("{program} is not installed")));
            }
            Err(error) => return Ok(Err(format!("{program}: {error}"))),
        };
        let Some(output) = child.stdout.take() else {
            return Ok(Err(format!("failed to read the output of {program}")));
        };
        let mut output = BufReader::with_capacity(128 << 10, output);
        let imported = self.staging.import_from(&mut output, &format!("{program}'s {image}"), Some(&name.to_string()));
        // The program fails if nobody reads its last bytes.
        let _ = io::copy(&mut output.by_ref(), &mut io::sink());
        let status = child.wait().context(program)?;
        if !status.success() {
            let said = fs::read_to_string(&complaints).unwrap_or_default();
            return Ok(Err(format!("{program} save ({status}): {}", said.trim())));
        }
        self.staged(imported).map(Ok)
    }

    fn in_store(&self, wanted: &Reference, name: &Reference) -> Result<FoundImages, String> {
        let find = self.local_store.as_ref().ok_or("this machine has no image store")?;
        let (store, image) = find(wanted)?;
        Ok((store, vec![(name.clone(), image)]))
    }
}
