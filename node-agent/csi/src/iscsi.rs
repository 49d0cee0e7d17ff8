//! The built-in driver for `iscsi` volumes. It runs in the agent and is called like any other, so such volumes have the
//! same records, and are kept to one node in the same way.

mod file_system;
mod session;

use std::{collections::BTreeMap, fs, path::PathBuf, sync::Arc};

use copepod_api::csi::{ISCSI_DRIVER, IscsiLun};
use copepod_base::task;
use copepod_transport::grpc;
use tokio::sync::Mutex;
use tonic::{Request, Response, Status, transport::Server};

use crate::{
    CsiDriverClient, KubeletDirectory,
    proto::{
        NoFields, NodeExpandVolumeRequest, NodeGetCapabilitiesResponse, NodeGetInfoResponse, NodeGetVolumeStatsRequest,
        NodeGetVolumeStatsResponse, NodePublishVolumeRequest, NodeRpcType, NodeStageVolumeRequest,
        NodeUnpublishVolumeRequest, NodeUnstageVolumeRequest,
        node_server::{Node, NodeServer},
    },
    record,
};

/// What the two sides of the connection inside the process may buffer.
const BUFFER_BYTES: usize = 16 << 10;

#[derive(Clone)]
struct IscsiDriver {
    directory: KubeletDirectory,
    /// Held for each change of a target: its LUNs share a session.
    targets: Arc<Mutex<BTreeMap<String, Arc<Mutex<()>>>>>,
}

pub(crate) fn driver(directory: KubeletDirectory) -> CsiDriverClient {
    let driver = IscsiDriver { directory, targets: Arc::default() };
    let channel = grpc::connect_lazy(&grpc::local(), move || {
        let (near, far) = tokio::io::duplex(BUFFER_BYTES);
        let clients = tokio_stream::StreamExt::chain(tokio_stream::once(Ok(far)), tokio_stream::pending());
        task::isolated(
            "iSCSI driver connection",
            grpc::serve(Server::builder().add_service(NodeServer::new(driver.clone())), Box::pin(clients)),
        );
        async { Ok(near) }
    });
    CsiDriverClient::built_in(ISCSI_DRIVER, channel, &[NodeRpcType::StageUnstageVolume, NodeRpcType::GetVolumeStats])
}

impl IscsiDriver {
    fn path(&self, named: &str) -> PathBuf {
        self.directory.translate(named.as_ref()).unwrap_or_else(|| named.into())
    }

    /// The lock goes with the work, which cannot be broken off when a call has taken too long.
    async fn with_target(
        &self,
        handle: &str,
        work: impl FnOnce(&IscsiLun) -> Result<(), String> + Send + 'static,
    ) -> Result<Response<NoFields>, Status> {
        let lun = IscsiLun::of_handle(handle).map_err(Status::invalid_argument)?;
        let target = self.targets.lock().await.entry(lun.iqn.clone()).or_default().clone();
        let alone = target.lock_owned().await;
        let done = task::blocking("iSCSI operation", move || (work(&lun), alone).0).await;
        done.map_err(|error| error.to_string()).flatten().map_err(Status::failed_precondition)?;
        Ok(Response::new(NoFields {}))
    }
}

#[tonic::async_trait]
impl Node for IscsiDriver {
    async fn node_get_info(&self, _: Request<NoFields>) -> Result<Response<NodeGetInfoResponse>, Status> {
        Err(Status::unimplemented("built-in drivers do not register"))
    }

    async fn node_get_capabilities(
        &self,
        _: Request<NoFields>,
    ) -> Result<Response<NodeGetCapabilitiesResponse>, Status> {
        Err(Status::unimplemented("built-in drivers do not register"))
    }

    async fn node_expand_volume(&self, _: Request<NodeExpandVolumeRequest>) -> Result<Response<NoFields>, Status> {
        Err(Status::unimplemented("iSCSI volumes cannot be expanded"))
    }

    async fn node_stage_volume(&self, request: Request<NodeStageVolumeRequest>) -> Result<Response<NoFields>, Status> {
        let NodeStageVolumeRequest {
            volume_id, staging_target_path, volume_capability, secrets, volume_context, ..
        } = request.into_inner();
        let (staging, directory) = (self.path(&staging_target_path), self.directory.clone());
        self.with_target(&volume_id, move |lun| {
            let device = session::log_in(&directory, lun, &volume_context, &secrets)?;
            let is_read_only = volume_context.get("readOnly").is_some_and(|it| it == "true");
            match volume_capability.and_then(|capability| capability.mount) {
                Some(wanted) => {
                    copepod_volumes::mount_disk(&device, &staging, &wanted.fs_type, &wanted.mount_flags, is_read_only)
                }
                None => file_system::bind(&device, &staging.join(file_system::DEVICE)),
            }
        })
        .await
    }

    async fn node_publish_volume(
        &self,
        request: Request<NodePublishVolumeRequest>,
    ) -> Result<Response<NoFields>, Status> {
        let request = request.into_inner();
        let (staging, target) = (self.path(&request.staging_target_path), self.path(&request.target_path));
        let is_block = request.volume_capability.is_some_and(|capability| capability.block.is_some());
        let source = if is_block { staging.join(file_system::DEVICE) } else { staging };
        self.with_target(&request.volume_id, move |_| file_system::bind(&source, &target)).await
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<NodeUnpublishVolumeRequest>,
    ) -> Result<Response<NoFields>, Status> {
        let target = self.path(&request.get_ref().target_path);
        self.with_target(&request.get_ref().volume_id, move |_| file_system::unmount(&target)).await
    }

    async fn node_unstage_volume(
        &self,
        request: Request<NodeUnstageVolumeRequest>,
    ) -> Result<Response<NoFields>, Status> {
        let NodeUnstageVolumeRequest { volume_id, staging_target_path } = request.into_inner();
        let (staging, directory) = (self.path(&staging_target_path), self.directory.clone());
        self.with_target(&volume_id, move |lun| {
            let device = staging.join(file_system::DEVICE);
            // In a mounted file system, a file of this name is a pod's.
            file_system::unmount(&staging)?;
            file_system::unmount(&device)?;
            let _ = fs::remove_file(device);
            let is_staged_too = |other: &crate::CsiPublication| {
                let is_of_target = IscsiLun::of_handle(&other.id.handle).is_ok_and(|other| other.iqn == lun.iqn);
                let path = other.staging().map(|below| directory.join(below));
                is_of_target && path.is_some_and(|path| path != staging && path.exists())
            };
            match record::read_all(&directory).iter().any(is_staged_too) {
                true => Ok(()),
                false => session::log_out(&directory, lun),
            }
        })
        .await
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<NodeGetVolumeStatsRequest>,
    ) -> Result<Response<NodeGetVolumeStatsResponse>, Status> {
        let path = self.path(&request.get_ref().volume_path);
        let usage = task::blocking("iSCSI usage", move || file_system::usage(&path)).await.unwrap_or_default();
        Ok(Response::new(NodeGetVolumeStatsResponse { usage, volume_condition: None }))
    }
}
