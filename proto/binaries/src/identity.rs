//! Tells which build a file is, without running it: it may be for another architecture, or not Copepod at all.
//!
//! A binary has its `BuildInfo` as text in the ELF section `.copepod_build` (`readelf -p .copepod_build FILE`).

use std::{
    fs::File,
    io::{self, BufReader, Read, Seek, SeekFrom},
    ops::Range,
    sync::LazyLock,
};

use copepod_api::ClusterLevel;
use copepod_upgrades::BuildInfo;
use ring::digest;

pub const STAMP_BYTES: usize = 160;
const SECTION: &[u8] = b".copepod_build\0";

pub const OWN_BINARY: &str = "/proc/self/exe";

const ARCHITECTURE: &str = match std::env::consts::ARCH.as_bytes() {
    b"x86_64" => "amd64",
    b"aarch64" => "arm64",
    _ => std::env::consts::ARCH,
};

/// The content of the section. Only the binary's own crate knows the commit, so a commit recompiles no other.
pub const fn stamp(commit: &str) -> [u8; STAMP_BYTES] {
    const fn digits(level: ClusterLevel) -> [u8; 2] {
        [b'0' + (level.0 / 10) as u8, b'0' + (level.0 % 10) as u8]
    }

    let (oldest, newest) = (digits(ClusterLevel::OLDEST), digits(ClusterLevel::NEWEST));
    let version = concat!("copepod ", env!("CARGO_PKG_VERSION"), " ");
    let parts: [&[u8]; 8] =
        [version.as_bytes(), commit.as_bytes(), b" ", ARCHITECTURE.as_bytes(), b" ", &oldest, b"-", &newest];
    let (mut stamp, mut length, mut part) = ([0; STAMP_BYTES], 0, 0);
    while part < parts.len() {
        stamp.split_at_mut(length).1.split_at_mut(parts[part].len()).0.copy_from_slice(parts[part]);
        length += parts[part].len();
        part += 1;
    }
    stamp
}

pub fn build_of(stamp: &[u8; STAMP_BYTES]) -> BuildInfo {
    BuildInfo::named(Some(text(stamp)))
}

/// The build of this process. Tests and benchmarks have no stamp, and so no commit.
pub fn running_build() -> &'static BuildInfo {
    static BUILD: LazyLock<BuildInfo> = LazyLock::new(|| {
        let stamped = File::open(OWN_BINARY).ok().and_then(|mut file| read_build(&mut file).ok());
        stamped.unwrap_or_else(|| build_of(&stamp("unknown")))
    });
    &BUILD
}

/// A request that names the build of this process.
pub fn from_this_build<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    if let Ok(build) = running_build().to_string().parse() {
        request.metadata_mut().insert(BuildInfo::HEADER, build);
    }
    request
}

/// The error says what the file is instead, to follow its name.
pub fn read_build(file: &mut (impl Read + Seek)) -> Result<BuildInfo, &'static str> {
    let range = stamp_range(file)?;
    let stamp = read_at(file, range.start, (range.end - range.start).min(4096))?;
    text(&stamp).parse().map_err(|()| "has invalid build information")
}

fn text(stamp: &[u8]) -> &str {
    std::str::from_utf8(stamp.split(|byte| *byte == 0).next().unwrap_or_default()).unwrap_or_default()
}

/// Where the stamp is in a 64-bit little-endian ELF file (elf(5)). The section table is last, so a truncated file fails.
pub fn stamp_range(file: &mut (impl Read + Seek)) -> Result<Range<u64>, &'static str> {
    const HEADER_BYTES: u64 = 64;
    let number = |bytes: &[u8]| bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte));
    let header = read_at(file, 0, HEADER_BYTES).ok().filter(|header| header.starts_with(b"\x7fELF\x02\x01"));
    let header = header.ok_or("is not a 64-bit Linux executable")?;
    let table = read_at(file, number(&header[0x28..0x30]), number(&header[0x3c..0x3e]) * HEADER_BYTES)?;
    let sections: Vec<&[u8]> = table.chunks_exact(HEADER_BYTES as usize).collect();
    let range = |section: &[u8]| {
        let start = number(&section[0x18..0x20]);
        start..start.saturating_add(number(&section[0x20..0x28]))
    };
    let foreign = "is not Copepod 0.2.0 or later";
    let names = range(sections.get(number(&header[0x3e..0x40]) as usize).ok_or(foreign)?);
    let names = read_at(file, names.start, (names.end - names.start).min(1 << 20))?;
    let is_stamp =
        |section: &[u8]| names.get(number(&section[..4]) as usize..).is_some_and(|it| it.starts_with(SECTION));
    sections.into_iter().find(|section| is_stamp(section)).map(range).ok_or(foreign)
}

fn read_at(file: &mut (impl Read + Seek), offset: u64, length: u64) -> Result<Vec<u8>, &'static str> {
    let mut bytes = vec![0; length as usize];
    let read = file.seek(SeekFrom::Start(offset)).and_then(|_| file.read_exact(&mut bytes));
    read.map(|()| bytes).map_err(|_| "is truncated")
}

/// In hexadecimal.
pub fn sha256(content: impl Read) -> io::Result<String> {
    let mut context = digest::Context::new(&digest::SHA256);
    for_each_block(content, |block| context.update(block))?;
    Ok(copepod_api::hex(context.finish().as_ref()))
}

pub fn for_each_block(content: impl Read, mut take: impl FnMut(&[u8])) -> io::Result<()> {
    let mut content = BufReader::with_capacity(256 << 10, content);
    loop {
        let block = io::BufRead::fill_buf(&mut content)?;
        if block.is_empty() {
            return Ok(());
        }
        take(block);
        let length = block.len();
        io::BufRead::consume(&mut content, length);
    }
}
