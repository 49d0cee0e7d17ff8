//! Finds the images that a node must not delete for their age.

use std::time::Duration;

use copepod_api::pushed_images::{self, RELEASED_IMAGES_PATH};
use copepod_cluster_client::ApiError;
use copepod_interfaces::NeededImages;
use k8s_openapi::api::core::v1::Pod;

use super::NodePushedImages;

/// The other cleanups of the disk wait for the response.
const TIMEOUT: Duration = Duration::from_secs(5);

impl NodePushedImages {
    /// Returns the images of all kept releases, and those of the node's pods. After a long shutdown, the images of these
    /// pods are old although they are about to be used.
    pub async fn needed_images(&self) -> Result<NeededImages, ApiError> {
        let request = http::Request::get(RELEASED_IMAGES_PATH).body(Vec::new());
        let response = self.api.send(request.map_err(kube_core::request::Error::BuildRequest), TIMEOUT).await?;
        let released: Vec<String> =
            serde_json::from_slice(&response).map_err(|error| ApiError::Unanswered(error.to_string()))?;

        let pods = Vec::from_iter(self.view.current().all::<Pod>().map(|(_, pod)| pod));
        let of_pods = pods.iter().filter_map(|pod| pod.spec.as_ref()).flat_map(pushed_images::named_by);
        Ok(NeededImages::new(released.iter().map(String::as_str).chain(of_pods)))
    }
}
