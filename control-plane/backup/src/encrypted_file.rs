//! A backup file under a password: `ENCRYPTED_BEGINNING`, a salt, and the plain file as an encrypted stream.

use std::io::{self, BufRead, BufReader, Read, Write};

use copepod_archive::malformed;
use copepod_encryption::{DecryptingReader, EncryptingWriter, PieceCipher};

use crate::repository::ITERATIONS;

/// As long as `STREAM_BEGINNING`. Programs that do not know this version say that the file is newer.
pub const ENCRYPTED_BEGINNING: &[u8] = b"copepod-backup\n\x03";

/// Passes what `write` writes on to `out`, encrypted if there is a password.
pub fn write_backup_file<T>(
    out: &mut dyn Write,
    password: Option<&str>,
    write: impl FnOnce(&mut dyn Write) -> io::Result<T>,
) -> io::Result<T> {
    let Some(password) = password else { return write(out) };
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
    let mut plain =
        BufReader::new(DecryptingReader::new(source, PieceCipher::from_password(password, &salt, ITERATIONS)));
    match plain.fill_buf().map(drop) {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            Err(malformed("the password is wrong, or the file is damaged"))
        }
        filled => filled.map(|()| Box::new(plain) as Box<dyn Read + Send>),
    }
}
