//! Wraps a few instructions in an executable file, for processes that must not run the shim's binary.

pub const X86_64: u16 = 62;
pub const AARCH64: u16 = 183;

const ADDRESS: u64 = 0x40_0000;
const HEADERS: u64 = 64 + 56;

/// Returns a program that starts at the first byte of `code`. It has one segment, which includes the headers (elf(5)).
pub fn executable(machine: u16, code: &[u8]) -> Vec<u8> {
    let size = HEADERS + code.len() as u64;
    let mut file = b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0".to_vec();
    // Each number with its size in bytes.
    let headers: [&[(usize, u64)]; 3] = [
        // Type (fixed address), machine, version; entry point; offsets of the program and section headers.
        &[(2, 2), (2, machine.into()), (4, 1), (8, ADDRESS + HEADERS), (8, 64), (8, 0)],
        // Flags; sizes and numbers of headers: of the file, of segments, of sections.
        &[(4, 0), (2, 64), (2, 56), (2, 1), (2, 0), (2, 0), (2, 0)],
        // The segment: type (load), flags (read and execute), offset, addresses, sizes, alignment.
        &[(4, 1), (4, 5), (8, 0), (8, ADDRESS), (8, ADDRESS), (8, size), (8, size), (8, 0x1000)],
    ];
    for (n_bytes, number) in headers.into_iter().flatten() {
        file.extend_from_slice(&number.to_le_bytes()[..*n_bytes]);
    }
    file.extend_from_slice(code);
    file
}
