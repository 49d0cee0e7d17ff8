//! Offers the node's GPUs to Compose services for as long as a CDI file describes them and no plugin allocates them.

use std::time::Duration;

use copepod_api::compose::gpus::{ALL_GPUS, NVIDIA_GPU, SHARED_GPU};
use copepod_backends::has_cdi_device;
use copepod_base::task;
use copepod_devices::DeviceManager;

/// The file appears when the toolkit is installed, and may be written again after each boot.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);

/// The amount of the resource. It is meant never to run out.
const SHARES: usize = 1000;

pub async fn keep_offered(devices: &DeviceManager) {
    loop {
        let lookup = task::blocking("CDI files", || has_cdi_device(&format!("{NVIDIA_GPU}={ALL_GPUS}")));
        if let Ok(has_gpu) = lookup.await {
            let is_shared = has_gpu && !devices.has_plugin(NVIDIA_GPU);
            devices.offer_without_plugin(SHARED_GPU, if is_shared { SHARES } else { 0 });
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
