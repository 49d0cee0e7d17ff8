//! The PodResources API, by which exporters of devices' metrics learn which container has which device.

#[allow(clippy::all, reason = "generated")]
pub(crate) mod proto;

use std::{path::Path, sync::Arc};

use copepod_base::lock;
use tonic::{Request, Response, Status, transport::Server};

use self::proto::{
    AllocatableResourcesRequest, AllocatableResourcesResponse, ContainerDevices, ContainerResources,
    GetPodResourcesRequest, GetPodResourcesResponse, ListPodResourcesRequest, ListPodResourcesResponse, PodResources,
    pod_resources_lister_server::{PodResourcesLister, PodResourcesListerServer},
};
use crate::{DeviceManager, serve_socket};

/// A pod of the node that has not ended.
#[derive(Clone, Debug)]
pub struct ActivePod {
    pub uid: String,
    pub namespace: String,
    pub name: String,
    /// The names of its sidecars and regular containers.
    pub containers: Vec<String>,
}

/// Serves the API in `directory` for as long as the agent runs.
pub async fn serve_pod_resources(
    devices: Arc<DeviceManager>,
    directory: &Path,
    pods: impl Fn() -> Vec<ActivePod> + Send + Sync + 'static,
) {
    let service = PodResourcesListerServer::new(Lister { devices, pods: Box::new(pods) });
    let server = || Server::builder().add_service(service.clone());
    serve_socket(directory, server, "the PodResources API is not served").await;
}

struct Lister {
    devices: Arc<DeviceManager>,
    pods: Box<dyn Fn() -> Vec<ActivePod> + Send + Sync>,
}

impl Lister {
    fn resources_of(&self, pod: ActivePod) -> PodResources {
        let shares = lock(&self.devices.shares);
        let containers = pod.containers.into_iter().map(|name| {
            let held = shares.of(&pod.uid, &name).into_iter().flat_map(|share| &share.devices);
            ContainerResources { devices: held.flat_map(|(resource, ids)| entries(resource, ids)).collect(), name }
        });
        PodResources { containers: containers.collect(), name: pod.name, namespace: pod.namespace }
    }
}

/// An entry for each device, as kubelets have it.
fn entries<'a>(resource: &str, ids: impl IntoIterator<Item = &'a String>) -> Vec<ContainerDevices> {
    let entry = |id: &String| ContainerDevices { resource_name: resource.to_owned(), device_ids: vec![id.clone()] };
    ids.into_iter().map(entry).collect()
}

#[tonic::async_trait]
impl PodResourcesLister for Lister {
    async fn list(&self, _: Request<ListPodResourcesRequest>) -> Result<Response<ListPodResourcesResponse>, Status> {
        let pod_resources = (self.pods)().into_iter().map(|pod| self.resources_of(pod)).collect();
        Ok(Response::new(ListPodResourcesResponse { pod_resources }))
    }

    async fn get(&self, request: Request<GetPodResourcesRequest>) -> Result<Response<GetPodResourcesResponse>, Status> {
        let GetPodResourcesRequest { pod_name, pod_namespace } = request.into_inner();
        let pod = (self.pods)().into_iter().find(|pod| pod.name == pod_name && pod.namespace == pod_namespace);
        let pod = pod.ok_or_else(|| Status::not_found(format!("pod {pod_namespace}/{pod_name} not found")))?;
        Ok(Response::new(GetPodResourcesResponse { pod_resources: Some(self.resources_of(pod)) }))
    }

    async fn get_allocatable_resources(
        &self,
        _: Request<AllocatableResourcesRequest>,
    ) -> Result<Response<AllocatableResourcesResponse>, Status> {
        let resources = lock(&self.devices.resources);
        let devices = resources.iter().flat_map(|(name, resource)| entries(name, resource.healthy())).collect();
        Ok(Response::new(AllocatableResourcesResponse { devices }))
    }
}
