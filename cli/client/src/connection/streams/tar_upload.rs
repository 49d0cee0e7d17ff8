//! Sends files of this machine to a `tar` that runs in a container.

use std::{
    fs::{self, File},
    io::{self, BufWriter, Write},
    path::Path,
};

use bytes::Bytes;
use tokio::sync::mpsc;

use super::remote_command::{QUEUE, RemoteCommand, StreamInput};
use crate::{
    connection::Client,
    error::{CliError, CliResult, ErrorContext, FailureCause},
    os::{self, checkout::Checkout},
};

/// Size of the pieces that are sent.
pub const PART_BYTES: usize = copepod_transport::STREAM_MESSAGE_BYTES;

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
        let _ = said.blocking_send(StreamInput::StdinEnds);
        packed
    });
    let mut errors = Vec::new();
    let code = client.while_running(remote.forward(to_say, io::sink(), &mut errors)).await??;
    ended(code, &errors)?;
    packing.join().map_err(|_| CliError::new("failed to create the archive"))?.context(from.display())
}

/// Adds a file, a symlink, or a directory with all that is in it.
pub fn append(archive: &mut tar::Builder<impl Write>, from: &Path, name: &Path) -> io::Result<()> {
    let metadata = from.symlink_metadata()?;
    match os::file_mode(&metadata) {
        Some(_) if metadata.is_dir() => archive.append_dir_all(name, from),
        Some(_) => archive.append_path_with_name(from, name),
        None => append_with_modes(archive, &Checkout::default(), from, name),
    }
}

/// On Windows, tar would make no file executable.
fn append_with_modes(
    archive: &mut tar::Builder<impl Write>,
    checkout: &Checkout,
    from: &Path,
    name: &Path,
) -> io::Result<()> {
    let metadata = from.symlink_metadata()?;
    if !metadata.is_file() {
        archive.append_path_with_name(from, name)?;
        for entry in metadata.is_dir().then(|| fs::read_dir(from)).transpose()?.into_iter().flatten() {
            let entry = entry?;
            append_with_modes(archive, checkout, &entry.path(), &name.join(entry.file_name()))?;
        }
        return Ok(());
    }
    let mut header = tar::Header::new_gnu();
    header.set_metadata(&metadata);
    header.set_mode(checkout.mode(&os::canonical(from)?)?);
    archive.append_data(&mut header, name, File::open(from)?)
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
        self.0.blocking_send(StreamInput::Stdin(Bytes::copy_from_slice(bytes))).map_err(io::Error::other)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
