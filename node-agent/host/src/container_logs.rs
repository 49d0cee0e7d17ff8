//! Container logs: their directories, how they are read, and the logs that are kept of deleted pods.

pub mod directories;
pub mod reader;
pub mod retained;
pub mod rotated;
