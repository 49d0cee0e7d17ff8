//! Small files in the directory of assignments.

use std::{io, path::Path};

use copepod_base::{Durability, replace_file};

/// Whether a name can be a part of a file name.
pub(crate) fn is_safe(text: &str) -> bool {
    !text.contains(['/', '_', '\0']) && !text.starts_with("..")
}

/// Replaces a file whose content the agent can get again after a power cut.
pub(crate) fn write(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    replace_file(&dir.join(name), bytes, Durability::Processes)
}
