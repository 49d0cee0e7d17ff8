//! Container logs: their directories, how they are read and searched, and the logs that are kept of deleted pods.

pub mod directories;
pub mod origin;
mod pattern;
pub mod reader;
mod removals;
pub mod retained;
pub mod rotated;
mod scan;
pub mod search;
