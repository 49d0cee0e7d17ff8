//! Level 3, of version 0.3.0: its leader let a tenant with a wildcard Role create and edit VolumeOperations.
//!
//! So none can be trusted. A mark on a PV proves nothing, because the spec may have been edited since, and even a failed
//! adoption authorizes its repetition. The upkeep of volumes takes over the marks that the operations leave.

use copepod_api::volume_operations::VOLUME_OPERATIONS;
use copepod_store::View;

use crate::Conversion;

pub(crate) fn convert(view: &View, conversion: &mut Conversion) {
    for operation in view.objects(&VOLUME_OPERATIONS, None) {
        conversion.delete(operation);
    }
}
