//! Measures the disk of this server, and asks the other servers for theirs.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use axum::{
    Router,
    extract::State,
    middleware,
    response::{IntoResponse, Response},
    routing::post,
};
use bytes::Bytes;
use copepod_apiserver::Forwarder;
use copepod_base::{
    disk::{DiskPolicy, DiskReading},
    task,
};
use copepod_replica::RaftMember;
use copepod_rpc::{answer, caller_authorization};
use http::StatusCode;
use nix::sys::statvfs::statvfs;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::Mutex;

use super::readings::{MachineReading, MeasuredDirectory, MeasuredDisk};

const PATH: &str = "/copepod/v1/server-disk";

const ANSWER_BYTES_MAX: usize = 16 << 10;

/// The data directory has few files. It is measured again when the free space has changed by this many bytes.
const CHANGE_MIN: u64 = 16 << 20;

pub struct ServerDisk {
    name: String,
    data_dir: PathBuf,
    peers: Forwarder,
    /// The last report for which the data directory was measured. The lock keeps a disk that hangs to one thread.
    last_measured: Arc<Mutex<Option<ServerDiskReport>>>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ServerDiskReport {
    pub boot_id: String,
    pub machine_id: String,
    pub path: String,
    pub file_system_id: u64,
    pub capacity: u64,
    pub available: u64,
    pub reserved: u64,
    pub data_bytes: u64,
}

impl ServerDisk {
    pub fn new(name: &str, data_dir: &Path, peers: Forwarder) -> Arc<ServerDisk> {
        Arc::new(ServerDisk {
            name: name.to_owned(),
            data_dir: data_dir.to_owned(),
            peers,
            last_measured: Arc::default(),
        })
    }

    /// Returns the route at which the leader asks this server.
    pub fn router(self: Arc<Self>) -> Router {
        async fn report(State(disk): State<Arc<ServerDisk>>) -> Response {
            match disk.measure().await {
                Some(report) => answer(200, &json!(report)),
                None => StatusCode::SERVICE_UNAVAILABLE.into_response(),
            }
        }

        let authorize = middleware::from_fn(caller_authorization::authorize_caller);
        Router::new().route(PATH, post(report)).route_layer(authorize).with_state(self)
    }

    /// Returns `None` if the server does not answer.
    pub(super) async fn ask(&self, server: &RaftMember) -> Option<MachineReading> {
        if server.name == self.name {
            return self.measure().await.map(MachineReading::from);
        }

        let response = self.peers.post(&server.address, PATH, Bytes::new()).await?;
        if !response.status().is_success() {
            return None;
        }
        let body = axum::body::to_bytes(response.into_body(), ANSWER_BYTES_MAX).await.ok()?;
        serde_json::from_slice::<ServerDiskReport>(&body).ok().map(MachineReading::from)
    }

    async fn measure(&self) -> Option<ServerDiskReport> {
        let mut last_measured = self.last_measured.clone().lock_owned().await;
        let data_dir = self.data_dir.clone();

        task::blocking("server disk", move || measure(&data_dir, &mut last_measured)).await.ok()?
    }
}

impl From<ServerDiskReport> for MachineReading {
    fn from(report: ServerDiskReport) -> MachineReading {
        let data =
            MeasuredDirectory { kind: "server".to_owned(), bytes: Some(report.data_bytes), ..Default::default() };
        let disk = MeasuredDisk {
            path: report.path,
            id: report.file_system_id,
            capacity: report.capacity,
            available: report.available,
            reserved: report.reserved,
            marks: DiskPolicy::default().marks(report.capacity),
            directories: vec![data],
        };

        MachineReading {
            disks: vec![disk],
            has_all_directories: true,
            boot_id: report.boot_id,
            machine_id: report.machine_id,
            ..MachineReading::default()
        }
    }
}

fn measure(data_dir: &Path, last_measured: &mut Option<ServerDiskReport>) -> Option<ServerDiskReport> {
    let stat = statvfs(data_dir).ok()?;
    let DiskReading { capacity, available, .. } = DiskReading::from(stat);
    if let Some(last) = last_measured.as_ref().filter(|last| last.available.abs_diff(available) < CHANGE_MIN) {
        return Some(ServerDiskReport { capacity, available, ..last.clone() });
    }

    let report = ServerDiskReport {
        boot_id: first_line("/proc/sys/kernel/random/boot_id"),
        machine_id: first_line("/etc/machine-id"),
        path: data_dir.display().to_string(),
        file_system_id: stat.filesystem_id(),
        capacity,
        available,
        reserved: stat.blocks_free().saturating_sub(stat.blocks_available()) * stat.fragment_size(),
        data_bytes: allocated_bytes(data_dir),
    };
    Some(last_measured.insert(report).clone())
}

fn first_line(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default().lines().next().unwrap_or_default().to_owned()
}

/// Returns the space that the files in a directory take. Files that disappear meanwhile are skipped.
fn allocated_bytes(directory: &Path) -> u64 {
    let mut bytes = 0;
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let Ok(metadata) = entry.metadata() else { continue };
        bytes += if metadata.is_dir() { allocated_bytes(&entry.path()) } else { metadata.blocks() * 512 };
    }
    bytes
}
