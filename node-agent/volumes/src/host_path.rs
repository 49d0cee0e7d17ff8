//! `hostPath`: a file or directory of the machine. Its type is checked, or it is created, as the spec says.

use std::{
    fs,
    os::unix::fs::{FileTypeExt, PermissionsExt},
    path::{Path, PathBuf},
};

use copepod_api::compose::machine::device_permissions;
use k8s_openapi::api::core::v1::HostPathVolumeSource;

use crate::{VolumeError, directories};

pub(crate) fn make(volume: &str, source: &HostPathVolumeSource) -> Result<PathBuf, VolumeError> {
    let path = Path::new(&source.path);
    let invalid = |what: String| VolumeError::Invalid { volume: volume.into(), what };
    if !path.is_absolute() || path.components().any(|part| part.as_os_str() == "..") {
        return Err(invalid(format!("hostPath.path {:?} must be absolute and must not contain `..`", source.path)));
    }
    let io = |error| directories::io(volume, path, error);
    let wanted = source.type_.as_deref().unwrap_or_default();
    let found = fs::metadata(path).ok();
    match (wanted, &found) {
        // A directory in its place would keep the device from appearing when it is plugged in.
        ("", None) if device_permissions(volume).is_some() => {
            let what = format!("the device {} does not exist on this node", source.path);
            return Err(VolumeError::Missing { volume: volume.into(), what });
        }
        // Without a type nothing is checked. A container runtime needs something to mount, so a directory is created.
        ("" | "DirectoryOrCreate", None) => {
            fs::create_dir_all(path).map_err(io)?;
            fs::set_permissions(path, fs::Permissions::from_mode(0o755)).map_err(io)?;
        }
        ("FileOrCreate", None) => {
            fs::File::create(path).map_err(io)?;
            fs::set_permissions(path, fs::Permissions::from_mode(0o644)).map_err(io)?;
        }
        ("", Some(_)) => (),
        (_, None) => {
            let what = format!("hostPath type check failed: {} does not exist on this node", source.path);
            return Err(VolumeError::Missing { volume: volume.into(), what });
        }
        (_, Some(metadata)) => {
            let kind = metadata.file_type();
            let (fits, name) = match wanted {
                "Directory" | "DirectoryOrCreate" => (kind.is_dir(), "a directory"),
                "File" | "FileOrCreate" => (kind.is_file(), "a file"),
                "Socket" => (kind.is_socket(), "a socket file"),
                "CharDevice" => (kind.is_char_device(), "a character device"),
                "BlockDevice" => (kind.is_block_device(), "a block device"),
                _ => return Err(invalid(format!("unknown hostPath.type {wanted:?}"))),
            };
            if !fits {
                return Err(invalid(format!("hostPath type check failed: {} is not {name}", source.path)));
            }
        }
    }
    Ok(path.to_path_buf())
}
