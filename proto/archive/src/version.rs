//! Tells whether a tree has changed, without reading its files.

use std::{io, path::Path};

use ring::digest::{Context, SHA256};

use crate::{ArchiveRecord, ContentId, FileTime, ProgressCheck, TreeEntryKind, walk::walk};

/// A digest of names, attributes and fingerprints. Reading a tree does not change it.
pub(crate) struct VersionDigest {
    digest: Context,
    encoded: Vec<u8>,
}

impl VersionDigest {
    pub fn new() -> VersionDigest {
        VersionDigest { digest: Context::new(&SHA256), encoded: Vec::new() }
    }

    pub fn add(&mut self, mut record: ArchiveRecord) {
        if let ArchiveRecord::Entry(entry) = &mut record {
            entry.attributes.accessed = FileTime::default();
        }
        self.encoded.clear();
        record.encode(&mut self.encoded);
        self.digest.update(&self.encoded);
    }

    pub fn finish(self) -> ContentId {
        let mut version = [0; 32];
        version.copy_from_slice(self.digest.finish().as_ref());
        version
    }
}

/// It shows every write to a file that was settled (see `snapshot`), and may miss one to other files.
pub fn tree_version(root: &Path, check: ProgressCheck<'_>) -> io::Result<ContentId> {
    let mut digest = VersionDigest::new();
    walk(root, i64::MAX, &mut |record, _| check().map(|()| digest.add(record)))?;
    Ok(digest.finish())
}

/// Whether a tree has a regular file. It is read only as far as the first one.
pub fn has_files(root: &Path) -> io::Result<bool> {
    let mut is_found = false;
    let walked = walk(root, i64::MIN, &mut |record, _| {
        is_found = matches!(record, ArchiveRecord::Entry(entry) if matches!(entry.kind, TreeEntryKind::File { .. }));
        if is_found { Err(io::ErrorKind::Interrupted.into()) } else { Ok(()) }
    });
    if is_found { Ok(true) } else { walked.map(|()| false) }
}
