//! Streams to and from nodes, as the API server sees them: what can be asked for, and the frames that travel.

pub mod byte_stream;
pub mod target;

use std::pin::Pin;

use bytes::Bytes;
use copepod_api::{
    Status, UsageSource,
    node::resource_usage::{CpuAndMemory, UsageSample},
    pushed_images::ImageContentRequest,
};
use copepod_store::cluster_store::BoxFuture;
use futures::{Sink, Stream};

/// Streams to and from agents, and the resource use that agents report.
///
/// Only the leader has sessions with agents, so handlers forward a request to the leader before they call this. Each
/// query names the node; the implementation neither checks permissions nor looks at objects. An error becomes the
/// response to the client. Dropping the result ends the stream on the node.
pub trait Tunnels: UsageSource + 'static {
    /// A container's output. Fails at once if the node cannot be reached or has no such container. The stream ends when
    /// the node has sent everything or, with `follow`, when the container ends.
    fn logs(&self, query: LogQuery) -> BoxFuture<'_, Result<LogStream, Status>>;

    /// Runs a command in a container, or attaches to its own process. Fails if the node cannot be reached or the
    /// container does not run. The last frame is the exit status, on the error channel.
    fn exec(&self, query: ExecQuery) -> BoxFuture<'_, Result<TunnelChannels, Status>>;

    /// Connects to a port of a pod. Fails if the connection cannot be made.
    fn forward(&self, query: PortForwardQuery) -> BoxFuture<'_, Result<TunnelChannels, Status>>;

    /// Asks a node about pushed blobs. The body of the request goes down, and after its end the answer comes up.
    fn image_content(&self, node: String, _: ImageContentRequest) -> BoxFuture<'_, Result<TunnelChannels, Status>> {
        Box::pin(async move { Err(Status::unavailable(format!("node {node} is not connected"))) })
    }

    /// What a node has used in each minute of the last hour, as far as that is known. The oldest is first.
    fn history_of_node(&self, _name: &str) -> Vec<UsageSample<CpuAndMemory>> {
        Vec::new()
    }
}

pub type LogStream = Pin<Box<dyn Stream<Item = Result<Bytes, Status>> + Send>>;

/// The lines to read, and their container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogQuery {
    pub namespace: String,
    pub pod: String,
    pub uid: String,
    pub node: String,
    pub container: String,
    pub follow: bool,
    /// Read the container's previous run.
    pub previous: bool,
    pub timestamps: bool,
    pub tail_lines: Option<i64>,
    pub since_seconds: Option<i64>,
    /// RFC 3339.
    pub since_time: Option<String>,
    pub limit_bytes: Option<i64>,
    /// In seconds since 1970. A pod that was created earlier is not found.
    pub namespace_created: Option<i64>,
    /// Search all runs of many pods instead of reading one log.
    pub search: Option<LogSearchQuery>,
    /// Read the request log of a route instead.
    pub requests: Option<RequestLogQuery>,
}

/// A request log, and the lines to select from it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestLogQuery {
    /// Such as `ingress/NAMESPACE/NAME`.
    pub route: String,
    pub namespace_uid: String,
    pub pattern: String,
    /// RFC 3339.
    pub until_time: Option<String>,
}

/// The pods and lines that a search selects. An empty field selects everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogSearchQuery {
    pub label_selector: String,
    pub pod: String,
    /// Workloads, such as `CronJob/report`.
    pub owners: Vec<String>,
    pub pattern: String,
    /// RFC 3339.
    pub until_time: Option<String>,
}

/// Data on one channel. The channels are those of Kubernetes' remote command protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChannelFrame {
    pub channel: u8,
    pub data: Bytes,
}

pub const STDIN: u8 = 0;

pub const STDOUT: u8 = 1;

pub const STDERR: u8 = 2;

/// The exit status: JSON of a `meta/v1 Status`.
pub const ERROR: u8 = 3;

/// The terminal's new size: JSON of width and height.
pub const RESIZE: u8 = 4;

/// The end of the data in this direction. Used in tunnels only: each client protocol has its own way to say it.
pub const ENDS: u8 = 5;

/// Both directions of a tunnel to a node. The tunnel ends when either is dropped.
pub struct TunnelChannels {
    pub from_node: Pin<Box<dyn Stream<Item = Result<ChannelFrame, Status>> + Send>>,
    pub to_node: Pin<Box<dyn Sink<ChannelFrame, Error = Status> + Send>>,
}

/// A command, its container, and its streams.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExecQuery {
    pub namespace: String,
    pub pod: String,
    pub uid: String,
    pub node: String,
    pub container: String,
    /// Empty to attach to the container's own process.
    pub command: Vec<String>,
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    pub tty: bool,
    pub attach: bool,
    /// The command specifies another user, and the client is allowed to do that.
    pub may_switch_user: bool,
}

/// A port of a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortForwardQuery {
    pub namespace: String,
    pub pod: String,
    pub uid: String,
    pub node: String,
    pub port: u16,
    /// Connect to the pod's address: only users who may forward ports may reach what listens on its loopback alone.
    pub at_address: bool,
    /// Connect to the kubelet API instead of a port, without TLS.
    pub node_api: bool,
}
