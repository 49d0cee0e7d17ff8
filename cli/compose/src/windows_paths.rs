//! What a conversion has to know of paths on Windows. It gives the same objects there as on Linux.

use std::path::{Component, Path};

/// The path as Linux writes it: with slashes, and without a drive.
pub fn with_slashes(path: &Path) -> String {
    if !cfg!(windows) {
        return path.to_string_lossy().into_owned();
    }
    let drive = path.components().next().filter(|first| matches!(first, Component::Prefix(_)));
    let text = path.to_string_lossy();
    text[drive.map_or(0, |drive| drive.as_os_str().len())..].replace('\\', "/")
}

/// Splits `SOURCE:TARGET:OPTIONS`. Where paths have drives, `C:\data:/data` has two parts, and so has `c:/data`.
pub fn split_mount(text: &str, has_drives: bool) -> Vec<&str> {
    let is_on_drive = has_drives
        && matches!(text.as_bytes(), [letter, b':', b'/' | b'\\', ..] if letter.is_ascii_alphabetic())
        && text[2..].contains(":/");
    let start = if is_on_drive { 2 } else { 0 };
    match text[start..].split_once(':') {
        Some((source, rest)) => [&text[..start + source.len()]].into_iter().chain(rest.split(':')).collect(),
        None => vec![text],
    }
}

/// Whether the source of a mount is a path, and not the name of a volume.
pub fn is_path(source: &str) -> bool {
    source.starts_with(['.', '/', '~']) || Path::new(source).is_absolute()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drive_is_told_from_a_volume_of_one_letter() {
        for (text, parts) in [
            (r"C:\data:/data", &[r"C:\data", "/data"][..]),
            ("c:/my data:/data:ro", &["c:/my data", "/data", "ro"]),
            (r".\conf:/conf:ro", &[r".\conf", "/conf", "ro"]),
            (r"\\nas\share:/data", &[r"\\nas\share", "/data"]),
            ("c:/data", &["c", "/data"]),
            ("c:/data:ro", &["c", "/data", "ro"]),
            ("/data", &["/data"]),
        ] {
            assert_eq!(split_mount(text, true), parts);
        }
        assert_eq!(split_mount("c:/data:/data", false), ["c", "/data", "/data"]);
    }

    #[test]
    fn only_windows_has_drives_and_backslashes() {
        let expected = if cfg!(windows) { "/site/a/b" } else { r"C:\site\a/b" };
        assert_eq!(with_slashes(Path::new(r"C:\site\a/b")), expected);
    }
}
