//! Records in a stream of bytes: a length, the record, and a checksum (CRC-32C) of all records so far. So a record
//! that was changed, dropped or moved is found out where that happened.

use std::io::{self, Read, Write};

use serde::{Serialize, de::DeserializeOwned};

use crate::{ArchiveRecord, malformed};

/// Holds the longest chunk, and an entry with all the extended attributes that it may have.
const RECORD_BYTES_MAX: usize = 4 << 20;

/// Longer data is written from where it is, instead of being copied into its frame first.
const COPIED_BYTES_MAX: usize = 2048;

pub struct RecordWriter<W> {
    out: W,
    checksum: u32,
    frame: Vec<u8>,
}

impl<W: Write> RecordWriter<W> {
    pub fn new(out: W) -> RecordWriter<W> {
        RecordWriter { out, checksum: 0, frame: Vec::new() }
    }

    /// Returns the number of bytes that it takes.
    pub fn write(&mut self, record: &ArchiveRecord) -> io::Result<usize> {
        self.frame.clear();
        self.frame.extend([0; 4]);
        let data = record.encode_head(&mut self.frame);
        let length = self.frame.len() - 4 + data.len();
        if length > RECORD_BYTES_MAX {
            return Err(malformed(format!("a record of {length} bytes is too long")));
        }
        self.frame[..4].copy_from_slice(&(length as u32).to_le_bytes());
        self.checksum = crc32c::crc32c_append(crc32c::crc32c_append(self.checksum, &self.frame), data);

        if data.len() > COPIED_BYTES_MAX {
            self.out.write_all(&self.frame)?;
            self.out.write_all(data)?;
            self.frame.clear();
        } else {
            self.frame.extend_from_slice(data);
        }
        self.frame.extend(self.checksum.to_le_bytes());
        self.out.write_all(&self.frame)?;
        Ok(length + 8)
    }

    pub fn write_document(&mut self, document: &impl Serialize) -> io::Result<usize> {
        self.write(&ArchiveRecord::Document(serde_json::to_vec(document)?))
    }

    pub fn get_mut(&mut self) -> &mut W {
        &mut self.out
    }
}

pub struct RecordReader<R> {
    source: R,
    checksum: u32,
    offset: u64,
    frame: Vec<u8>,
}

impl<R: Read> RecordReader<R> {
    /// `offset` is where the source is, for errors.
    pub fn new(source: R, offset: u64) -> RecordReader<R> {
        RecordReader { source, checksum: 0, offset, frame: Vec::new() }
    }

    pub fn get_mut(&mut self) -> &mut R {
        &mut self.source
    }

    /// A stream says when it ends, so its end is an error here.
    pub fn read(&mut self) -> io::Result<ArchiveRecord> {
        self.read_frame().map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => malformed(format!("cut off at offset {}", self.offset)),
            io::ErrorKind::InvalidData => malformed(format!("damaged at offset {}: {error}", self.offset)),
            _ => error,
        })
    }

    /// The next record, which must be a document; or the reason why there is none.
    pub fn read_document<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        match self.read()? {
            ArchiveRecord::Document(json) => Ok(serde_json::from_slice(&json)?),
            ArchiveRecord::Failed(why) => Err(io::Error::other(why)),
            _ => Err(malformed(format!("a document is missing before offset {}", self.offset))),
        }
    }

    fn read_frame(&mut self) -> io::Result<ArchiveRecord> {
        let mut head = [0; 4];
        self.source.read_exact(&mut head)?;
        let length = u32::from_le_bytes(head) as usize;
        if length > RECORD_BYTES_MAX {
            return Err(malformed("a record is too long"));
        }

        // The buffer never shrinks, because growing it again would fill it with zeros for every chunk.
        self.frame.resize(self.frame.len().max(length + 4), 0);
        let frame = &mut self.frame[..length + 4];
        self.source.read_exact(frame)?;

        let (record, checksum) = frame.split_at(length);
        self.checksum = crc32c::crc32c_append(crc32c::crc32c_append(self.checksum, &head), record);
        if checksum != self.checksum.to_le_bytes() {
            return Err(malformed("the checksum does not match"));
        }
        let record = ArchiveRecord::decode(record)?;
        self.offset += length as u64 + 8;
        Ok(record)
    }
}
