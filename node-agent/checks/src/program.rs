//! The program of the trial container: a static executable that starts a child and kills it.
//!
//! It is written out here, because a machine has no image yet, and its own programs need libraries.

/// The exit code if the signal was denied: the low byte of `-EACCES`. Otherwise, the program exits with 0.
pub const SIGNAL_DENIED: i32 = 256 - nix::libc::EACCES;

/// Where the file is mapped. It is a multiple of every page size.
const BASE: u64 = 0x40_0000;

const ELF_HEADER_BYTES: u16 = 64;
const PROGRAM_HEADER_BYTES: u16 = 56;

/// The exit code is the result of the last system call. If `clone` fails, no signal is sent.
const X86_64: &[&[u8]] = &[
    &[0xb8, 56, 0, 0, 0],  // mov eax, 56 (clone)
    &[0xbf, 17, 0, 0, 0],  // mov edi, 17 (SIGCHLD)
    &[0x31, 0xf6],         // xor esi, esi
    &[0x0f, 0x05],         // syscall
    &[0x85, 0xc0],         // test eax, eax
    &[0x74, 25],           // jz child
    &[0x78, 14],           // js exit
    &[0x89, 0xc7],         // mov edi, eax
    &[0xbe, 9, 0, 0, 0],   // mov esi, 9 (SIGKILL)
    &[0xb8, 62, 0, 0, 0],  // mov eax, 62 (kill)
    &[0x0f, 0x05],         // syscall
    &[0x89, 0xc7],         // exit: mov edi, eax
    &[0xb8, 231, 0, 0, 0], // mov eax, 231 (exit_group)
    &[0x0f, 0x05],         // syscall
    &[0xeb, 0xfe],         // child: jmp child, until it is killed or the container ends
];

/// The same program as `X86_64`.
const AARCH64: [u32; 12] = [
    0xd280_0220, // mov x0, #17 (SIGCHLD)
    0xd280_0001, // mov x1, #0
    0xd280_1b88, // mov x8, #220 (clone)
    0xd400_0001, // svc #0
    0xb400_00e0, // cbz x0, child
    0xb7f8_0080, // tbnz x0, #63, exit
    0xd280_0121, // mov x1, #9 (SIGKILL)
    0xd280_1028, // mov x8, #129 (kill)
    0xd400_0001, // svc #0
    0xd280_0bc8, // exit: mov x8, #94 (exit_group)
    0xd400_0001, // svc #0
    0x1400_0000, // child: b child
];

/// `None` on an architecture for which there is no release.
pub fn executable() -> Option<Vec<u8>> {
    let (machine, code): (u16, Vec<u8>) = match std::env::consts::ARCH {
        "x86_64" => (62, X86_64.concat()),
        "aarch64" => (183, AARCH64.map(u32::to_le_bytes).concat()),
        _ => return None,
    };
    let headers = u64::from(ELF_HEADER_BYTES + PROGRAM_HEADER_BYTES);
    let size = headers + code.len() as u64;
    // The fields of Elf64_Ehdr and Elf64_Phdr, in the order of elf(5).
    let parts: &[&[u8]] = &[
        b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0",   // 64 bits, little-endian, version 1
        &2_u16.to_le_bytes(),                       // e_type: ET_EXEC
        &machine.to_le_bytes(),                     // e_machine
        &1_u32.to_le_bytes(),                       // e_version
        &(BASE + headers).to_le_bytes(),            // e_entry
        &u64::from(ELF_HEADER_BYTES).to_le_bytes(), // e_phoff
        &[0; 12],                                   // e_shoff, e_flags
        &ELF_HEADER_BYTES.to_le_bytes(),            // e_ehsize
        &PROGRAM_HEADER_BYTES.to_le_bytes(),        // e_phentsize
        &1_u16.to_le_bytes(),                       // e_phnum
        &[0; 6],                                    // no sections
        &1_u32.to_le_bytes(),                       // p_type: PT_LOAD
        &5_u32.to_le_bytes(),                       // p_flags: readable and executable
        &0_u64.to_le_bytes(),                       // p_offset
        &BASE.to_le_bytes(),                        // p_vaddr
        &BASE.to_le_bytes(),                        // p_paddr
        &size.to_le_bytes(),                        // p_filesz
        &size.to_le_bytes(),                        // p_memsz
        &0x1_0000_u64.to_le_bytes(),                // p_align
        &code,
    ];
    Some(parts.concat())
}
