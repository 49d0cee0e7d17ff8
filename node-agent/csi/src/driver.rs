//! The client of one driver.

use std::{
    fmt,
    fs::File,
    io,
    os::fd::AsRawFd,
    path::{Path, PathBuf},
    sync::atomic::{AtomicI64, Ordering},
    time::Duration,
};

use copepod_transport::grpc;
use tokio::net::UnixStream;
use tonic::{Code, Response, Status, transport::Channel};

use crate::proto::{NoFields, NodeGetInfoResponse, NodeRpcType, node_client::NodeClient};

/// The time limit of a call, as with kubelets. A driver may format or check a file system meanwhile.
const ANSWER_MAX: Duration = Duration::from_secs(120);

/// A driver that has registered.
pub struct CsiDriverClient {
    pub name: String,
    /// How the driver knew this node when it registered.
    pub node: NodeGetInfoResponse,
    /// Of `node`, this alone may change later.
    volumes_max: AtomicI64,
    capabilities: Vec<i32>,
    client: NodeClient<Channel>,
}

/// A call that has failed.
#[derive(Debug)]
pub struct CsiCallError {
    call: &'static str,
    pub code: Code,
    message: String,
}

impl CsiDriverClient {
    pub(crate) async fn connect(name: &str, socket: &Path) -> Result<CsiDriverClient, CsiCallError> {
        let client = NodeClient::new(channel(socket));
        let node = call("NodeGetInfo", client.clone().node_get_info(NoFields {})).await?;
        let told = call("NodeGetCapabilities", client.clone().node_get_capabilities(NoFields {})).await?;
        let capabilities = told.capabilities.iter().filter_map(|capability| Some(capability.rpc?.r#type)).collect();
        let volumes_max = node.max_volumes_per_node.into();
        Ok(CsiDriverClient { name: name.to_owned(), node, volumes_max, capabilities, client })
    }

    pub(crate) fn built_in(name: &str, channel: Channel, capabilities: &[NodeRpcType]) -> CsiDriverClient {
        let capabilities = capabilities.iter().map(|capability| i32::from(*capability)).collect();
        CsiDriverClient {
            name: name.to_owned(),
            node: Default::default(),
            volumes_max: Default::default(),
            capabilities,
            client: NodeClient::new(channel),
        }
    }

    pub fn can(&self, capability: NodeRpcType) -> bool {
        self.capabilities.contains(&capability.into())
    }

    /// How many volumes of the driver this node can have, if there is a limit.
    pub fn volume_limit(&self) -> Option<i32> {
        let told = self.volumes_max.load(Ordering::Relaxed);
        (told > 0).then(|| i32::try_from(told).unwrap_or(i32::MAX))
    }

    /// Asks for that limit again; true if it has changed.
    pub async fn refresh_volume_limit(&self) -> Result<bool, CsiCallError> {
        let told = call("NodeGetInfo", self.client().node_get_info(NoFields {})).await?.max_volumes_per_node;
        Ok(self.volumes_max.swap(told, Ordering::Relaxed) != told)
    }

    pub(crate) fn client(&self) -> NodeClient<Channel> {
        self.client.clone()
    }
}

impl CsiCallError {
    /// Whether the driver is done with the call. Otherwise it may be at work still, and succeed.
    pub fn is_final(&self) -> bool {
        use Code::{Aborted, Cancelled, DeadlineExceeded, ResourceExhausted, Unavailable, Unknown};
        !matches!(self.code, Aborted | Cancelled | DeadlineExceeded | ResourceExhausted | Unavailable | Unknown)
    }

    /// Whether the same call will never succeed.
    pub fn is_infeasible(&self) -> bool {
        matches!(self.code, Code::InvalidArgument | Code::OutOfRange | Code::NotFound)
    }
}

impl fmt::Display for CsiCallError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} failed: {:?}: {}", self.call, self.code, self.message)
    }
}

/// Connects with the first call, and again after the other side has restarted.
pub(crate) fn channel(socket: &Path) -> Channel {
    let socket = socket.to_owned();
    grpc::connect_lazy(&grpc::local(), move || connect(socket.clone()))
}

/// Goes through the opened directory, since the address of a socket has room for 107 bytes only.
async fn connect(socket: PathBuf) -> io::Result<UnixStream> {
    let (directory, name) = socket.parent().zip(socket.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
    let directory = File::open(directory)?;
    let short = Path::new(&format!("/proc/self/fd/{}", directory.as_raw_fd())).join(name);
    UnixStream::connect(short).await
}

pub(crate) async fn call<T>(
    call: &'static str,
    answer: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, CsiCallError> {
    match tokio::time::timeout(ANSWER_MAX, answer).await {
        Ok(Ok(answer)) => Ok(answer.into_inner()),
        Ok(Err(refusal)) => Err(CsiCallError { call, code: refusal.code(), message: refusal.message().to_owned() }),
        Err(_) => Err(CsiCallError {
            call,
            code: Code::DeadlineExceeded,
            message: format!("no response within {ANSWER_MAX:?}"),
        }),
    }
}
