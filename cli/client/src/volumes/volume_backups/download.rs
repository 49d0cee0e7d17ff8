//! Downloads one file or directory of a backup.
//!
//! Containers chose the names in the archive. So links are skipped, as in `copepod cp`, and nothing is overwritten.

use std::{
    fs,
    io::{self, IsTerminal, Read, Write},
    path::{Component, Path, PathBuf},
};

use copepod_api::backups::{VolumeBackupQuery, VolumeBackupRoute};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use crate::{
    connection::{Client, ResponseReader, streams::ChunkReader},
    error::{CliError, CliResult, ErrorContext, refused_by_endpoint},
    os::{create_directory, stop_on_signal},
    output::{counted, plain, with_progress},
};

const CUT_OFF: &str = "the download was cut off: the connection broke, or the leader could not read the backup";

/// Writes the tar archive to standard output.
pub async fn download_to_stdout(client: &Client, query: &VolumeBackupQuery) -> CliResult {
    if io::stdout().is_terminal() {
        return Err(CliError::new("refusing to write a tar archive to a terminal").hint("redirect or pipe the output"));
    }

    let mut archive = blocking_body(open(client, query).await?, CancellationToken::new());
    let copying = tokio::task::spawn_blocking(move || {
        let mut out = io::stdout().lock();
        io::copy(&mut archive, &mut out).and_then(|_| out.flush())
    });
    copying.await.context("internal error")?.context("the archive is incomplete")
}

/// Creates the file or directory in `directory`, and returns its path. It gets its name only when it is complete.
/// If symlinks were skipped, the other files are kept and the result is an error.
pub async fn download_to_directory(client: &Client, query: &VolumeBackupQuery, directory: &Path) -> CliResult<PathBuf> {
    let names = query.path_names();
    let name = names.last().copied().unwrap_or(&query.claim);
    let target = below(directory, Path::new(name)).context("invalid --path")?;
    check_is_free(&target)?;

    // Ctrl-C must not end the process before the incomplete files are removed.
    let archive = blocking_body(open(client, query).await?, stop_on_signal());
    fs::create_dir_all(directory).context(directory.display())?;
    let staging = tempfile::TempDir::with_prefix_in(".copepod-restore-", directory).context(directory.display())?;

    let selected = PathBuf::from(names.join("/"));
    let root = staging.path().join("files");
    let unpacking =
        tokio::task::spawn_blocking(move || unpack(archive, &selected, &root).map(|n_links| (root, n_links)));
    let unpacked = with_progress(|| format!("downloading {name}"), unpacking).await.context("internal error")?;
    let (root, n_links) = unpacked.map_err(|error| copepod_api::error_chain(&error)).context("nothing was restored")?;

    check_is_free(&target)?;
    fs::rename(root, &target).context(target.display())?;
    if n_links > 0 {
        let links = counted::<usize>(n_links, "symlink");
        return Err(CliError::new(format!("{} was written without {links}", target.display()))
            .hint("use --tar to download symlinks too"));
    }
    Ok(target)
}

async fn open(client: &Client, query: &VolumeBackupQuery) -> CliResult<ResponseReader> {
    let response = client.stream(&query.url(VolumeBackupRoute::Archive), "*/*").await?;
    response.map_err(|status| refused_by_endpoint(&status))
}

fn check_is_free(target: &Path) -> CliResult {
    if target.symlink_metadata().is_err() {
        return Ok(());
    }
    Err(CliError::new(format!("{} already exists", target.display())).hint("move it away, or use another directory"))
}

/// Unpacks the archive so that its path `selected` becomes `root`. Returns the number of skipped symlinks.
fn unpack(archive: impl Read, selected: &Path, root: &Path) -> io::Result<usize> {
    // The volume's root has no entry.
    if selected.as_os_str().is_empty() {
        fs::create_dir(root)?;
    }

    let mut archive = tar::Archive::new(archive);
    // Two names may be the same file on a file system that ignores case.
    archive.set_overwrite(false);
    let mut n_links = 0;
    for entry in archive.entries()? {
        let mut entry = entry?;
        let path = entry.path()?.into_owned();
        let target = below(root, path.strip_prefix(selected).map_err(io::Error::other)?)?;

        let kind = entry.header().entry_type();
        if kind.is_dir() {
            // A private directory stays private, but its owner has to be able to fill it.
            create_directory(&target, (entry.header().mode()? & 0o777) | 0o700)?;
        } else if kind.is_file() {
            entry.unpack(&target)?;
        } else {
            n_links += usize::from(kind.is_symlink());
            eprintln!("skipped {}: not a regular file or directory", plain(&path.to_string_lossy()));
        }
    }

    // The end marker has two blocks, of which the first has been read.
    if io::copy(&mut archive.into_inner(), &mut io::sink())? == 0 {
        return Err(io::Error::other(CUT_OFF));
    }
    if !root.try_exists()? {
        return Err(io::Error::other("only --tar restores symlinks and named pipes"));
    }
    Ok(n_links)
}

/// Joins the paths, and fails if the result could be outside `root`.
fn below(root: &Path, relative: &Path) -> io::Result<PathBuf> {
    if cfg!(windows) && relative.iter().any(|name| is_special_on_windows(&name.to_string_lossy())) {
        return Err(io::Error::other(format!("Windows does not allow the name {}; use --tar", relative.display())));
    }
    if !relative.components().all(|part| matches!(part, Component::Normal(_))) {
        return Err(io::Error::other(format!("the path {} cannot be created in the destination", relative.display())));
    }
    Ok(root.components().chain(relative.components()).collect())
}

/// Returns whether Windows would read a name as a drive, a stream or a device, or would trim it to another name.
fn is_special_on_windows(name: &str) -> bool {
    let stem = name.split('.').next().unwrap_or_default().trim_end_matches(' ').to_ascii_uppercase();
    let port = stem.strip_prefix("COM").or(stem.strip_prefix("LPT"));
    let is_device = ["CON", "CONIN$", "CONOUT$", "PRN", "AUX", "NUL"].contains(&stem.as_str())
        || port.is_some_and(|number| number.parse::<char>().is_ok_and(char::is_numeric));

    is_device || name.contains(':') || name.ends_with(['.', ' '])
}

/// Returns a response body for a thread that may block.
fn blocking_body(mut response: ResponseReader, stop: CancellationToken) -> impl Read {
    let runtime = Handle::current();
    ChunkReader::new(move || {
        let next = runtime.block_on(stop.run_until_cancelled(response.chunk()));
        match next.ok_or_else(|| io::Error::other("interrupted"))? {
            None if response.is_broken => Err(io::Error::other(CUT_OFF)),
            chunk => Ok(chunk),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn archive_of(path: &str) -> Vec<u8> {
        let mut header = tar::Header::new_gnu();
        header.as_gnu_mut().unwrap().name[..path.len()].copy_from_slice(path.as_bytes());
        header.set_size(1);
        header.set_mode(0o644);
        header.set_cksum();

        let mut builder = tar::Builder::new(Vec::new());
        builder.append(&header, b"x".as_slice()).unwrap();
        builder.into_inner().unwrap()
    }

    #[test]
    fn only_a_complete_archive_that_stays_in_its_destination_is_unpacked() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let archive = archive_of("a/b");

        unpack(&archive[..], Path::new("a/b"), &path("complete")).unwrap();
        assert_eq!(fs::read(path("complete")).unwrap(), b"x");
        assert!(unpack(&archive[..1024], Path::new("a/b"), &path("cut")).is_err());
        assert!(unpack(&archive_of("../escaped")[..], Path::new(""), &path("root")).is_err());
        assert!(!path("escaped").exists());
    }

    #[test]
    fn a_skipped_symlink_is_counted_but_a_named_pipe_is_not() {
        let mut builder = tar::Builder::new(Vec::new());
        for (name, kind) in [("current", tar::EntryType::Symlink), ("pipe", tar::EntryType::Fifo)] {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(kind);
            header.set_size(0);
            builder.append_data(&mut header, name, io::empty()).unwrap();
        }

        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("files");
        assert_eq!(unpack(&builder.into_inner().unwrap()[..], Path::new(""), &root).unwrap(), 1);
        assert_eq!(fs::read_dir(root).unwrap().count(), 0);
    }

    #[test]
    fn devices_streams_and_trimmed_names_are_special_on_windows() {
        for name in ["nul", "aux.tar.gz", "COM1", "con .txt", "c:", "a:b", "a.", ".. "] {
            assert!(is_special_on_windows(name), "{name}");
        }
        for name in ["null", "com", "com10", ".con", "a b.txt"] {
            assert!(!is_special_on_windows(name), "{name}");
        }
    }

    #[test]
    #[cfg(unix)]
    fn a_private_directory_stays_private() {
        use std::os::unix::fs::MetadataExt;

        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Directory);
        header.set_size(0);
        header.set_mode(0o500);
        let mut builder = tar::Builder::new(Vec::new());
        builder.append_data(&mut header, "keys", io::empty()).unwrap();

        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("keys");
        unpack(&builder.into_inner().unwrap()[..], Path::new("keys"), &root).unwrap();
        assert_eq!(root.metadata().unwrap().mode() & 0o777, 0o700);
    }
}
