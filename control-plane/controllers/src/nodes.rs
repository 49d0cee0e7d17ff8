//! Controllers that decide what becomes of the pods of a node that fails, is tainted or is gone.

pub mod image_keepers;
pub mod image_pins;
pub mod node_lifecycle;
pub mod podgc;
pub(crate) mod tolerations;
