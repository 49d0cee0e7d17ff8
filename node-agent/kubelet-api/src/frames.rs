//! The messages of a tunnel, and how a byte stream is carried in them.

use std::io;

use bytes::Bytes;
use copepod_api::Status;
use copepod_proto::nodes::TunnelData;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    sync::mpsc,
};
use tonic::Streaming;

/// How much is read at once.
const PART_BYTES: usize = 32 << 10;

/// The channels of Kubernetes' remote command protocol.
pub const DATA: u32 = 0;
pub const ERROR: u32 = 3;

/// Ends a stream in one direction.
pub const CLOSE: u32 = 5;

pub type TunnelSender = mpsc::Sender<TunnelData>;

pub async fn send(up: &TunnelSender, data: Vec<u8>) -> bool {
    up.send(TunnelData { id: String::new(), channel: DATA, data: Bytes::from(data) }).await.is_ok()
}

/// Copies data in both directions. `what` names the other end in errors.
pub async fn carry(
    from_pod: impl AsyncRead + Unpin,
    to_pod: impl AsyncWrite + Unpin,
    up: &TunnelSender,
    down: &mut Streaming<TunnelData>,
    what: &str,
) -> Result<(), Status> {
    if up.send(TunnelData::default()).await.is_err() {
        return Ok(());
    }
    // Each direction ends by itself, and both end when the client is gone.
    let upward = async { upward(from_pod, up).await.map_err(|error| failed(format!("{what}: {error}"))) };
    let downward = async {
        match downward(to_pod, down).await {
            true => Ok(()),
            false => Err(None),
        }
    };
    let upward = async { upward.await.map_err(Some) };
    match tokio::try_join!(upward, downward) {
        Err(Some(status)) => Err(status),
        _ => Ok(()),
    }
}

pub fn failed(why: String) -> Status {
    Status::new(500, "InternalError", why)
}

async fn upward(mut from_pod: impl AsyncRead + Unpin, up: &TunnelSender) -> io::Result<()> {
    let mut part = vec![0; PART_BYTES];
    loop {
        let n_bytes = from_pod.read(&mut part).await?;
        if n_bytes == 0 {
            let _ = up.send(TunnelData { channel: CLOSE, ..TunnelData::default() }).await;
            return Ok(());
        }
        if !send(up, part[..n_bytes].to_vec()).await {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
    }
}

/// False if the client disconnected before it ended its stream.
async fn downward(mut to_pod: impl AsyncWrite + Unpin, down: &mut Streaming<TunnelData>) -> bool {
    while let Ok(Some(data)) = down.message().await {
        if data.channel == CLOSE {
            let _ = to_pod.shutdown().await;
            return true;
        }
        // A pod that no longer reads may still send.
        let _ = to_pod.write_all(&data.data).await;
    }
    false
}
