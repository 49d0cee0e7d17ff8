//! Reads files and pipes into memory up to a limit, so that a wrong path or an endless pipe fails quickly.

use std::{
    fs::File,
    io::{self, BufRead, Read},
    path::Path,
    process::{Command, Output, Stdio},
    thread,
};

use copepod_api::{decode::DecodeLimits, decode_text};

/// The limit for manifests. The largest bundles in use have about 10 MB.
pub const MANIFEST_BYTES_MAX: usize = 256 << 20;

/// The limit for settings, variables, certificates and passwords.
pub const TEXT_BYTES_MAX: usize = 16 << 20;

/// The limit for the answer to a prompt, including its line ending.
const ANSWER_BYTES_MAX: usize = 4 << 10;

pub fn read(source: impl Read, limit: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(limit as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > limit {
        return Err(too_large(limit));
    }
    Ok(bytes)
}

pub fn read_file(path: impl AsRef<Path>, limit: usize) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    if file.metadata().is_ok_and(|metadata| metadata.len() > limit as u64) {
        return Err(too_large(limit));
    }
    read(file, limit)
}

/// Reads text of at most `TEXT_BYTES_MAX`, without its byte order mark.
pub fn read_text(source: impl Read) -> io::Result<String> {
    Ok(decode_text(&read(source, TEXT_BYTES_MAX)?)?.into_owned())
}

pub fn read_text_file(path: impl AsRef<Path>) -> io::Result<String> {
    read_text(File::open(path)?)
}

/// Reads a kubeconfig up to the size that its decoder accepts.
pub fn read_kubeconfig(path: &Path) -> io::Result<String> {
    Ok(decode_text(&read_file(path, DecodeLimits::default().bytes)?)?.into_owned())
}

/// Reads one line with its line ending. The result is empty at the end of the input.
pub fn read_answer(source: impl BufRead) -> io::Result<String> {
    let mut line = Vec::new();
    if source.take(ANSWER_BYTES_MAX as u64 + 1).read_until(b'\n', &mut line)? > ANSWER_BYTES_MAX {
        return Err(too_large(ANSWER_BYTES_MAX));
    }
    Ok(decode_text(&line)?.into_owned())
}

/// Runs a command, and kills it if its standard output exceeds the limit. Standard error is collected if it is piped.
pub fn command_output(command: &mut Command, limit: usize) -> io::Result<Output> {
    let mut child = command.stdout(Stdio::piped()).spawn()?;
    let errors = child.stderr.take().map(|pipe| thread::spawn(move || read(pipe, TEXT_BYTES_MAX)));

    let stdout = child.stdout.take().map(|pipe| read(pipe, limit)).transpose();
    if stdout.is_err() {
        child.kill()?;
    }
    let status = child.wait()?;

    let stdout = stdout?.unwrap_or_default();
    let stderr = errors.and_then(|reader| reader.join().ok()).transpose()?.unwrap_or_default();
    Ok(Output { status, stdout, stderr })
}

fn too_large(limit: usize) -> io::Error {
    let size = if limit < (1 << 20) { format!("{limit} bytes") } else { format!("{} MiB", limit >> 20) };
    let message = format!("larger than the limit of {size}; check that this is the right input");
    io::Error::new(io::ErrorKind::FileTooLarge, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kubeconfig_has_one_limit() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for size in [6 << 20, 20 << 20] {
            file.as_file().set_len(size).unwrap();
            assert!(read_kubeconfig(file.path()).unwrap_err().to_string().contains("limit of 3 MiB"));
        }
    }

    #[test]
    fn a_byte_order_mark_is_not_part_of_a_password() {
        for saved in [&b"pw\n"[..], b"\xef\xbb\xbfpw\n", b"\xff\xfep\0w\0\n\0"] {
            assert_eq!(read_text(saved).unwrap(), "pw\n");
        }
        assert_eq!(read_text(&b"p\xfc"[..]).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }

    #[test]
    fn an_answer_is_one_limited_line() {
        let mut input = io::Cursor::new("yes\nno");
        for expected in ["yes\n", "no", ""] {
            assert_eq!(read_answer(&mut input).unwrap(), expected);
        }

        let endless = io::BufReader::new(io::repeat(b'y'));
        assert!(read_answer(endless).unwrap_err().to_string().contains("4096 bytes"));
    }

    #[test]
    fn oversized_and_endless_input_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "1234").unwrap();
        assert_eq!(read_file(file.path(), 4).unwrap(), b"1234");
        assert_eq!(read_file(file.path(), 3).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
        assert!(read_text(io::repeat(b'y')).unwrap_err().to_string().contains("16 MiB"));
    }
}
