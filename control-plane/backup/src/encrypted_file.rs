//! A backup file under a password: `ENCRYPTED_BEGINNING`, a salt, and the plain file as an encrypted stream.

use std::io::{self, BufRead, BufReader, Read, Write};

use copepod_archive::malformed;
use copepod_encryption::{DecryptingReader, EncryptingWriter, PieceCipher};

use crate::{password, repository::ITERATIONS};

/// As long as `STREAM_BEGINNING`. Programs that do not know this version say that the file is newer.
pub const ENCRYPTED_BEGINNING: &[u8] = b"copepod-backup\n\x03";

/// How much is read ahead to try a password. It covers the first piece of the stream.
const HEAD_BYTES: u64 = 1 << 20;

/// Passes what `write` writes on to `out`, encrypted if there is a password.
pub fn write_backup_file<T>(
    out: &mut dyn Write,
    password: Option<&str>,
    write: impl FnOnce(&mut dyn Write) -> io::Result<T>,
) -> io::Result<T> {
    let Some(password) = password else { return write(out) };
    password::check_new(password)?;

    let salt: [u8; 16] = rand::random();
    out.write_all(&[ENCRYPTED_BEGINNING, &salt[..]].concat())?;
    let mut encrypted = EncryptingWriter::new(out, PieceCipher::from_password(password, &salt, ITERATIONS))?;
    let done = write(&mut encrypted)?;
    encrypted.finish().map(|_| done)
}

/// `source` is behind `ENCRYPTED_BEGINNING`.
pub fn decrypt_backup_file(mut source: Box<dyn Read + Send>, password: &str) -> io::Result<Box<dyn Read + Send>> {
    let mut salt = [0; 16];
    source.read_exact(&mut salt)?;
    let mut head = Vec::new();
    (&mut source).take(HEAD_BYTES).read_to_end(&mut head)?;

    for password in password::spellings(password) {
        let secret = PieceCipher::secret_of_password(&password, &salt, ITERATIONS);
        let mut trial = BufReader::new(DecryptingReader::new(head.as_slice(), PieceCipher::from_secret(&secret)));
        if trial.fill_buf().is_ok() {
            let source = io::Cursor::new(head.clone()).chain(source);
            return Ok(Box::new(BufReader::new(DecryptingReader::new(source, PieceCipher::from_secret(&secret)))));
        }
    }
    Err(malformed("the password is wrong, or the file is damaged"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trailing_whitespace_is_ignored_unless_the_file_was_encrypted_with_it() {
        let content = "x".repeat(2 << 20);
        for (written, given, opens) in [("pw", "pw \t", true), ("pw ", "pw ", true), ("pw", "other ", false)] {
            let mut file = Vec::new();
            write_backup_file(&mut file, Some(written), |out| out.write_all(content.as_bytes())).unwrap();

            let source = io::Cursor::new(file.split_off(ENCRYPTED_BEGINNING.len()));
            let read = decrypt_backup_file(Box::new(source), given).and_then(io::read_to_string);
            assert_eq!(read.is_ok_and(|read| read == content), opens, "{written:?}, {given:?}");
        }
    }
}
