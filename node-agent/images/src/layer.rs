//! Layers as archives: unpacks them into a directory.

pub(crate) mod compare;
pub(crate) mod implied_directories;
pub(crate) mod read_ahead;
pub(crate) mod tar_reader;
pub(crate) mod unpack;

use std::path::Path;

use crate::ImageError;

pub(crate) fn remove_tree(path: &Path) -> Result<(), ImageError> {
    copepod_base::removal::remove_tree(path).map_err(ImageError::io(path.display().to_string()))
}
