//! The format of snapshots: a whole state in one file, written and read in a stream.
//!
//! The file is `copepod-snapshot`, a version, and pieces. A piece is a length, a checksum (CRC-32C), and that many
//! bytes of records. The first piece begins with Raft's metadata and the members; then come the objects. No record
//! spans two pieces. The last piece is empty, and its checksum covers the contents of all others. A state may be larger
//! than the free memory, so neither writer nor reader ever holds more than a piece.
//!
//! An object is written as memory holds it (`copepod_api::ObjectText`): a compressed one is not unpacked for this, and
//! is still compressed once it is read. A compression dictionary precedes the first object that needs it.
//!
//! Version 2 has the plain text of each object. Version 1 is the same in one piece, with its checksum at the end. Both
//! can be read.

use std::{
    io::{self, Read},
    sync::Arc,
};

use bytes::Bytes;
use copepod_api::{ClusterGeneration, CompressionDictionary, Object, ObjectText, Revision, Timestamp};
use copepod_store::View;
use raft::prelude::{ConfState, SnapshotMetadata};

use crate::{
    codec::{BinaryReader, BinaryWriter, Malformed},
    crc32c, crc32c_append,
    membership::RaftMembership,
};

const MAGIC: &[u8] = b"copepod-snapshot\n";
const VERSION: u8 = 3;
const VERSION_UNPACKED: u8 = 2;
const VERSION_WHOLE: u8 = 1;

/// How many compression dictionaries a snapshot holds. Objects that need further ones are written as plain text. Each
/// restart creates new dictionaries, and one that few objects need would take more space than it saves.
const DICTIONARIES_MAX: usize = 64;

/// A piece ends with the record that makes it this long. So there are few calls, and little memory is needed.
const PIECE_BYTES: usize = 512 * 1024;

/// A longer piece is refused as damage: the largest object is far smaller.
const PIECE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// A state, and its position in the log.
#[derive(Clone)]
pub struct SnapshotState {
    pub view: View,
    pub index: u64,
    pub term: u64,
    pub voters: Vec<u64>,
    pub learners: Vec<u64>,
    pub membership: RaftMembership,
    /// After a recovery or restore, the generation follows the id.
    pub cluster_id: String,
}

#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error("{0}")]
    Malformed(#[from] Malformed),
    /// The piece that begins at `offset` is damaged.
    #[error("corrupt at offset {offset}: {what}")]
    Damaged { offset: u64, what: Malformed },
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// What a snapshot holds, without its objects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotSummary {
    pub cluster_id: String,
    pub revision: Revision,
    /// The time of the newest transaction.
    pub at: Timestamp,
    pub n_objects: u64,
}

/// Reads a snapshot to its end and decodes every object, but keeps none. So it takes little memory, however large the
/// snapshot is.
pub fn verify_snapshot(source: &mut dyn Read) -> Result<SnapshotSummary, SnapshotError> {
    RecordReader::read(source, |records, head| {
        for _ in 0..head.n_objects {
            records.object()?;
        }
        Ok(SnapshotSummary {
            cluster_id: head.cluster_id,
            revision: head.revision,
            at: head.at,
            n_objects: head.n_objects,
        })
    })
}

/// Reads a snapshot to its end, and keeps its objects.
pub fn read_snapshot_view(source: &mut dyn Read) -> Result<(SnapshotSummary, View), SnapshotError> {
    let SnapshotState { view, cluster_id, .. } = SnapshotState::read(source)?;
    let n_objects = view.resources().map(|resource| view.count(resource) as u64).sum();
    Ok((SnapshotSummary { cluster_id, revision: view.revision(), at: view.at(), n_objects }, view))
}

/// What precedes the objects.
struct SnapshotHeader {
    index: u64,
    term: u64,
    voters: Vec<u64>,
    learners: Vec<u64>,
    cluster_id: String,
    membership: RaftMembership,
    revision: Revision,
    at: Timestamp,
    n_objects: u64,
}

impl SnapshotState {
    pub fn generation(&self) -> ClusterGeneration {
        ClusterGeneration::of_state(&self.cluster_id, self.view.revision())
    }

    pub fn conf_state(&self) -> ConfState {
        ConfState { voters: self.voters.clone(), learners: self.learners.clone(), ..ConfState::default() }
    }

    pub fn metadata(&self) -> SnapshotMetadata {
        SnapshotMetadata { conf_state: Some(self.conf_state()), index: self.index, term: self.term }
    }

    /// Passes everything to `out`, piece by piece. Returns the size in bytes.
    pub fn write(&self, out: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<u64> {
        let mut pieces = PieceWriter { out, checksum: 0, n_bytes: 0 };
        pieces.begin()?;
        let mut piece = BinaryWriter(Vec::with_capacity(PIECE_BYTES * 2));
        self.write_head(&mut piece);
        let resources: Vec<_> = self.view.resources().cloned().collect();
        piece.number(resources.iter().map(|resource| self.view.count(resource) as u64).sum());
        let mut dictionaries = Vec::new();
        for resource in &resources {
            for object in self.view.objects(resource, None) {
                if piece.0.len() >= PIECE_BYTES {
                    pieces.write(&piece.0)?;
                    piece.0.clear();
                }
                piece.key(&object.key);
                piece.number(object.revision.0);
                piece.number(object.gap().into());
                write_form(&mut piece, object, &mut dictionaries);
            }
        }
        pieces.write(&piece.0)?;
        pieces.end()
    }

    fn write_head(&self, out: &mut BinaryWriter) {
        out.number(self.index);
        out.number(self.term);
        for ids in [&self.voters, &self.learners] {
            out.number(ids.len() as u64);
            ids.iter().for_each(|id| out.number(*id));
        }
        out.text(&self.cluster_id);
        self.membership.write(out);
        out.number(self.view.revision().0);
        out.time(self.view.at());
    }

    /// Reads what `write` wrote, to its end.
    pub fn read(source: &mut dyn Read) -> Result<SnapshotState, SnapshotError> {
        RecordReader::read(source, |records, head| {
            let mut failure = None;
            let objects =
                (0..head.n_objects).map_while(|_| records.object().map_err(|error| failure = Some(error)).ok());
            let view = View::restore(head.revision, head.at, objects);
            if let Some(failure) = failure {
                return Err(failure);
            }
            let SnapshotHeader { index, term, voters, learners, cluster_id, membership, .. } = head;
            Ok(SnapshotState { view, index, term, voters, learners, membership, cluster_id })
        })
    }

    /// Describes the file of this state, for when it is written.
    pub fn ready(&self) -> SnapshotFile {
        SnapshotFile { metadata: Arc::new(self.metadata()), name: self.file_name() }
    }

    pub fn file_name(&self) -> String {
        format!("{:020}.snapshot", self.index)
    }
}

pub fn is_snapshot_file(name: &str) -> bool {
    name.ends_with(".snapshot")
}

fn ids(from: &mut BinaryReader) -> Result<Vec<u64>, Malformed> {
    (0..from.number()?).map(|_| from.number()).collect()
}

/// Writes an object's text. This is the number of its dictionary, counted from 1, and the compressed frame; or 0 and
/// the plain text. The first use of a dictionary is followed by the samples that it is made from.
fn write_form(out: &mut BinaryWriter, object: &Object, dictionaries: &mut Vec<Arc<CompressionDictionary>>) {
    if let ObjectText::Packed { frame, dictionary } = object.form() {
        let known = dictionaries.iter().rposition(|known| Arc::ptr_eq(known, &dictionary));
        let place = known.unwrap_or(dictionaries.len());
        if place < DICTIONARIES_MAX {
            out.number(place as u64 + 1);
            if known.is_none() {
                out.bytes(dictionary.samples());
                dictionaries.push(dictionary);
            }
            return out.bytes(&frame);
        }
    }
    out.number(0);
    out.bytes(&object.bytes());
}

fn read_form(
    from: &mut BinaryReader,
    dictionaries: &mut Vec<Arc<CompressionDictionary>>,
) -> Result<ObjectText, Malformed> {
    let number = usize::try_from(from.number()?).map_err(|_| Malformed("dictionary"))?;
    let Some(place) = number.checked_sub(1) else {
        // Copied, so that the object does not keep its whole piece in memory.
        return Ok(ObjectText::Plain(Bytes::copy_from_slice(&from.bytes()?)));
    };
    if place == dictionaries.len() {
        dictionaries.push(Arc::new(CompressionDictionary::new(&from.bytes()?)));
    }
    let dictionary = dictionaries.get(place).ok_or(Malformed("dictionary"))?.clone();
    Ok(ObjectText::Packed { frame: from.bytes()?[..].into(), dictionary })
}

/// A file that ends too early is damaged; that is no I/O error.
fn short(error: io::Error, what: &'static str) -> SnapshotError {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => Malformed(what).into(),
        _ => error.into(),
    }
}

struct PieceWriter<'a> {
    out: &'a mut dyn FnMut(&[u8]) -> io::Result<()>,
    /// Of the contents of all pieces.
    checksum: u32,
    n_bytes: u64,
}

impl PieceWriter<'_> {
    fn begin(&mut self) -> io::Result<()> {
        let mut beginning = MAGIC.to_vec();
        beginning.push(VERSION);
        self.put(&beginning)
    }

    fn write(&mut self, content: &[u8]) -> io::Result<()> {
        let length = u32::try_from(content.len()).map_err(|_| io::Error::other("an object is too large"))?;
        let mut header = [0; 8];
        header[..4].copy_from_slice(&length.to_le_bytes());
        header[4..].copy_from_slice(&crc32c(content).to_le_bytes());
        self.checksum = crc32c_append(self.checksum, content);
        self.put(&header)?;
        self.put(content)
    }

    fn end(mut self) -> io::Result<u64> {
        let mut header = [0; 8];
        header[4..].copy_from_slice(&self.checksum.to_le_bytes());
        self.put(&header)?;
        Ok(self.n_bytes)
    }

    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.n_bytes += bytes.len() as u64;
        (self.out)(bytes)
    }
}

/// The records of a snapshot, a piece at a time.
struct RecordReader<'a> {
    source: &'a mut dyn Read,
    /// How many bytes are read, and where the current piece begins.
    n_read: u64,
    offset: u64,
    checksum: u32,
    piece: BinaryReader,
    has_ended: bool,
    version: u8,
    dictionaries: Vec<Arc<CompressionDictionary>>,
}

impl<'a> RecordReader<'a> {
    /// Reads the header, lets `objects` read all objects, and adds to an error where the damage is.
    fn read<T>(
        source: &'a mut dyn Read,
        objects: impl FnOnce(&mut RecordReader<'a>, SnapshotHeader) -> Result<T, SnapshotError>,
    ) -> Result<T, SnapshotError> {
        let piece = BinaryReader::new(Bytes::new());
        let mut records = RecordReader {
            source,
            n_read: 0,
            offset: 0,
            checksum: 0,
            piece,
            has_ended: false,
            version: VERSION,
            dictionaries: Vec::new(),
        };
        let mut outcome = records.begin().and_then(|head| objects(&mut records, head));
        if outcome.is_ok()
            && let Err(error) = records.end()
        {
            outcome = Err(error);
        }
        outcome.map_err(|error| match error {
            SnapshotError::Malformed(what) => SnapshotError::Damaged { offset: records.offset, what },
            other => other,
        })
    }

    fn begin(&mut self) -> Result<SnapshotHeader, SnapshotError> {
        let mut beginning = vec![0; MAGIC.len() + 1];
        self.take(&mut beginning, "snapshot: too short")?;
        if !beginning.starts_with(MAGIC) {
            return Err(Malformed("snapshot: not a Copepod snapshot").into());
        }
        self.version = beginning[MAGIC.len()];
        match self.version {
            VERSION | VERSION_UNPACKED => (),
            VERSION_WHOLE => self.whole(beginning)?,
            _ => return Err(Malformed("snapshot: written by a newer version").into()),
        }
        self.fill()?;
        let from = &mut self.piece;
        Ok(SnapshotHeader {
            index: from.number()?,
            term: from.number()?,
            voters: ids(from)?,
            learners: ids(from)?,
            cluster_id: from.text()?,
            membership: RaftMembership::read(from)?,
            revision: Revision(from.number()?),
            at: from.time()?,
            n_objects: from.number()?,
        })
    }

    /// Reads a snapshot of version 1, all of it at once.
    fn whole(&mut self, mut bytes: Vec<u8>) -> Result<(), SnapshotError> {
        let start = bytes.len();
        self.source.read_to_end(&mut bytes)?;
        let bytes = Bytes::from(bytes);
        let end = bytes.len().checked_sub(4).filter(|end| *end >= start).ok_or(Malformed("snapshot: too short"))?;
        if crc32c(&bytes[..end]).to_le_bytes() != bytes[end..] {
            return Err(Malformed("snapshot: checksum mismatch").into());
        }
        self.piece = BinaryReader::new(bytes.slice(start..end));
        self.has_ended = true;
        Ok(())
    }

    /// Fills a buffer. A source that ends too early is damaged.
    fn take(&mut self, into: &mut [u8], what: &'static str) -> Result<(), SnapshotError> {
        self.source.read_exact(into).map_err(|error| short(error, what))?;
        self.n_read += into.len() as u64;
        Ok(())
    }

    /// Reads the next piece if the current one is read to its end.
    fn fill(&mut self) -> Result<(), SnapshotError> {
        while self.piece.is_empty() && !self.has_ended {
            self.offset = self.n_read;
            let mut header = [0; 8];
            self.take(&mut header, "snapshot: unexpected end of file")?;
            let [a, b, c, d, checksum @ ..] = header;
            let (length, checksum) = (u32::from_le_bytes([a, b, c, d]) as usize, u32::from_le_bytes(checksum));
            if length == 0 {
                if checksum != self.checksum {
                    return Err(Malformed("snapshot: checksum mismatch").into());
                }
                self.has_ended = true;
                return Ok(());
            }
            if length > PIECE_BYTES_MAX {
                return Err(Malformed("snapshot: a chunk is too long").into());
            }
            let mut content = vec![0; length];
            self.take(&mut content, "snapshot: unexpected end of file")?;
            if crc32c(&content) != checksum {
                return Err(Malformed("snapshot: chunk checksum mismatch").into());
            }
            self.checksum = crc32c_append(self.checksum, &content);
            self.piece = BinaryReader::new(content.into());
        }
        Ok(())
    }

    fn object(&mut self) -> Result<Object, SnapshotError> {
        self.fill()?;
        let key = self.piece.key()?;
        let revision = Revision(self.piece.number()?);
        let object = if self.version < VERSION {
            Object::store(key, &self.piece.body()?, revision)
        } else {
            let gap = u32::try_from(self.piece.number()?).map_err(|_| Malformed("gap"))?;
            Object::restore(key, revision, gap, read_form(&mut self.piece, &mut self.dictionaries)?)
        };
        Ok(object.map_err(|_| Malformed("object"))?)
    }

    fn end(&mut self) -> Result<(), SnapshotError> {
        self.fill()?;
        if !self.piece.is_empty() || self.source.read(&mut [0])? != 0 {
            return Err(Malformed("snapshot: trailing data").into());
        }
        Ok(())
    }
}

/// A complete snapshot file, which can be sent.
#[derive(Clone)]
pub struct SnapshotFile {
    pub metadata: Arc<SnapshotMetadata>,
    pub name: String,
}

#[cfg(test)]
mod tests {
    use copepod_api::{
        DictionaryPacker, EncodedObject, Key, Op, PackOutcome, Precondition, Txn,
        resource::{CONFIG_MAPS, PODS},
    };
    use serde_json::json;

    use super::*;
    use crate::RaftMember;

    fn state(n_objects: usize, payload: usize) -> SnapshotState {
        let put = |number: usize| {
            let resource = if number.is_multiple_of(3) { PODS } else { CONFIG_MAPS };
            let name = format!("o{number}");
            let object = json!({"metadata": {"name": name, "uid": name}, "data": "x".repeat(payload)});
            Op::Put {
                key: Key::new(resource, "d", name),
                body: EncodedObject::encode(&object),
                expect: Precondition::Any,
            }
        };
        let txn = Txn { ops: (0..n_objects).map(put).collect() };
        let view = View::default().apply(&txn, Timestamp::new(7, 8).unwrap()).unwrap().0;
        let member = RaftMember { id: 3, name: "s3".to_owned(), address: "s3:1".to_owned(), learner: false };
        SnapshotState {
            view,
            index: 300,
            term: 4,
            voters: vec![3],
            learners: vec![9],
            membership: RaftMembership::of_founder(member),
            cluster_id: "c".to_owned(),
        }
    }

    /// The file, and the longest piece that was handed on.
    fn written(state: &SnapshotState) -> (Vec<u8>, usize) {
        let (mut bytes, mut longest) = (Vec::new(), 0);
        let mut out = |piece: &[u8]| {
            longest = longest.max(piece.len());
            bytes.extend_from_slice(piece);
            Ok(())
        };
        let n_bytes = state.write(&mut out).unwrap();
        assert_eq!(n_bytes, bytes.len() as u64);
        (bytes, longest)
    }

    fn read(bytes: &[u8]) -> Result<SnapshotState, SnapshotError> {
        SnapshotState::read(&mut &bytes[..])
    }

    fn shown(state: &SnapshotState) -> Vec<(String, Bytes)> {
        let all = [CONFIG_MAPS, PODS];
        let objects = all.iter().flat_map(|resource| state.view.objects(resource, None));
        objects.map(|object| (format!("{object:?}"), object.bytes())).collect()
    }

    #[test]
    fn a_state_is_read_as_it_was_written() {
        for n_objects in [0, 1, 500] {
            let state = state(n_objects, 100);
            let back = read(&written(&state).0).unwrap();
            assert_eq!(shown(&back), shown(&state));
            assert_eq!((back.view.revision(), back.view.at()), (state.view.revision(), state.view.at()));
            assert_eq!((back.index, back.term, back.cluster_id.as_str()), (300, 4, "c"));
            assert_eq!((back.metadata(), back.membership), (state.metadata(), state.membership));
        }
    }

    #[test]
    fn no_more_than_a_piece_is_held_at_once() {
        let (bytes, longest) = written(&state(300, 10_000));
        assert!(bytes.len() > 5 * PIECE_BYTES);
        assert!(longest < PIECE_BYTES + 11_000, "{longest}");
    }

    #[test]
    fn a_snapshot_cut_or_changed_anywhere_is_refused() {
        let bytes = written(&state(2, 10)).0;
        for place in 0..bytes.len() {
            assert!(read(&bytes[..place]).is_err(), "{place}");
            let mut rotten = bytes.clone();
            rotten[place] ^= 1;
            assert!(read(&rotten).is_err(), "{place}");
        }
        assert!(read(&[&bytes[..], b"x"].concat()).is_err());
    }

    #[test]
    fn a_check_decodes_everything_and_says_where_damage_is() {
        let (mut bytes, _) = written(&state(300, 10_000));
        let contents = verify_snapshot(&mut &bytes[..]).unwrap();
        assert_eq!((contents.n_objects, contents.revision, &*contents.cluster_id), (300, Revision(300), "c"));
        let second = MAGIC.len() + 1 + 8 + u32::from_le_bytes(bytes[18..22].try_into().unwrap()) as usize;
        bytes[second + 100] ^= 1;
        let refusal = verify_snapshot(&mut &bytes[..]).unwrap_err().to_string();
        assert!(refusal.contains(&format!("offset {second}:")), "{refusal}");
    }

    /// The same, with pods packed; so many share a dictionary.
    fn packed(state: &SnapshotState, together: usize) -> usize {
        let pods: Vec<_> = state.view.objects(&PODS, None).collect();
        for pods in pods.chunks(together) {
            let mut packer = DictionaryPacker::new(&pods[0].bytes());
            pods.iter().for_each(|pod| assert!(matches!(packer.pack(pod), PackOutcome::Packed(_))));
        }
        let (bytes, _) = written(state);
        let back = read(&bytes).unwrap();
        assert_eq!(shown(&back), shown(state));
        assert_eq!(written(&back).0, bytes);
        assert_eq!(verify_snapshot(&mut &bytes[..]).unwrap().n_objects, 300);
        back.view.objects(&PODS, None).filter(|pod| pod.held_size() < pod.size()).count()
    }

    #[test]
    fn what_is_packed_is_written_as_it_is_and_stays_packed() {
        let together = state(300, 1_000);
        let plain = written(&together).0.len();
        assert_eq!(packed(&together, 100), 100);
        assert!(written(&together).0.len() + 90_000 < plain);
        assert_eq!(packed(&state(300, 1_000), 1), DICTIONARIES_MAX, "so many dictionaries are written");
    }

    #[test]
    fn former_versions_are_still_read() {
        let state = state(20, 50);
        let mut content = BinaryWriter::default();
        state.write_head(&mut content);
        content.number(20);
        for object in [CONFIG_MAPS, PODS].iter().flat_map(|resource| state.view.objects(resource, None)) {
            content.key(&object.key);
            content.number(object.revision.0);
            content.body(&object.body());
        }
        let content = content.0;
        let begun = |version| [MAGIC, &[version]].concat();
        let mut whole = [begun(VERSION_WHOLE), content.clone()].concat();
        whole.extend_from_slice(&crc32c(&whole).to_le_bytes());
        let (length, checksum) = ((content.len() as u32).to_le_bytes(), crc32c(&content).to_le_bytes());
        let piece = [&length[..], &checksum, &content, &[0; 4], &checksum].concat();
        for mut bytes in [whole, [begun(VERSION_UNPACKED), piece].concat()] {
            assert_eq!(shown(&read(&bytes).unwrap()), shown(&state));
            bytes[60] ^= 1;
            assert!(read(&bytes).is_err());
        }
    }
}
