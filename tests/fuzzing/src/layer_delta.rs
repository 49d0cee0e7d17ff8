//! The target for the deltas of layers, which a node gets from anybody who may push.

use std::io::{self, Cursor, Read};

use copepod_oci::{
    compress_piece,
    delta::{self, DeltaReader, DeltaSource},
};

use crate::{FuzzInput, FuzzTarget};

pub const TARGET: FuzzTarget = FuzzTarget {
    name: "layer-delta",
    run,
    examples: &[
        // 1,027 bytes: the second block, three literal bytes, and the first block.
        b"\x04\x03\x01\x00\x01\0\0\0\x01\0\0\0\xff\0\0\0\0\x03\0\0\0abc\x00\xfe\xff\xff\xff\x01\0\0\0",
        // 1,536 bytes: three blocks of the last source.
        b"\x06\x00\x01\x02\0\0\0\0\x03\0\0\0",
    ],
};

/// The first two bytes are the declared size, and the rest are uncompressed instructions.
fn run(input: &mut FuzzInput<'_>) {
    let size = input.below(1 << 16) as u64;
    let bytes = input.rest();
    let source: Vec<u8> = (0..2_000).map(|at| (at % 251) as u8).collect();

    for delta in [&compress_piece(bytes).expect("it is in memory"), bytes] {
        if let Ok(layer) = rebuild(delta, &source, size) {
            assert_eq!(layer.len() as u64, size);
        }
    }

    // The same bytes as a part of a layer, where they begin with the size field of a header.
    let layer = [&source[..512 + 124], bytes, &source[512..]].concat();
    let list = delta::block_list(source.as_slice()).expect("it is in memory");
    let mut encoded = Vec::new();
    let summary = delta::encode(layer.as_slice(), &[&list], &mut encoded).expect("it is in memory");
    assert_eq!(rebuild(&encoded, &source, summary.archive_bytes).expect("what was written"), layer);
}

fn rebuild(delta: &[u8], source: &[u8], size: u64) -> io::Result<Vec<u8>> {
    let stored = || DeltaSource::store(source, Cursor::new(Vec::new())).ok();
    let mut layer = Vec::new();
    DeltaReader::new(delta, vec![stored(), None, stored()], size)?.read_to_end(&mut layer).map(|_| layer)
}
