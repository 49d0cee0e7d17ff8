//! Describes a layer by the blocks that it shares with other layers.
//!
//! A layer that is built again differs everywhere: each tar header has a new time, and each compiled Python file begins
//! with one. Chunks that are cut by content therefore rarely match. Here the archive's structure decides: each header
//! is a block, so are the first 64 bytes of each file, and the rest of a file is cut every 64 KiB.
//!
//! The receiver lists a short hash for each block of a *source* layer, so the sender does not need that layer. A short
//! hash can match the wrong block, so the receiver must check the digest of the result.
//!
//! A delta is a zstd stream of a version byte and instructions. Each instruction has a byte and two 32-bit numbers:
//!
//! | Byte | First number | Second number |
//! |---|---|---|
//! | The position of a source | How many of its blocks to skip after the last copy from it, modulo 2³² | How many blocks to copy |
//! | 255 | 0 | How many literal bytes follow |

use std::{
    collections::HashMap,
    io::{self, BufRead, BufReader, BufWriter, Read, Seek, SeekFrom, Write},
};

use sha2::{Digest as _, Sha256};

/// How many sources a delta may have.
pub const SOURCES_MAX: usize = 8;

/// How many blocks of a source can be referred to. That is enough for about 150,000 files.
pub const BLOCKS_MAX: usize = 500_000;

/// The bytes of each block in a block list. With `BLOCKS_MAX` old and as many new blocks, one delta in a thousand has a
/// wrong match, which costs an ordinary push.
pub const HASH_BYTES: usize = 6;

const VERSION: u8 = 1;
const LITERAL: u8 = 255;

const HEADER_BYTES: u64 = 512;
const FILE_START_BYTES: u64 = 64;
const BLOCK_BYTES: u64 = 64 << 10;

/// The receiver decompresses every source that is used. A smaller block is no reason to use a further one.
const NEW_SOURCE_BYTES_MIN: usize = 4 << 10;

/// Bounds the decoder's memory at 8 MiB.
const WINDOW_LOG_MAX: u32 = 23;

/// The compression level of a delta with sources. Little is left to compress then, so it can afford a slower level.
const CHANGES_LEVEL: i32 = 6;

const BUFFER_BYTES: usize = 256 << 10;

type BlockHash = [u8; HASH_BYTES];

/// What `encode` has found.
#[derive(Debug, PartialEq, Eq)]
pub struct DeltaSummary {
    pub archive_bytes: u64,
    /// For each source, whether the delta refers to it.
    pub uses_source: Vec<bool>,
}

/// Returns the hashes of the blocks of an uncompressed layer.
pub fn block_list(archive: impl Read) -> io::Result<Vec<u8>> {
    let mut blocks = BlockCutter::new(archive);
    let mut list = Vec::new();
    while list.len() < BLOCKS_MAX * HASH_BYTES
        && let Some(block) = blocks.next_block()?
    {
        list.extend(hash(block));
    }
    Ok(list)
}

/// Writes the delta of an uncompressed layer against the sources with these block lists. Earlier sources are preferred.
pub fn encode(archive: impl Read, lists: &[&[u8]], delta: impl Write) -> io::Result<DeltaSummary> {
    let lists: Vec<&[BlockHash]> = lists.iter().take(SOURCES_MAX).map(|list| list.as_chunks().0).collect();
    let mut places: HashMap<BlockHash, (usize, u32)> = HashMap::new();
    for (source, list) in lists.iter().enumerate() {
        for (number, hash) in (0..).zip(*list) {
            places.entry(*hash).or_insert((source, number));
        }
    }

    let level = if lists.is_empty() { zstd::DEFAULT_COMPRESSION_LEVEL } else { CHANGES_LEVEL };
    let mut encoder = zstd::Encoder::new(delta, level)?;
    // Packages often have the same code several times, such as for different module systems.
    encoder.window_log(WINDOW_LOG_MAX)?;
    encoder.long_distance_matching(true)?;

    let mut out = BufWriter::with_capacity(BUFFER_BYTES, encoder);
    out.write_all(&[VERSION])?;

    let mut summary = DeltaSummary { archive_bytes: 0, uses_source: vec![false; lists.len()] };
    let mut next_blocks = [0; SOURCES_MAX];
    let mut copy = Instruction::default();
    let mut blocks = BlockCutter::new(archive);
    while let Some(block) = blocks.next_block()? {
        summary.archive_bytes += block.len() as u64;
        let hash = hash(block);

        // Many blocks occur several times. The one that continues the last copy gives the shortest instructions.
        let last_source = usize::from(copy.kind);
        let next = next_blocks[last_source];
        let continues = lists.get(last_source).and_then(|list| list.get(next as usize)) == Some(&hash);
        let place = if continues { Some((last_source, next)) } else { places.get(&hash).copied() };
        let is_usable =
            |source: usize| source == 0 || summary.uses_source[source] || block.len() >= NEW_SOURCE_BYTES_MIN;

        let Some((source, number)) = place.filter(|(source, _)| is_usable(*source)) else {
            copy.flush(&mut out)?;
            Instruction { kind: LITERAL, skip: 0, count: block.len() as u32 }.flush(&mut out)?;
            out.write_all(block)?;
            continue;
        };

        if !continues {
            copy.flush(&mut out)?;
            copy = Instruction { kind: source as u8, skip: number.wrapping_sub(next_blocks[source]), count: 0 };
        }
        copy.count += 1;
        next_blocks[source] = number + 1;
        summary.uses_source[source] = true;
    }

    copy.flush(&mut out)?;
    out.into_inner().map_err(io::IntoInnerError::into_error)?.finish()?;
    Ok(summary)
}

/// An uncompressed layer from which a delta copies blocks.
pub struct DeltaSource<F> {
    file: F,
    /// Where each block begins, and where the last one ends.
    offsets: Vec<u64>,
}

impl<F: Write> DeltaSource<F> {
    /// Copies an uncompressed layer into an empty file.
    pub fn store(archive: impl Read, mut file: F) -> io::Result<DeltaSource<F>> {
        let mut blocks = BlockCutter::new(archive);
        let mut out = BufWriter::with_capacity(BUFFER_BYTES, &mut file);
        let mut offsets = vec![0];
        let mut end = 0;
        while offsets.len() <= BLOCKS_MAX
            && let Some(block) = blocks.next_block()?
        {
            out.write_all(block)?;
            end += block.len() as u64;
            offsets.push(end);
        }

        out.into_inner().map_err(io::IntoInnerError::into_error)?;
        Ok(DeltaSource { file, offsets })
    }
}

/// The layer that a delta describes. It has exactly the declared size, or reading it fails.
///
/// The delta is not trusted. The reader's memory is constant, and its work is bounded by that size.
pub struct DeltaReader<R: Read, F> {
    delta: BufReader<zstd::Decoder<'static, BufReader<R>>>,
    sources: Vec<Option<DeltaSource<F>>>,
    next_blocks: [u32; SOURCES_MAX],
    /// The source of the current instruction, or `LITERAL`.
    kind: u8,
    /// How many bytes the current instruction, and all later ones, have yet to produce.
    current_bytes: u64,
    later_bytes: u64,
    instructions_left: u64,
}

impl<R: Read, F: Read + Seek> DeltaReader<R, F> {
    pub fn new(delta: R, sources: Vec<Option<DeltaSource<F>>>, archive_bytes: u64) -> io::Result<DeltaReader<R, F>> {
        if sources.len() > SOURCES_MAX {
            return Err(invalid("has too many sources"));
        }

        let mut decoder = zstd::Decoder::new(delta)?;
        decoder.window_log_max(WINDOW_LOG_MAX)?;
        let mut delta = BufReader::with_capacity(BUFFER_BYTES, decoder);
        if read_array(&mut delta)? != [VERSION] {
            return Err(invalid("has an unknown version"));
        }

        Ok(DeltaReader {
            delta,
            sources,
            next_blocks: [0; SOURCES_MAX],
            kind: LITERAL,
            current_bytes: 0,
            later_bytes: archive_bytes,
            // Only the last block of an archive can be shorter than the start of a file.
            instructions_left: archive_bytes.div_ceil(FILE_START_BYTES),
        })
    }

    fn begin_instruction(&mut self) -> io::Result<()> {
        self.instructions_left =
            self.instructions_left.checked_sub(1).ok_or_else(|| invalid("has too many instructions"))?;
        let [kind] = read_array(&mut self.delta)?;
        let skip = u32::from_le_bytes(read_array(&mut self.delta)?);
        let count = u32::from_le_bytes(read_array(&mut self.delta)?);

        let length = if kind == LITERAL { u64::from(count) } else { self.seek(usize::from(kind), skip, count)? };
        if length == 0 {
            return Err(invalid("has an empty instruction"));
        }

        self.later_bytes = self.later_bytes.checked_sub(length).ok_or_else(|| invalid("exceeds its declared size"))?;
        self.kind = kind;
        self.current_bytes = length;
        Ok(())
    }

    /// Moves a source to the start of a copy, and returns the length of the copy.
    fn seek(&mut self, position: usize, skip: u32, count: u32) -> io::Result<u64> {
        let Some(Some(source)) = self.sources.get_mut(position) else { return Err(invalid("uses an unknown source")) };
        let first = self.next_blocks[position].wrapping_add(skip);
        let after = first.saturating_add(count);
        let (Some(start), Some(end)) = (source.offsets.get(first as usize), source.offsets.get(after as usize)) else {
            return Err(invalid("uses an unknown block"));
        };

        self.next_blocks[position] = after;
        source.file.seek(SeekFrom::Start(*start))?;
        Ok(end - start)
    }
}

impl<R: Read, F: Read + Seek> Read for DeltaReader<R, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.current_bytes == 0 && self.later_bytes == 0 {
            return if self.delta.fill_buf()?.is_empty() { Ok(0) } else { Err(invalid("exceeds its declared size")) };
        }
        if self.current_bytes == 0 {
            self.begin_instruction()?;
        }

        let length = self.current_bytes.min(buffer.len() as u64) as usize;
        match self.sources.get_mut(usize::from(self.kind)) {
            Some(Some(source)) => source.file.read_exact(&mut buffer[..length])?,
            _ => self.delta.read_exact(&mut buffer[..length])?,
        }
        self.current_bytes -= length as u64;
        Ok(length)
    }
}

#[derive(Default)]
struct Instruction {
    kind: u8,
    skip: u32,
    count: u32,
}

impl Instruction {
    /// Writes the instruction unless it is empty, and leaves an empty one that continues it.
    fn flush(&mut self, out: &mut impl Write) -> io::Result<()> {
        if self.count > 0 {
            out.write_all(&[self.kind])?;
            out.write_all(&std::mem::take(&mut self.skip).to_le_bytes())?;
            out.write_all(&std::mem::take(&mut self.count).to_le_bytes())?;
        }
        Ok(())
    }
}

/// Cuts any stream into blocks. If it is not a tar archive, the blocks are only less likely to match.
struct BlockCutter<R> {
    archive: BufReader<R>,
    block: Vec<u8>,
    /// What is left of the current file, with its padding.
    file_bytes: u64,
    is_at_file_start: bool,
}

impl<R: Read> BlockCutter<R> {
    fn new(archive: R) -> BlockCutter<R> {
        let archive = BufReader::with_capacity(BUFFER_BYTES, archive);
        BlockCutter { archive, block: vec![0; BLOCK_BYTES as usize], file_bytes: 0, is_at_file_start: false }
    }

    fn next_block(&mut self) -> io::Result<Option<&[u8]>> {
        let is_header = self.file_bytes == 0;
        let wanted = if is_header {
            HEADER_BYTES
        } else if self.is_at_file_start {
            FILE_START_BYTES
        } else {
            self.file_bytes.min(BLOCK_BYTES)
        };

        let mut length = 0;
        while length < wanted as usize
            && let n_read @ 1.. = self.archive.read(&mut self.block[length..wanted as usize])?
        {
            length += n_read;
        }
        let block = &self.block[..length];

        if !is_header {
            self.file_bytes -= wanted;
            self.is_at_file_start = false;
        } else if length as u64 == HEADER_BYTES {
            let size = tar::Header::from_byte_slice(block).entry_size().unwrap_or(0);
            self.file_bytes = size.checked_next_multiple_of(HEADER_BYTES).unwrap_or(0);
            self.is_at_file_start = size > FILE_START_BYTES;
        }
        Ok((length > 0).then_some(block))
    }
}

fn hash(block: &[u8]) -> BlockHash {
    let digest = Sha256::digest(block);
    std::array::from_fn(|index| digest[index])
}

fn read_array<const N: usize>(delta: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    delta.read_exact(&mut bytes).map(|()| bytes)
}

fn invalid(fault: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the delta {fault}"))
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;
    use crate::compress_piece;

    /// Xorshift.
    struct Seeded(u64);

    impl Seeded {
        fn below(&mut self, limit: usize) -> usize {
            self.0 ^= self.0 << 13;
            self.0 ^= self.0 >> 7;
            self.0 ^= self.0 << 17;
            (self.0 >> 16) as usize % limit
        }

        fn bytes(&mut self, length: usize) -> Vec<u8> {
            (0..length).map(|_| self.below(256) as u8).collect()
        }

        fn file(&mut self) -> Vec<u8> {
            let length = [0, 1, 63, 64, 65, 511, 512, 513, 5_000, 65_600, 65_601][self.below(11)];
            if self.below(4) == 0 { vec![0; length] } else { self.bytes(length) }
        }
    }

    fn archive(files: &[Vec<u8>], time: u64) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for (number, file) in files.iter().enumerate() {
            let mut header = tar::Header::new_gnu();
            header.set_size(file.len() as u64);
            header.set_mtime(time);
            builder.append_data(&mut header, number.to_string(), file.as_slice()).unwrap();
        }
        builder.into_inner().unwrap()
    }

    fn rebuild(delta: &[u8], sources: &[Option<&[u8]>], size: u64) -> io::Result<Vec<u8>> {
        let stored = |source: &[u8]| DeltaSource::store(source, Cursor::new(Vec::new())).unwrap();
        let sources = sources.iter().map(|source| source.map(stored)).collect();
        let mut rebuilt = Vec::new();
        DeltaReader::new(delta, sources, size)?.read_to_end(&mut rebuilt).map(|_| rebuilt)
    }

    /// Returns the size of the delta, and the sources that it uses.
    fn round_trip(layer: &[u8], sources: &[&[u8]]) -> (usize, Vec<bool>) {
        let lists: Vec<Vec<u8>> = sources.iter().map(|source| block_list(*source).unwrap()).collect();
        let mut delta = Vec::new();
        let summary = encode(layer, &lists.iter().map(Vec::as_slice).collect::<Vec<_>>(), &mut delta).unwrap();

        let used: Vec<_> =
            sources.iter().zip(&summary.uses_source).map(|(it, is_used)| is_used.then_some(*it)).collect();
        assert!(rebuild(&delta, &used, summary.archive_bytes).unwrap() == layer);
        (delta.len(), summary.uses_source)
    }

    #[test]
    fn any_change_of_any_stream_is_rebuilt_exactly() {
        for seed in 1..=60 {
            println!("seed {seed}");
            let mut random = Seeded(seed * 0x9e37_79b9);
            let old: Vec<Vec<u8>> = (0..12).map(|_| random.file()).collect();
            let files: Vec<Vec<u8>> = (0..random.below(16))
                .map(|_| if random.below(3) == 0 { random.file() } else { old[random.below(12)].clone() })
                .collect();

            let mut layer = archive(&files, seed % 2);
            match random.below(4) {
                0 => layer.truncate(random.below(layer.len())),
                1 => drop(layer.remove(random.below(layer.len()))),
                _ => (),
            }
            let sources = [archive(&old[..6], 0), archive(&old[4..], 1), random.bytes(700)];
            round_trip(&layer, &sources.each_ref().map(Vec::as_slice)[..random.below(4)]);
        }
    }

    #[test]
    fn new_times_in_headers_and_files_cost_little() {
        let mut random = Seeded(1);
        let old: Vec<Vec<u8>> = (0..50).map(|_| random.bytes(10_000)).collect();
        let new: Vec<Vec<u8>> = old.iter().map(|file| [b"new time", &file[8..]].concat()).collect();
        let unrelated = archive(&[random.bytes(10_000)], 2);

        let (size, used) = round_trip(&archive(&new, 2), &[&archive(&old, 1), &unrelated]);
        assert!(size < 50 * 100, "{size}");
        assert_eq!(used, [true, false], "a common header is no reason to decompress a source");

        let (size, _) = round_trip(&archive(&old, 1), &[&archive(&old, 1)]);
        assert!(size < 32, "{size}");
    }

    #[test]
    fn new_content_that_repeats_megabytes_later_travels_once() {
        let file = Seeded(1).bytes(3 << 20);
        let (size, _) = round_trip(&archive(&[file.clone(), file], 1), &[&archive(&[], 0)]);
        assert!(size < (3 << 20) + (64 << 10), "{size}");
    }

    #[test]
    fn a_delta_that_breaks_a_limit_is_refused() {
        let source = archive(&[vec![7; 100]], 0);
        let step = |kind: u8, skip: u32, count: u32| [&[kind][..], &skip.to_le_bytes(), &count.to_le_bytes()].concat();
        let byte = [step(LITERAL, 0, 1), vec![7]].concat();

        for (instructions, size, fault) in [
            (step(0, 0, 1), 511, "exceeds its declared size"),
            ([step(0, 0, 1), byte.clone()].concat(), 512, "exceeds its declared size"),
            (step(LITERAL, 0, u32::MAX), 512, "exceeds its declared size"),
            (step(0, 0, 1), 513, "failed to fill whole buffer"),
            (step(LITERAL, 0, 9), 9, "failed to fill whole buffer"),
            (step(0, 0, 6), 9_999, "unknown block"),
            (step(0, u32::MAX, 2), 512, "unknown block"),
            (step(1, 0, 1), 512, "unknown source"),
            (step(8, 0, 1), 512, "unknown source"),
            (step(0, 0, 0), 512, "empty instruction"),
            (byte.repeat(2), 2, "too many instructions"),
        ] {
            let delta = compress_piece(&[vec![VERSION], instructions].concat()).unwrap();
            let error = rebuild(&delta, &[Some(&source), None], size).unwrap_err().to_string();
            assert!(error.contains(fault), "{error}, not {fault}");
        }

        let error = rebuild(&compress_piece(&[VERSION + 1]).unwrap(), &[], 0).unwrap_err();
        assert!(error.to_string().contains("unknown version"), "{error}");
    }
}
