//! Files on Windows, which has access control lists instead of modes.
//!
//! A file whose mode keeps others out is created with a list that names the user alone, and inherits nothing from its
//! directory. Any other file inherits, as usual there.

use std::{
    fs::{self, File},
    io,
    os::windows::{ffi::OsStrExt, io::FromRawHandle},
    path::Path,
    ptr::null_mut,
};

use windows_sys::Win32::{
    Foundation::{GENERIC_WRITE, HANDLE, INVALID_HANDLE_VALUE, LocalFree},
    Security::{
        Authorization::{
            ConvertSidToStringSidW, ConvertStringSecurityDescriptorToSecurityDescriptorW, SDDL_REVISION_1,
        },
        GetTokenInformation, SECURITY_ATTRIBUTES, TOKEN_USER, TokenUser,
    },
    Storage::FileSystem::{
        CREATE_NEW, CreateFileW, FILE_ATTRIBUTE_NORMAL, FILE_SHARE_DELETE, FILE_SHARE_READ, FILE_SHARE_WRITE,
        MoveFileExW,
    },
};

/// What `GetCurrentProcessToken` returns. That function exists only in the C headers.
const PROCESS_TOKEN: HANDLE = -4_isize as HANDLE;

/// Opens a file for writing, or fails with `AlreadyExists`.
pub fn create_new(path: &Path, mode: u32) -> io::Result<File> {
    if mode & 0o077 != 0 {
        return File::create_new(path);
    }
    let name = wide(path)?;
    let rules: Vec<u16> = format!("D:P(A;;FA;;;{})\0", user_sid()?).encode_utf16().collect();
    let mut descriptor = null_mut();
    // SAFETY: `rules` ends with a zero, and the call writes only to `descriptor`.
    succeeded(unsafe {
        ConvertStringSecurityDescriptorToSecurityDescriptorW(
            rules.as_ptr(),
            SDDL_REVISION_1,
            &mut descriptor,
            null_mut(),
        )
    })?;
    let attributes = SECURITY_ATTRIBUTES {
        nLength: size_of::<SECURITY_ATTRIBUTES>() as u32,
        lpSecurityDescriptor: descriptor,
        bInheritHandle: 0,
    };
    // As the standard library shares its files, so that this one can be renamed while it is open.
    let sharing = FILE_SHARE_READ | FILE_SHARE_WRITE | FILE_SHARE_DELETE;
    // SAFETY: `name` ends with a zero, and the descriptor is freed only after the call. A valid handle is new, and so ours.
    unsafe {
        let handle = CreateFileW(
            name.as_ptr(),
            GENERIC_WRITE,
            sharing,
            &attributes,
            CREATE_NEW,
            FILE_ATTRIBUTE_NORMAL,
            null_mut(),
        );
        let file = match handle {
            INVALID_HANDLE_VALUE => Err(io::Error::last_os_error()),
            handle => Ok(File::from_raw_handle(handle)),
        };
        LocalFree(descriptor);
        file
    }
}

/// The directories inherit. What is private in them is protected by its own list.
pub fn create_dir_all(path: &Path, _mode: u32) -> io::Result<()> {
    fs::create_dir_all(path)
}

/// Windows has no call for this.
pub fn sync_directory(_path: &Path) -> io::Result<()> {
    Ok(())
}

pub fn rename_without_replacing(from: &Path, to: &Path) -> io::Result<()> {
    // SAFETY: both names end with a zero and outlive the call.
    succeeded(unsafe { MoveFileExW(wide(from)?.as_ptr(), wide(to)?.as_ptr(), 0) })
}

/// The user of this process, such as `S-1-5-21-…`. Not its default owner, which for administrators is their group.
fn user_sid() -> io::Result<String> {
    // A TOKEN_USER with its alignment, followed by a SID of at most 68 bytes.
    let mut buffer = [0_u64; 16];
    let mut length = 0;
    let mut text = null_mut();
    // SAFETY: the first call fills at most the buffer, with a TOKEN_USER that points into it. The second allocates a
    // string that ends with a zero, which is read before it is freed.
    unsafe {
        let size = size_of_val(&buffer) as u32;
        succeeded(GetTokenInformation(PROCESS_TOKEN, TokenUser, buffer.as_mut_ptr().cast(), size, &mut length))?;
        succeeded(ConvertSidToStringSidW((*buffer.as_ptr().cast::<TOKEN_USER>()).User.Sid, &mut text))?;
        let units: Vec<u16> = (0..).map(|index| *text.add(index)).take_while(|unit| *unit != 0).collect();
        LocalFree(text.cast());
        Ok(String::from_utf16_lossy(&units))
    }
}

fn wide(path: &Path) -> io::Result<Vec<u16>> {
    let units: Vec<u16> = path.as_os_str().encode_wide().collect();
    match units.contains(&0) {
        true => Err(io::ErrorKind::InvalidFilename.into()),
        false => Ok([units, vec![0]].concat()),
    }
}

fn succeeded(result: i32) -> io::Result<()> {
    if result == 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
