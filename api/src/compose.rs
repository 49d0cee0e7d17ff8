//! Labels and annotations by which pods from Compose files ask for what the Kubernetes API has no field for.

use serde_json::Value;

use crate::persistent_volumes::WrittenVolume;

pub const PROJECT_LABEL: &str = "compose.copepod.io/project";
pub const SERVICE_LABEL: &str = "compose.copepod.io/service";

/// A scheduling gate, and the annotation that says what it waits for: `db=service_healthy,cache=service_started`.
pub const DEPENDS_ON: &str = "compose.copepod.io/depends-on";
pub const STARTED: &str = "service_started";
pub const HEALTHY: &str = "service_healthy";
pub const COMPLETED: &str = "service_completed_successfully";

/// Names of volumes, with commas. While one is empty, it gets the files that the image has where it is mounted.
pub const POPULATE_ANNOTATION: &str = "compose.copepod.io/populate";

/// Followed by the name of a container: `USER` or `USER:GROUP` by their names in the image, instead of the image's own.
pub const USER_ANNOTATION_PREFIX: &str = "user.compose.copepod.io/";

/// Whether a pod is of a service that writes to a volume. Its replacement starts only when it has exited.
pub fn stops_before_replacement(pod: &Value) -> bool {
    pod["metadata"]["labels"][SERVICE_LABEL].is_string() && !WrittenVolume::of(pod).is_empty()
}
