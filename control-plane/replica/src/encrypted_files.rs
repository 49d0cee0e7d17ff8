//! Snapshot files under a data key, and which keys the files of a directory name.
//!
//! An encrypted snapshot is `HEADER`, the id of its key, and the plain file as an encrypted stream. It is decrypted
//! when it is read, so it travels to other servers as plain text inside TLS, and each server has keys of its own.

use std::{
    collections::BTreeSet,
    io::{self, Read, Write},
    sync::Arc,
};

use copepod_encryption::{DataKey, DataKeys, DecryptingReader, EncryptingWriter};

use crate::{
    disk::{ReplicaDisk, SnapshotDraft, SnapshotStore, is_log_file},
    snapshot::is_snapshot_file,
};

/// Of log segments too.
pub const HEADER: &[u8] = b"copepod-encrypted 1\n";
pub const HEADER_BYTES: usize = HEADER.len() + 8;

pub fn header(key: &DataKey) -> Vec<u8> {
    [HEADER, &key.id.to_le_bytes()[..]].concat()
}

/// The id of the key of a file that begins so.
pub fn key_named(beginning: &[u8]) -> u64 {
    let id = beginning.strip_prefix(HEADER).and_then(|rest| rest.first_chunk());
    id.map_or(DataKey::NONE, |id| u64::from_le_bytes(*id))
}

/// The ids of the keys of all log segments and snapshots.
pub fn keys_in_use(disk: &impl ReplicaDisk) -> io::Result<BTreeSet<u64>> {
    let mut ids = BTreeSet::new();
    for name in disk.list()?.iter().filter(|name| is_log_file(name) || is_snapshot_file(name)) {
        match disk.read_at(name, 0, HEADER_BYTES) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => (),
            beginning => ids.extend([key_named(&beginning?)]),
        }
    }
    Ok(ids)
}

/// The snapshots of a disk, which are encrypted and decrypted on the way.
pub fn snapshots_of(disk: &impl ReplicaDisk) -> Arc<dyn SnapshotStore> {
    Arc::new(EncryptedSnapshots { files: disk.snapshot_store(), keys: disk.keys() })
}

struct EncryptedSnapshots {
    files: Arc<dyn SnapshotStore>,
    keys: DataKeys,
}

impl SnapshotStore for EncryptedSnapshots {
    fn draft(&self) -> io::Result<Box<dyn SnapshotDraft>> {
        let mut file = self.files.draft()?;
        let Some(key) = self.keys.current() else { return Ok(file) };
        file.write(&header(&key))?;
        Ok(Box::new(EncryptedDraft {
            stream: EncryptingWriter::new(DraftWriter(file), key.cipher.clone())?,
            _key: key,
        }))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn Read + Send>> {
        let (mut file, mut beginning) = (self.files.open(name)?, Vec::new());
        (&mut file).take(HEADER_BYTES as u64).read_to_end(&mut beginning)?;
        Ok(match self.keys.get(key_named(&beginning))? {
            Some(key) => Box::new(EndsAtDamage(DecryptingReader::new(file, key.cipher.clone()))),
            None => Box::new(io::Cursor::new(beginning).chain(file)),
        })
    }
}

/// A snapshot that ends early counts as damaged, here and at a receiver. Then its sender writes a new one.
struct EndsAtDamage<R>(R);

impl<R: Read> Read for EndsAtDamage<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.0.read(into).or_else(|error| if error.kind() == io::ErrorKind::InvalidData { Ok(0) } else { Err(error) })
    }
}

struct DraftWriter(Box<dyn SnapshotDraft>);

impl Write for DraftWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct EncryptedDraft {
    stream: EncryptingWriter<DraftWriter>,
    /// Held until the file has its name, so that the key is not removed meanwhile.
    _key: Arc<DataKey>,
}

impl SnapshotDraft for EncryptedDraft {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes)
    }

    /// Nothing can be written after this.
    fn sync(&mut self) -> io::Result<()> {
        self.stream.finish()?.0.sync()
    }

    fn persist(self: Box<Self>, name: &str) -> io::Result<()> {
        let EncryptedDraft { mut stream, _key } = *self;
        stream.finish()?;
        stream.into_inner().0.persist(name)
    }
}
