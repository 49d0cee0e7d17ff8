//! Gets the images that pods name, keeps those that were pushed to the cluster, and lists them for the node's status.

mod manager;
mod node_images;

pub use manager::{ImageManager, image_volumes::ImageVolumePaths, pushed::NodePushedImages};
pub use node_images::report_images;
