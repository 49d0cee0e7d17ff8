//! Level 2, of version 0.2.0: nodes had no uplink filter, and those of version 0.1.0 had no WireGuard.
//!
//! The leader takes both defaults from the mesh annotation, and treats a cluster without any as new. Such nodes would
//! start to drop routed traffic, and to use a port that nobody has opened.

use copepod_api::{
    json::set_field,
    node::mesh::{MESH_ANNOTATION, NodeMeshInfo},
    resource::NODES,
};
use copepod_store::View;

use crate::Conversion;

pub(crate) fn convert(view: &View, conversion: &mut Conversion) {
    let annotation = NodeMeshInfo { upgraded: true, filters_uplinks: false, ..NodeMeshInfo::default() }.to_annotation();

    // An annotation that was written at these levels already has the right values.
    for node in view.objects(&NODES, None).filter(|node| !node.meta.annotations.contains_key(MESH_ANNOTATION)) {
        conversion.edit(node, |node| {
            set_field(node, ["metadata", "annotations", MESH_ANNOTATION], annotation.as_str().into());
        });
    }
}
