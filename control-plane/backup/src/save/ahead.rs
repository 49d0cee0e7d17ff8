//! Takes the files that a node sends before it captures their volume. They only become known: whether they are in the
//! backup is up to the tree that follows, which is checked like any other.

use std::{io, mem};

use copepod_archive::{
    ArchiveRecord, CHUNKS_MAX, ChunkContent, ENTRIES_MAX, FileChunk, RecordVerifier, VolumeLink, malformed,
};

use super::{ChunkStore, Fault, KnownContent, unknown_data};
use crate::SavedVolume;

/// Reads what comes ahead of one volume. Returns the number of bytes that were stored.
pub(super) fn receive(
    link: &mut VolumeLink,
    volume: &SavedVolume,
    known: &mut KnownContent,
    store: &mut dyn ChunkStore,
) -> Result<u64, Fault> {
    let mut verifier = RecordVerifier::checking().map_err(Fault::Reading)?;
    let mut of_file = Vec::new();
    let mut n_new_bytes = 0;
    let mut n_chunks = 0;
    let mut n_files = 0;
    while n_chunks <= CHUNKS_MAX && n_files <= ENTRIES_MAX {
        let (record, soundness) = verifier.read(&mut || link.reader.read()).map_err(Fault::Reading)?;
        store.keep_alive().map_err(Fault::Writing)?;
        match record {
            ArchiveRecord::Chunk(FileChunk { offset, length, id, content }) => {
                match content {
                    ChunkContent::Compressed(bytes) => {
                        soundness.map_err(Fault::Reading)?;
                        n_new_bytes += bytes.len() as u64;
                        known
                            .chunks
                            .insert(id, (length, store.add(volume, id, length, bytes).map_err(Fault::Writing)?));
                    }
                    ChunkContent::Known if known.chunks.contains_key(&id) => (),
                    _ => return Err(Fault::Reading(unknown_data())),
                }
                of_file.push((offset, id));
                n_chunks += 1;
            }
            ArchiveRecord::Known(fingerprints) if fingerprints.len() <= 1 => {
                let chunks = mem::take(&mut of_file);
                known.files.extend(fingerprints.first().map(|fingerprint| (*fingerprint, chunks)));
                n_files += 1;
            }
            ArchiveRecord::Checkpoint => (),
            ArchiveRecord::End => return Ok(n_new_bytes),
            // No tree follows, so the link is of no use for the other volumes either.
            ArchiveRecord::Failed(why) => return Err(Fault::Reading(io::Error::other(why))),
            _ => return Err(Fault::Reading(malformed("a record is out of place"))),
        }
    }
    let why = format!("a volume may have {ENTRIES_MAX} files and {CHUNKS_MAX} chunks; spread the data over several");
    Err(Fault::Reading(io::Error::other(why)))
}
