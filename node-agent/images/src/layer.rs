//! Layers as archives: decompresses them, and unpacks them into a directory.

pub(crate) mod compare;
pub(crate) mod implied_directories;
pub(crate) mod tar_reader;
pub(crate) mod unpack;

use std::{
    fs,
    io::{self, Read},
    path::Path,
};

use crate::ImageError;

/// Plain tar, gzip or zstd, detected by the first bytes: media types are often wrong about it.
pub(crate) fn decompress<'a, R: Read + 'a>(mut reader: R) -> io::Result<Box<dyn Read + 'a>> {
    let mut magic = [0; 4];
    let mut n = 0;
    while n < magic.len() {
        match reader.read(&mut magic[n..]) {
            Ok(0) => break,
            Ok(more) => n += more,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => (),
            Err(error) => return Err(error),
        }
    }
    let whole = io::Cursor::new(magic).take(n as u64).chain(reader);
    Ok(match &magic[..n] {
        [0x1f, 0x8b, ..] => Box::new(flate2::read::MultiGzDecoder::new(whole)),
        [0x28, 0xb5, 0x2f, 0xfd] => Box::new(zstd::Decoder::new(whole)?),
        _ => Box::new(whole),
    })
}

pub(crate) fn remove_tree(path: &Path) -> Result<(), ImageError> {
    match fs::remove_dir_all(path) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(ImageError::io(path.display().to_string())(error)),
    }
}
