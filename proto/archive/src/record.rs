//! The records of an archive, and their encoding.
//!
//! A tree is its root's `Entry`, the entries of that directory in the order of their names, and `Up`; so is each
//! directory in it. The chunks of a file follow its entry, and what they leave out is a hole.

use std::io;

use crate::malformed;

/// The SHA-256 of a chunk, or of what identifies one version of a file.
pub type ContentId = [u8; 32];

/// The random name of a pack, which is a file of a repository with many chunks in it.
pub type PackId = [u8; 16];

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ArchiveRecord {
    Entry(TreeEntry),
    /// The end of a directory.
    Up,
    Chunk(FileChunk),
    /// In place of chunks: the file has those of the file with its fingerprint in the backup before.
    Unchanged,
    /// Something that people should know. A loss is data that was left out.
    Note {
        is_loss: bool,
        text: String,
    },
    /// Chunks and fingerprints that the receiver has.
    Known(Vec<ContentId>),
    /// JSON.
    Document(Vec<u8>),
    /// A piece of something that is no tree.
    Piece(Vec<u8>),
    /// Asks whether all is well so far. The answer is the same, or `Failed`.
    Checkpoint,
    End,
    /// In place of the end.
    Failed(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TreeEntry {
    /// Empty for the root.
    pub name: Vec<u8>,
    pub kind: TreeEntryKind,
    /// Inodes with several names are numbered from 1 in the order in which they appear; others have 0.
    pub inode: u32,
    pub attributes: InodeAttributes,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TreeEntryKind {
    Directory,
    /// It has no fingerprint while a change could leave its times as they are.
    File {
        size: u64,
        fingerprint: Option<ContentId>,
    },
    Symlink(Vec<u8>),
    Fifo,
    /// Another name of an inode that has appeared.
    HardLink,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InodeAttributes {
    /// Without the bits of the type.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub modified: FileTime,
    pub accessed: FileTime,
    /// Extended attributes, which include access control lists and capabilities.
    pub extended: Vec<(Vec<u8>, Vec<u8>)>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileTime {
    pub seconds: i64,
    pub nanoseconds: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileChunk {
    pub offset: u64,
    pub length: u32,
    pub id: ContentId,
    pub content: ChunkContent,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChunkContent {
    /// With zstd.
    Compressed(Vec<u8>),
    /// The receiver has it.
    Known,
    Stored(PackRange),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PackRange {
    pub pack: PackId,
    pub offset: u32,
    pub length: u32,
}

impl ArchiveRecord {
    /// About the memory that it takes. That of a chunk with data includes the data once it is decompressed.
    pub fn n_bytes_in_memory(&self) -> usize {
        let n_held = match self {
            ArchiveRecord::Entry(TreeEntry { name, kind, attributes, .. }) => {
                let extended = attributes.extended.iter();
                let n_extended: usize = extended.map(|pair| size_of_val(pair) + pair.0.len() + pair.1.len()).sum();
                let n_target = if let TreeEntryKind::Symlink(target) = kind { target.len() } else { 0 };
                name.len() + n_target + n_extended
            }
            ArchiveRecord::Chunk(FileChunk { length, content: ChunkContent::Compressed(bytes), .. }) => {
                *length as usize + bytes.len()
            }
            ArchiveRecord::Note { text, .. } | ArchiveRecord::Failed(text) => text.len(),
            ArchiveRecord::Known(ids) => ids.as_flattened().len(),
            ArchiveRecord::Document(bytes) | ArchiveRecord::Piece(bytes) => bytes.len(),
            _ => 0,
        };
        size_of::<ArchiveRecord>() + n_held
    }

    /// Numbers are little-endian, and a length precedes what has no fixed one.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let data = self.encode_head(out);
        out.extend_from_slice(data);
    }

    /// Encodes all but the data of a chunk or piece, which ends the record and is returned.
    pub(crate) fn encode_head(&self, out: &mut Vec<u8>) -> &[u8] {
        let mut tagged = |tag: u8, rest: &[u8]| {
            out.push(tag);
            out.extend_from_slice(rest);
        };
        match self {
            ArchiveRecord::Up => tagged(1, &[]),
            ArchiveRecord::Unchanged => tagged(2, &[]),
            ArchiveRecord::Note { is_loss, text } => tagged(3 + u8::from(*is_loss), text.as_bytes()),
            ArchiveRecord::Known(ids) => tagged(5, ids.as_flattened()),
            ArchiveRecord::Document(json) => tagged(6, json),
            ArchiveRecord::Piece(piece) => {
                tagged(7, &[]);
                return piece;
            }
            ArchiveRecord::Checkpoint => tagged(8, &[]),
            ArchiveRecord::End => tagged(9, &[]),
            ArchiveRecord::Failed(why) => tagged(10, why.as_bytes()),
            ArchiveRecord::Entry(entry) => {
                tagged(11, &[]);
                entry.encode(out);
            }
            ArchiveRecord::Chunk(chunk) => {
                tagged(12, &[]);
                return chunk.encode_head(out);
            }
        }
        &[]
    }

    pub(crate) fn decode(bytes: &[u8]) -> io::Result<ArchiveRecord> {
        let mut fields = Fields(bytes);
        let record = match fields.array::<1>()?[0] {
            1 => ArchiveRecord::Up,
            2 => ArchiveRecord::Unchanged,
            tag @ (3 | 4) => ArchiveRecord::Note { is_loss: tag == 4, text: printable(fields.rest()) },
            5 => match fields.rest().as_chunks() {
                (ids, []) => ArchiveRecord::Known(ids.to_vec()),
                _ => return Err(malformed("a list of ids is cut")),
            },
            6 => ArchiveRecord::Document(fields.rest().to_vec()),
            7 => ArchiveRecord::Piece(fields.rest().to_vec()),
            8 => ArchiveRecord::Checkpoint,
            9 => ArchiveRecord::End,
            10 => ArchiveRecord::Failed(printable(fields.rest())),
            11 => ArchiveRecord::Entry(TreeEntry::decode(&mut fields)?),
            12 => ArchiveRecord::Chunk(FileChunk::decode(&mut fields)?),
            tag => return Err(malformed(format!("a record of the unknown type {tag}; a newer copepod may read it"))),
        };
        if fields.0.is_empty() { Ok(record) } else { Err(malformed("a record is longer than its fields")) }
    }
}

/// Enough for a path and what is wrong with it.
const TEXT_CHARACTERS_MAX: usize = 1000;

/// A text from elsewhere, such that it does nothing to a terminal.
pub(crate) fn printable(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    text.chars().take(TEXT_CHARACTERS_MAX).map(|letter| if letter.is_control() { '?' } else { letter }).collect()
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend((bytes.len() as u32).to_le_bytes());
    out.extend_from_slice(bytes);
}

impl TreeEntry {
    fn encode(&self, out: &mut Vec<u8>) {
        put_bytes(out, &self.name);
        match &self.kind {
            TreeEntryKind::Directory => out.push(0),
            TreeEntryKind::File { size, fingerprint } => {
                out.push(1 + u8::from(fingerprint.is_some()));
                out.extend(size.to_le_bytes());
                out.extend(fingerprint.iter().flatten());
            }
            TreeEntryKind::Symlink(target) => {
                out.push(3);
                put_bytes(out, target);
            }
            TreeEntryKind::Fifo => out.push(4),
            TreeEntryKind::HardLink => out.push(5),
        }
        let InodeAttributes { mode, uid, gid, modified, accessed, extended } = &self.attributes;
        for number in [self.inode, *mode, *uid, *gid, extended.len() as u32] {
            out.extend(number.to_le_bytes());
        }
        for time in [modified, accessed] {
            out.extend(time.seconds.to_le_bytes());
            out.extend(time.nanoseconds.to_le_bytes());
        }
        for (name, value) in extended {
            put_bytes(out, name);
            put_bytes(out, value);
        }
    }

    fn decode(fields: &mut Fields<'_>) -> io::Result<TreeEntry> {
        let name = fields.bytes()?;
        let kind = match fields.array::<1>()?[0] {
            0 => TreeEntryKind::Directory,
            1 => TreeEntryKind::File { size: fields.u64()?, fingerprint: None },
            2 => TreeEntryKind::File { size: fields.u64()?, fingerprint: Some(fields.array()?) },
            3 => TreeEntryKind::Symlink(fields.bytes()?),
            4 => TreeEntryKind::Fifo,
            5 => TreeEntryKind::HardLink,
            kind => return Err(malformed(format!("an entry of the unknown type {kind}"))),
        };
        let [inode, mode, uid, gid, n_extended] =
            [fields.u32()?, fields.u32()?, fields.u32()?, fields.u32()?, fields.u32()?];
        let (modified, accessed) = (fields.time()?, fields.time()?);
        let extended = (0..n_extended).map(|_| Ok((fields.bytes()?, fields.bytes()?))).collect::<io::Result<_>>()?;
        Ok(TreeEntry {
            name,
            kind,
            inode,
            attributes: InodeAttributes { mode, uid, gid, modified, accessed, extended },
        })
    }
}

impl FileChunk {
    fn encode_head(&self, out: &mut Vec<u8>) -> &[u8] {
        out.extend(self.offset.to_le_bytes());
        out.extend(self.length.to_le_bytes());
        out.extend(self.id);
        match &self.content {
            ChunkContent::Compressed(bytes) => {
                out.push(0);
                return bytes;
            }
            ChunkContent::Known => out.push(1),
            ChunkContent::Stored(range) => {
                out.push(2);
                out.extend(range.pack);
                out.extend(range.offset.to_le_bytes());
                out.extend(range.length.to_le_bytes());
            }
        }
        &[]
    }

    fn decode(fields: &mut Fields<'_>) -> io::Result<FileChunk> {
        let (offset, length, id) = (fields.u64()?, fields.u32()?, fields.array()?);
        let content = match fields.array::<1>()?[0] {
            0 => ChunkContent::Compressed(fields.rest().to_vec()),
            1 => ChunkContent::Known,
            2 => {
                ChunkContent::Stored(PackRange { pack: fields.array()?, offset: fields.u32()?, length: fields.u32()? })
            }
            form => return Err(malformed(format!("a chunk of the unknown form {form}"))),
        };
        Ok(FileChunk { offset, length, id, content })
    }
}

/// What is left of a record.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let (first, rest) = self.0.split_first_chunk().ok_or_else(too_short)?;
        self.0 = rest;
        Ok(*first)
    }

    fn u32(&mut self) -> io::Result<u32> {
        self.array().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> io::Result<u64> {
        self.array().map(u64::from_le_bytes)
    }

    fn time(&mut self) -> io::Result<FileTime> {
        Ok(FileTime { seconds: i64::from_le_bytes(self.array()?), nanoseconds: self.u32()? })
    }

    fn bytes(&mut self) -> io::Result<Vec<u8>> {
        let length = self.u32()? as usize;
        self.0.split_off(..length).map(<[u8]>::to_vec).ok_or_else(too_short)
    }

    fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.0)
    }
}

fn too_short() -> io::Error {
    malformed("a record is shorter than its fields")
}
