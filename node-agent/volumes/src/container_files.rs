//! Files that containers write to a volume for the agent to read.

use std::{fs::File, io::Read, path::Path};

use nix::{
    errno::Errno,
    fcntl::{OFlag, OpenHow, ResolveFlag, open, openat2},
    sys::stat::Mode,
};

use crate::{PreparedVolumes, VolumeError, directories};

/// More than any environment file needs, and too little to burden the agent.
const MAX_BYTES: u64 = 1 << 20;

/// The content of a file in a volume of the pod; `None` if there is none. A container may have replaced parts of the
/// path by links, so the kernel resolves it inside the volume.
pub fn read(volumes: &PreparedVolumes, volume: &str, path: &str) -> Result<Option<String>, VolumeError> {
    let invalid = |what: String| VolumeError::Invalid { volume: volume.to_owned(), what };
    let made = volumes.get(volume).ok_or_else(|| invalid("the pod has no such volume".into()))?;
    let failed = |error| directories::io(volume, &made.path.join(path), error);
    let dir = open(&made.path, OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty());
    // Non-blocking, because the file may be a pipe.
    let flags = OFlag::O_RDONLY | OFlag::O_CLOEXEC | OFlag::O_NONBLOCK;
    let how = OpenHow::new().flags(flags).resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_MAGICLINKS);
    let file = match openat2(&dir.map_err(|error| failed(error.into()))?, Path::new(path), how) {
        Ok(file) => File::from(file),
        Err(Errno::ENOENT | Errno::ENOTDIR) => return Ok(None),
        Err(Errno::EXDEV | Errno::ELOOP) => return Err(invalid(format!("the path {path:?} is outside the volume"))),
        Err(error) => return Err(failed(error.into())),
    };
    let found = file.metadata().map_err(failed)?;
    if !found.is_file() || found.len() > MAX_BYTES {
        return Err(invalid(format!("{path:?} must be a regular file of at most {MAX_BYTES} bytes")));
    }
    let mut bytes = Vec::new();
    file.take(MAX_BYTES).read_to_end(&mut bytes).map_err(failed)?;
    String::from_utf8(bytes).map(Some).map_err(|_| invalid(format!("{path:?} is not valid UTF-8")))
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use super::*;
    use crate::PreparedVolume;

    #[test]
    fn a_file_is_read_where_it_is_and_nowhere_else() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("v");
        fs::create_dir_all(path.join("a")).unwrap();
        fs::write(path.join("a/env"), "A='1'").unwrap();
        fs::write(dir.path().join("secret"), "S='2'").unwrap();
        symlink("a/env", path.join("link")).unwrap();
        symlink("../secret", path.join("out")).unwrap();
        let volumes = PreparedVolumes::from([("v".to_owned(), PreparedVolume { path, read_only: false })]);
        for inside in ["a/env", "link"] {
            assert_eq!(read(&volumes, "v", inside).unwrap().as_deref(), Some("A='1'"), "{inside}");
        }
        assert_eq!((read(&volumes, "v", "b").unwrap(), read(&volumes, "v", "a/env/x").unwrap()), (None, None));
        for outside in ["out", "../secret", "/etc/hostname", "a"] {
            assert!(read(&volumes, "v", outside).is_err(), "{outside}");
        }
        assert!(read(&volumes, "w", "a/env").unwrap_err().to_string().contains("no such volume"));
    }
}
