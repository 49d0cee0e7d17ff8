//! The client of one device plugin.

use std::{collections::BTreeSet, path::Path, time::Duration};

use copepod_transport::grpc;
use tokio::net::UnixStream;
use tonic::{Response, Status, Streaming, transport::Channel};

use crate::{
    DeviceRunOptions, PluginDeviceNode, PluginMount,
    proto::{
        AllocateRequest, ContainerAllocateRequest, ContainerAllocateResponse, ContainerPreferredAllocationRequest,
        DevicePluginOptions, Empty, ListAndWatchResponse, PreStartContainerRequest, PreferredAllocationRequest,
        device_plugin_client::DevicePluginClient,
    },
};

/// The time limit of a call. Some plugins prepare hardware meanwhile.
const ANSWER_MAX: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub struct PluginConnection {
    client: DevicePluginClient<Channel>,
    options: DevicePluginOptions,
}

impl PluginConnection {
    pub async fn connect(socket: &Path) -> Result<PluginConnection, String> {
        let path = socket.to_owned();
        let failed = |error: String| format!("{}: {error}", socket.display());
        let channel = grpc::connect(grpc::local(), move || UnixStream::connect(path.clone())).await;
        let mut client = DevicePluginClient::new(channel.map_err(|error| failed(error.to_string()))?);
        let options = answered(client.get_device_plugin_options(Empty {})).await.map_err(failed)?;
        Ok(PluginConnection { client, options })
    }

    /// The list of devices, sent again after each change.
    pub async fn devices(&self) -> Result<Streaming<ListAndWatchResponse>, String> {
        answered(self.client.clone().list_and_watch(Empty {})).await
    }

    /// The devices of `available` that fit together best, with all of `must` among them. Empty if the plugin has no
    /// preference.
    pub async fn prefer(&self, available: &BTreeSet<String>, must: &BTreeSet<String>, amount: usize) -> Vec<String> {
        if !self.options.get_preferred_allocation_available {
            return Vec::new();
        }
        let asked = ContainerPreferredAllocationRequest {
            available_device_ids: available.iter().cloned().collect(),
            must_include_device_ids: must.iter().cloned().collect(),
            allocation_size: i32::try_from(amount).unwrap_or(i32::MAX),
        };
        let asked = PreferredAllocationRequest { container_requests: vec![asked] };
        match answered(self.client.clone().get_preferred_allocation(asked)).await {
            Ok(answer) => answer.container_responses.into_iter().flat_map(|answer| answer.device_ids).collect(),
            Err(error) => {
                tracing::warn!(error, "failed to get the device plugin's preferred allocation; using any free devices");
                Vec::new()
            }
        }
    }

    /// What a container needs to use these devices.
    pub async fn allocate(&self, devices: &BTreeSet<String>) -> Result<DeviceRunOptions, String> {
        let asked = ContainerAllocateRequest { devices_ids: devices.iter().cloned().collect() };
        let asked = AllocateRequest { container_requests: vec![asked] };
        let answer = answered(self.client.clone().allocate(asked)).await?;
        let mut given = DeviceRunOptions::default();
        answer.container_responses.into_iter().for_each(|answer| given.add(answer.into()));
        Ok(given)
    }

    /// Tells the plugin that a container is about to use the devices, perhaps after another container has.
    pub async fn prepare(&self, devices: &BTreeSet<String>) -> Result<(), String> {
        if !self.options.pre_start_required {
            return Ok(());
        }
        let asked = PreStartContainerRequest { devices_ids: devices.iter().cloned().collect() };
        answered(self.client.clone().pre_start_container(asked)).await.map(drop)
    }
}

async fn answered<T>(answer: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, String> {
    match tokio::time::timeout(ANSWER_MAX, answer).await {
        Ok(Ok(answer)) => Ok(answer.into_inner()),
        Ok(Err(refusal)) => Err(refusal.message().to_owned()),
        Err(_) => Err(format!("no response within {ANSWER_MAX:?}")),
    }
}

impl From<ContainerAllocateResponse> for DeviceRunOptions {
    fn from(answer: ContainerAllocateResponse) -> DeviceRunOptions {
        let mount = |mount: crate::proto::Mount| PluginMount {
            source: mount.host_path.into(),
            target: mount.container_path.into(),
            read_only: mount.read_only,
        };
        let device = |device: crate::proto::DeviceSpec| PluginDeviceNode {
            source: device.host_path.into(),
            target: device.container_path.into(),
            access: device.permissions,
        };
        DeviceRunOptions {
            env: answer.envs.into_iter().collect(),
            mounts: answer.mounts.into_iter().map(mount).collect(),
            devices: answer.devices.into_iter().map(device).collect(),
            annotations: answer.annotations.into_iter().collect(),
            described: answer.cdi_devices.into_iter().map(|device| device.name).collect(),
        }
    }
}
