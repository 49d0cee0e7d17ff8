//! The request that a pod's node downloads the images of the pod's replacement, and its outcome.
//!
//! A workload's controller writes the request before it stops a pod, and the leader adds what the node reports. The
//! node can write this annotation too, so nothing is downloaded or authorized because it is listed here.

use serde::{Deserialize, Serialize};

use crate::Object;

/// The annotation of a pod with its `NextImages` as JSON.
pub const NEXT_IMAGES: &str = "copepod.io/next-images";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NextImages {
    /// The images that the workload's template has and the pod does not. They identify the request.
    pub images: Vec<String>,
    pub state: PrefetchState,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PrefetchState {
    Requested,
    Pulling {
        image: String,
        percent: u8,
    },
    Pulled,
    /// The last attempt has failed. `reason` is that of a `PullFailureKind`.
    Failed {
        image: String,
        reason: String,
        message: String,
    },
}

impl NextImages {
    pub fn of(pod: &Object) -> Option<NextImages> {
        serde_json::from_str(pod.meta.annotations.get(NEXT_IMAGES)?).ok()
    }
}
