//! What the control plane has assigned to this node: one writer (`Assignments`), its journal, and a typed view for
//! everybody else (`NodeView`).

mod endpoints_and_routes;
mod files;
mod journal;
mod left_out;
mod mesh_nodes;
mod network;
mod objects;
pub mod references;
mod secret_store;
mod store;
mod view;
mod writer;

pub use journal::Journal;
pub use objects::AssignedObjectKey;
pub use store::AssignmentChanges;
pub use view::{NodeView, NodeViewReader};
pub use writer::Assignments;
