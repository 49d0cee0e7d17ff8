//! `copepod cp`: copies files to and from a container, with the container's own `tar`.

use std::{
    fs::FileTimes,
    io::{self, Read, Write},
    path::{Component, Path, PathBuf},
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use clap::Args;
use copepod_api::percent_encoding::encode;
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::mpsc;

use crate::{
    cluster::targets::pods,
    connection::{
        Client,
        streams::{
            ChunkReader,
            remote_command::{OutputSink, RemoteCommand},
            tar_upload::{self, ended},
        },
    },
    error::{CliError, CliResult, ErrorContext, FailureCause},
    os,
};

/// Pieces of an archive that may wait to be unpacked.
const PIECES_MAX: usize = 16;

/// The size of a write to a file. With the 8 KiB of `Entry::unpack`, writing costs more than receiving.
const WRITE_BYTES: usize = 256 << 10;

#[derive(Args)]
pub struct Cp {
    /// Source: a local path, NAME:PATH or NAMESPACE/NAME:PATH, where NAME is a pod, service or workload
    from: String,
    /// Destination, in the same format as the source
    to: String,
    /// Container name, if the pod has several
    #[arg(long, short)]
    container: Option<String>,
}

/// A path in a pod.
#[derive(Debug, PartialEq, Eq)]
struct PodPath {
    namespace: Option<String>,
    pod: String,
    path: String,
}

/// Parses `pod:path`. `None` for a local path, in which a colon may only follow a slash or a drive.
fn pod_path(text: &str) -> Option<PodPath> {
    let (pod, path) = text.split_once(':').filter(|_| !Path::new(text).is_absolute())?;
    let (namespace, pod) = match pod.split_once('/') {
        Some((namespace, pod)) => (Some(namespace.to_owned()), pod),
        None => (None, pod),
    };
    let is_name = |name: &str| !name.is_empty() && !name.contains(['/', '\\', '.']);
    let is_place = is_name(pod) && namespace.as_deref().is_none_or(is_name);
    is_place.then(|| PodPath { namespace, pod: pod.to_owned(), path: path.to_owned() })
}

pub async fn run(cp: Cp, client: &Client, namespace: &str) -> CliResult {
    let (from, to) = (pod_path(&cp.from), pod_path(&cp.to));
    let Some(remote) = from.as_ref().xor(to.as_ref()) else {
        return Err(CliError::new("one argument must be a local path and the other NAME:PATH"));
    };
    let namespace = remote.namespace.as_deref().unwrap_or(namespace);
    let (pod, default_container) = pods::container(&remote.pod, client, namespace).await?;
    let container = cp.container.or(default_container);

    let exec_path = |command: &[&str], stdin: bool| {
        let mut path =
            client.api::<Pod>(namespace).path(&pod) + &format!("/exec?stdin={stdin}&stdout=true&stderr=true");
        path.extend(command.iter().map(|word| format!("&command={}", encode(word))));
        path.extend(container.iter().map(|container| format!("&container={}", encode(container))));
        path
    };
    let (directory, name) = parent_and_name(&remote.path)?;
    if from.is_some() {
        let path = exec_path(&["tar", "-cf", "-", "-C", &directory, &name], false);
        return download(client, &path, &name, PathBuf::from(&cp.to)).await.map_err(explained);
    }

    let is_directory =
        remote_is_directory(client, &exec_path(&["test", "-d", &remote.path], false)).await.map_err(explained)?;
    let own = Path::new(&cp.from).file_name().map(|name| name.to_string_lossy().into_owned());
    let (directory, name) = match (is_directory, own) {
        (true, Some(own)) => (remote.path.clone(), own),
        _ => (directory, name),
    };
    let path = exec_path(&["tar", "-xmf", "-", "-C", &directory], true);
    upload(client, &path, PathBuf::from(&cp.from), name).await.map_err(explained)
}

/// Many images have no programs besides their own.
fn explained(failure: CliError) -> CliError {
    let is_missing = failure.cause == Some(FailureCause::ProgramNotFound);
    let hint = "`copepod cp` runs `tar` in the container, and `test` to copy files into it; add them to the image, or use \
                -c with another container that mounts the volume";
    if is_missing { failure.hint(hint) } else { failure }
}

fn parent_and_name(path: &str) -> CliResult<(String, String)> {
    let trimmed = path.trim_end_matches('/');
    let (directory, name) = trimmed.rsplit_once('/').unwrap_or((".", trimmed));
    match name {
        "" | "." | ".." => Err(CliError::new(format!("{path:?} does not name a file or directory"))),
        name => Ok((if directory.is_empty() { "/" } else { directory }.to_owned(), name.to_owned())),
    }
}

async fn remote_is_directory(client: &Client, path: &str) -> CliResult<bool> {
    let (_said, to_say) = mpsc::channel(1);
    let code = RemoteCommand::open(client, path).await?.forward(to_say, io::sink(), io::sink()).await?;
    Ok(code == 0)
}

async fn upload(client: &Client, path: &str, from: PathBuf, name: String) -> CliResult {
    let is_directory = std::fs::metadata(&from).context(from.display())?.is_dir();
    // A link to a directory stands for the directory.
    let source = if is_directory { os::canonical(&from).context(from.display())? } else { from.clone() };
    tar_upload::upload(client, path, &from, move |archive| tar_upload::append(archive, &source, name.as_ref())).await
}

async fn download(client: &Client, path: &str, name: &str, to: PathBuf) -> CliResult {
    let about = to.display().to_string();
    let remote = RemoteCommand::open(client, path).await?;
    let (_said, to_say) = mpsc::channel(1);
    let (pieces, received) = std::sync::mpsc::sync_channel(PIECES_MAX);
    let name = name.to_owned();
    let archive = ChunkReader::new(move || Ok(received.recv().ok()));
    let unpacking = std::thread::spawn(move || unpack(archive, &name, &to));
    let mut errors = Vec::new();
    let code = client.while_running(remote.forward(to_say, Pieces(pieces), &mut errors)).await.flatten();
    let unpacked = unpacking.join().map_err(|_| CliError::new("failed to extract the archive"))?;
    ended(code?, &errors)?;
    unpacked.context(about)
}

/// Unpacks the entries below `name` to `to`, or into it if it is a directory. The container's archive is not trusted:
/// nothing is written outside, and links are skipped, as in kubectl.
fn unpack(archive: impl Read, name: &str, to: &Path) -> io::Result<()> {
    let root = if to.is_dir() { to.join(name) } else { to.to_owned() };
    let mut archive = tar::Archive::new(archive);
    let mut buffer = vec![0; WRITE_BYTES];
    for entry in archive.entries()? {
        let mut entry = entry?;
        let path = entry.path()?.into_owned();
        let Ok(rest) = path.strip_prefix(name) else { continue };
        if !rest.components().all(|part| matches!(part, Component::Normal(_))) {
            return Err(io::Error::other(format!(
                "the archive contains a path outside the destination: {}",
                path.display()
            )));
        }
        let target = if rest.as_os_str().is_empty() { root.clone() } else { root.join(rest) };
        let kind = entry.header().entry_type();
        if kind.is_dir() {
            std::fs::create_dir_all(&target)?;
        } else if kind.is_file() {
            if let Some(parent) = target.parent() {
                std::fs::create_dir_all(parent)?;
            }
            write_file(&mut entry, &target, &mut buffer).map_err(|error| {
                io::Error::new(error.kind(), format!("failed to extract {}: {error}", path.display()))
            })?;
        } else {
            eprintln!("skipped {}: not a regular file or directory", path.display());
        }
    }

    // The exit status of `tar` follows the padding, and is lost if nobody reads that.
    io::copy(&mut archive.into_inner(), &mut io::sink()).map(drop)
}

/// Replaces `target` with a complete new file, so that an interruption loses nothing, and nothing is written through a link.
fn write_file(entry: &mut tar::Entry<'_, impl Read>, target: &Path, buffer: &mut [u8]) -> io::Result<()> {
    let directory = target.parent().unwrap_or(target);
    let mut partial = tempfile::Builder::new().prefix("copepod-partial-").tempfile_in(directory)?;
    let mut n_left = entry.size();
    while n_left > 0 {
        let n_bytes = n_left.min(buffer.len() as u64) as usize;
        entry.read_exact(&mut buffer[..n_bytes])?;
        partial.write_all(&buffer[..n_bytes])?;
        n_left -= n_bytes as u64;
    }

    let file = partial.persist(target)?;
    if let Ok(mode) = entry.header().mode() {
        os::set_file_mode(&file, mode & 0o777)?;
    }

    // Some programs take a time of zero for a missing file.
    let age = entry.header().mtime().ok().map(|seconds| Duration::from_secs(seconds.max(1)));
    let Some(modified) = age.and_then(|age| SystemTime::UNIX_EPOCH.checked_add(age)) else { return Ok(()) };
    file.set_times(FileTimes::new().set_accessed(modified).set_modified(modified))
}

struct Pieces(std::sync::mpsc::SyncSender<Bytes>);

impl OutputSink for Pieces {
    fn put(&mut self, data: Bytes) -> io::Result<()> {
        // Blocks until the disk keeps up; nothing else is to be done meanwhile.
        self.0.send(data).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_in_pods_are_told_from_paths_here() {
        let (pod, path) = ("web-1".to_owned(), "/tmp/a:b".to_owned());
        assert_eq!(pod_path("web-1:/tmp/a:b"), Some(PodPath { namespace: None, pod: pod.clone(), path: path.clone() }));
        assert_eq!(pod_path("n/web-1:/tmp/a:b"), Some(PodPath { namespace: Some("n".to_owned()), pod, path }));
        for here in ["file", "./a:b", "/a:b", "../x/y:z", ":x"] {
            assert_eq!(pod_path(here), None, "{here}");
        }
        for on_drive in [r"C:\data", "c:/data"] {
            assert_eq!(pod_path(on_drive).is_none(), cfg!(windows), "{on_drive}");
        }
    }

    #[test]
    fn a_file_is_replaced_with_its_content_time_and_harmless_permissions() {
        let directory = tempfile::tempdir().unwrap();
        let target = directory.path().join("file");
        let linked = directory.path().join("linked");
        std::fs::write(&linked, "old").unwrap();
        std::fs::hard_link(&linked, &target).unwrap();

        let content: Vec<u8> = (0..2 * WRITE_BYTES + 1).map(|number| (number % 251) as u8).collect();
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o4750);
        header.set_mtime(1_000_000);
        let mut archive = tar::Builder::new(Vec::new());
        archive.append_data(&mut header, "a", content.as_slice()).unwrap();
        let archive = archive.into_inner().unwrap();

        unpack(archive.as_slice(), "a", &target).unwrap();
        assert!(std::fs::read(&target).unwrap() == content);
        assert_eq!(std::fs::read(&linked).unwrap(), b"old");
        let metadata = target.metadata().unwrap();
        assert_eq!(metadata.modified().unwrap(), SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000));
        assert_eq!(os::file_mode(&metadata).map(|mode| mode & 0o7777), cfg!(unix).then_some(0o750));

        assert!(unpack(&archive[..content.len()], "a", &target).is_err(), "the archive ends too early");
        assert!(std::fs::read(&target).unwrap() == content, "the earlier file stays");
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 2);
    }

    #[test]
    fn an_archive_cannot_write_outside() {
        let directory = std::env::temp_dir().join(format!("copepod-cp-{}", std::process::id()));
        std::fs::create_dir_all(&directory).unwrap();
        let archive = |path: &str| {
            let mut header = tar::Header::new_gnu();
            header.as_gnu_mut().unwrap().name[..path.len()].copy_from_slice(path.as_bytes());
            header.set_size(1);
            header.set_mode(0o644);
            header.set_cksum();
            let mut builder = tar::Builder::new(Vec::new());
            builder.append(&header, b"x".as_slice()).unwrap();
            builder.into_inner().unwrap()
        };
        assert!(unpack(archive("a/../../escaped").as_slice(), "a", &directory).is_err());
        assert!(!directory.with_file_name("escaped").exists());
        unpack(archive("a/b/c").as_slice(), "a", &directory).unwrap();
        assert_eq!(std::fs::read(directory.join("a/b/c")).unwrap(), b"x");
        std::fs::remove_dir_all(directory).unwrap();
    }
}
