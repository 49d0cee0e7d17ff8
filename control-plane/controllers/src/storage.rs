//! Controllers that bind PersistentVolumes and PersistentVolumeClaims to each other, and attach volumes to nodes.

pub mod attach;
pub mod attributes_class;
pub mod claim_users;
pub mod detach;
pub mod host_path;
pub mod local;
pub mod persistentvolume;
pub mod persistentvolumeclaim;
pub mod repositories;
#[cfg(test)]
mod tests;
