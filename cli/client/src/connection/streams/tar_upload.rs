//! Sends files of this machine to a `tar` that runs in a container.

use std::{
    fs::{self, File},
    io::{self, BufWriter, Read, Write},
    path::Path,
};

use tokio::sync::mpsc;

use super::remote_command::{QUEUE, RemoteCommand, StreamInput};
use crate::{
    connection::Client,
    error::{CliError, CliResult, ErrorContext, FailureCause},
    os::{self, checkout::Checkout},
};

/// Size of the pieces that are sent.
pub const PART_BYTES: usize = copepod_transport::STREAM_MESSAGE_BYTES;

/// The content of a file in an archive is padded to a multiple of this.
const BLOCK_BYTES: u64 = 512;

/// `path` is that of the command, and `pack` adds what is in `from` to the archive.
pub async fn upload(
    client: &Client,
    path: &str,
    from: &Path,
    pack: impl FnOnce(&mut tar::Builder<BufWriter<StdinWriter>>) -> io::Result<()> + Send + 'static,
) -> CliResult {
    let remote = RemoteCommand::open(client, path).await?;
    let (said, to_say) = mpsc::channel(QUEUE);
    let packing = std::thread::spawn(move || -> io::Result<()> {
        let mut archive = tar::Builder::new(BufWriter::with_capacity(PART_BYTES, StdinWriter(said.clone())));
        archive.follow_symlinks(false);
        // BusyBox's tar does not know sparse files.
        archive.sparse(false);
        let packed = pack(&mut archive).and_then(|()| archive.into_inner()?.flush());
        // Also after a failure, or the command would wait for the rest. It may have seen the archive's end and gone.
        let _ = said.blocking_send(StreamInput::end_of_stdin());
        packed
    });
    let mut errors = Vec::new();
    let code = client.while_running(remote.forward(to_say, io::sink(), &mut errors)).await??;
    ended(code, &errors)?;
    packing.join().map_err(|_| CliError::new("failed to create the archive"))?.context(from.display())
}

/// Adds a file, a symlink, or a directory with all that is in it.
pub fn append(archive: &mut tar::Builder<impl Write>, from: &Path, name: &Path) -> io::Result<()> {
    append_tree(archive, &Checkout::default(), from, name)
}

fn append_tree(
    archive: &mut tar::Builder<impl Write>,
    checkout: &Checkout,
    from: &Path,
    name: &Path,
) -> io::Result<()> {
    let metadata = from.symlink_metadata()?;
    if metadata.is_dir() || metadata.is_symlink() {
        archive.append_path_with_name(from, name)?;
        for entry in metadata.is_dir().then(|| fs::read_dir(from)).transpose()?.into_iter().flatten() {
            let entry = entry?;
            append_tree(archive, checkout, &entry.path(), &name.join(entry.file_name()))?;
        }
        return Ok(());
    }
    if !metadata.is_file() {
        return archive.append_data(&mut special_header(from)?, name, io::empty());
    }

    let file = File::open(from)?;
    let mut header = tar::Header::new_gnu();
    header.set_metadata(&metadata);
    if os::file_mode(&metadata).is_none() {
        // On Windows, tar would make no file executable.
        header.set_mode(checkout.mode(&os::canonical(from)?)?);
    }
    archive.append_data(&mut header, name, io::empty())?;
    write_content(archive.get_mut(), file, metadata.len())
}

/// Returns the header of a FIFO or a device. For these, `append_path_with_name` ignores the name and stores the local path.
fn special_header(path: &Path) -> io::Result<tar::Header> {
    let mut scratch = tar::Builder::new(Vec::new());
    scratch.preserve_absolute(true);
    scratch.append_path(path)?;

    let mut scratch = tar::Archive::new(io::Cursor::new(scratch.into_inner()?));
    let entry = scratch.entries()?.next().ok_or(io::ErrorKind::UnexpectedEof)??;
    Ok(entry.header().clone())
}

/// Writes what follows the header of a file. The builder would copy 8 KiB at a time, whereas this reads directly into the
/// buffer of a `BufWriter`.
fn write_content(archive: &mut impl Write, file: impl Read, n_bytes: u64) -> io::Result<()> {
    if io::copy(&mut file.take(n_bytes), archive)? < n_bytes {
        return Err(io::Error::other("a file became shorter while it was being copied"));
    }

    let n_padding = n_bytes.next_multiple_of(BLOCK_BYTES) - n_bytes;
    archive.write_all(&[0; BLOCK_BYTES as usize][..n_padding as usize])
}

pub fn ended(code: i32, errors: &[u8]) -> CliResult {
    match code {
        0 => Ok(()),
        code => Err(CliError::new(format!(
            "tar failed in the container: {} (exit code {code})",
            String::from_utf8_lossy(errors).trim()
        ))
        // The codes of a shell for a program that it cannot run.
        .caused_by(matches!(code, 126 | 127).then_some(FailureCause::ProgramNotFound))),
    }
}

pub struct StdinWriter(pub mpsc::Sender<StreamInput>);

impl Write for StdinWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // A server closes the connection after a larger message than it accepts.
        let bytes = &bytes[..bytes.len().min(PART_BYTES)];
        self.0.blocking_send(StreamInput::stdin(bytes)).map_err(io::Error::other)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn files_of_any_size_and_name_are_read_back_from_the_archive() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("sub")).unwrap();
        let mut expected = BTreeMap::from([("top".into(), Vec::new()), ("top/sub".into(), Vec::new())]);
        for size in [0, 1, 511, 512, 513, 3 * PART_BYTES + 1] {
            let name = format!("sub/{size}{}", "x".repeat(120));
            let content: Vec<u8> = (0..size).map(|number| (number % 251) as u8).collect();
            fs::write(directory.path().join(&name), &content).unwrap();
            expected.insert(Path::new("top").join(name), content);
        }

        let mut archive = tar::Builder::new(BufWriter::with_capacity(PART_BYTES, Vec::new()));
        append(&mut archive, directory.path(), Path::new("top")).unwrap();
        let archive = archive.into_inner().unwrap().into_inner().unwrap();

        let mut found = BTreeMap::new();
        for entry in tar::Archive::new(archive.as_slice()).entries().unwrap() {
            let mut entry = entry.unwrap();
            let content = found.entry(entry.path().unwrap().into_owned()).or_default();
            entry.read_to_end(content).unwrap();
        }
        assert!(found == expected);
    }

    #[test]
    fn a_special_file_is_stored_under_its_name_in_the_archive() {
        if cfg!(windows) {
            return;
        }

        let mut archive = tar::Builder::new(Vec::new());
        append(&mut archive, Path::new("/dev/null"), Path::new("top/a")).unwrap();

        let mut archive = tar::Archive::new(io::Cursor::new(archive.into_inner().unwrap()));
        let entry = archive.entries().unwrap().next().unwrap().unwrap();
        assert_eq!(entry.path().unwrap(), Path::new("top/a"));
        assert_eq!(entry.header().entry_type(), tar::EntryType::Char);
    }

    #[test]
    fn a_file_that_changes_its_size_does_not_corrupt_the_archive() {
        let mut archive = Vec::new();
        write_content(&mut archive, [7; 600].as_slice(), 3).unwrap();
        assert_eq!(archive, [[7; 3].as_slice(), &[0; 509]].concat());
        assert!(write_content(&mut archive, [7; 2].as_slice(), 3).is_err());
    }
}
