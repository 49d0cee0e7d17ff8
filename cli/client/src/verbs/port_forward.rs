//! `copepod port-forward`: forwards local ports to a pod.
//!
//! Each connection has a WebSocket of its own, so an error breaks only that connection. When the pod is gone, another
//! pod of the same service or deployment replaces it.

use std::sync::Arc;

use clap::Args;
use copepod_api::json::text_at;
use futures::{SinkExt, StreamExt};
use k8s_openapi::api::core::v1::{Pod, Service};
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::Mutex,
    task::JoinSet,
};
use tokio_tungstenite::tungstenite::Message;

use crate::{
    cluster::targets::pods,
    connection::{ApiWebSocket, Client, rest_mapper},
    error::{CliError, CliResult, ErrorContext, FailureCause},
};

const PROTOCOL: &str = "v4.channel.k8s.io";

const DATA: u8 = 0;
const ERROR: u8 = 1;

/// Maximum number of bytes in one read.
const PART_BYTES: usize = 16 << 10;

#[derive(Args)]
pub struct PortForward {
    /// Pod, service or workload, as NAME or TYPE/NAME. If there are several pods, one is selected
    what: String,
    /// Ports to forward, as PORT, LOCAL:REMOTE, or :REMOTE to use a free local port. REMOTE can be a port name
    #[arg(required = true)]
    ports: Vec<String>,
    /// Local addresses to listen on, comma-separated
    #[arg(long, value_delimiter = ',', default_value = "localhost")]
    address: Vec<String>,
}

pub async fn run(forward: PortForward, client: &Client, namespace: &str) -> CliResult {
    let target = Arc::new(Target {
        client: client.clone(),
        namespace: namespace.to_owned(),
        what: pods::source(&forward.what, client, namespace).await?.what,
        pod: Mutex::new(None),
    });
    target.check_pod().await?;

    let mut listening = JoinSet::new();
    for text in &forward.ports {
        let (here, there) = text.split_once(':').unwrap_or((text, text));
        let there = target.port(there).await?;
        let here = match here {
            "" => 0,
            here => {
                here.parse::<u16>().or_else(|_| if here == text { Ok(there) } else { here.parse() }).context(text)?
            }
        };
        for address in &forward.address {
            let listener = TcpListener::bind((address.as_str(), here)).await.context(format!("{address}:{here}"))?;
            let own = listener.local_addr().context("failed to read the listen port")?;
            println!("Forwarding from {own} -> {there}");
            listening.spawn(listen(listener, there, target.clone()));
        }
    }
    tokio::select! {
        _ = tokio::signal::ctrl_c() => Ok(()),
        ended = listening.join_next() => match ended {
            Some(Ok(outcome)) => outcome,
            _ => Ok(()),
        },
    }
}

async fn listen(listener: TcpListener, port: u16, target: Arc<Target>) -> CliResult {
    loop {
        let (stream, _) = listener.accept().await.context("listening")?;
        let target = target.clone();
        tokio::spawn(async move {
            if let Err(failure) = target.serve(stream, port).await {
                eprintln!("{failure}");
            }
        });
    }
}

/// Where the ports are forwarded to.
struct Target {
    client: Client,
    namespace: String,
    what: String,
    /// The pod in use.
    pod: Mutex<Option<String>>,
}

impl Target {
    /// Fails if the target does not exist or has exited. A workload without pods is accepted, because scripts start
    /// forwarding directly after an apply.
    async fn check_pod(&self) -> CliResult {
        let name = match self.pod(None).await {
            Err(error) if error.cause == Some(FailureCause::NoPods) => {
                eprintln!("warning: {}; connections fail until one is running", error.message);
                return Ok(());
            }
            name => name?,
        };
        let pod = match self.client.api::<Pod>(&*self.namespace).get(&name).await? {
            // Forwarding does not require the permission to read the pod.
            Err(status) if status.code() == 403 => return Ok(()),
            pod => pod?,
        };

        if matches!(text_at(&pod, "status.phase"), "Succeeded" | "Failed") {
            return Err(CliError::new(format!("pod {name} has exited"))
                .hint(format!("see `copepod why pod/{name} -n {}`", self.namespace)));
        }
        Ok(())
    }

    /// The pod in use, or a new one if that is `gone`.
    async fn pod(&self, gone: Option<&str>) -> CliResult<String> {
        let mut pod = self.pod.lock().await;
        if let Some(name) = pod.as_deref().filter(|name| gone != Some(*name)) {
            return Ok(name.to_owned());
        }
        let next = pods::one(&self.what, &self.client, &self.namespace).await?;
        if let Some(gone) = gone.filter(|gone| *gone != next) {
            eprintln!("pod {gone} is no longer reachable; switching to {next}");
        }
        *pod = Some(next.clone());
        Ok(next)
    }

    /// Resolves a port by number or name. For a service, that is the target port of its pods.
    async fn port(&self, text: &str) -> CliResult<u16> {
        let of_service = self
            .what
            .split_once('/')
            .filter(|(kind, _)| rest_mapper::built_in_named(kind).is_some_and(|kind| kind.plural == "services"));
        let mut wanted = text.to_owned();
        if let Some((_, name)) = of_service {
            let service = self.client.api::<Service>(&*self.namespace).get(name).await??;
            let ports = service["spec"]["ports"].as_array().into_iter().flatten();
            let mut ports = ports
                .filter(|port| port["name"] == text || text.parse::<u16>().is_ok_and(|number| port["port"] == number));
            let port = ports.next().ok_or_else(|| CliError::new(format!("{} has no port {text}", self.what)))?;
            wanted = match &port["targetPort"] {
                Value::String(name) => name.clone(),
                Value::Number(number) => number.to_string(),
                _ => port["port"].to_string(),
            };
        }
        if let Ok(number) = wanted.parse() {
            return Ok(number);
        }
        let pod = self.client.api::<Pod>(&*self.namespace).get(&self.pod(None).await?).await??;
        let containers = pod["spec"]["containers"].as_array().into_iter().flatten();
        let mut ports = containers.flat_map(|container| container["ports"].as_array().into_iter().flatten());
        let port = ports.find(|port| port["name"] == wanted).and_then(|port| port["containerPort"].as_u64());
        let port = port.and_then(|port| u16::try_from(port).ok());
        port.ok_or_else(|| CliError::new(format!("{} has no port named {wanted}", self.what)))
    }

    async fn serve(&self, stream: TcpStream, port: u16) -> CliResult {
        let pod = self.pod(None).await?;
        match self.open(&pod, port).await {
            Ok(socket) => forward(stream, socket).await,
            Err(failure) => {
                let next = self.pod(Some(&pod)).await?;
                if next == pod {
                    return Err(failure);
                }
                forward(stream, self.open(&next, port).await?).await
            }
        }
    }

    async fn open(&self, pod: &str, port: u16) -> CliResult<ApiWebSocket> {
        let path = format!("{}/portforward?ports={port}", self.client.api::<Pod>(&*self.namespace).path(pod));
        Ok(self.client.websocket(&path, PROTOCOL).await??)
    }
}

/// Forwards one connection.
async fn forward(stream: TcpStream, socket: ApiWebSocket) -> CliResult {
    let (mut from_here, mut to_here) = stream.into_split();
    let (mut to_server, mut from_server) = socket.split();
    let up = async {
        let mut part = vec![DATA; 1 + PART_BYTES];
        while let Ok(n_bytes @ 1..) = from_here.read(&mut part[1..]).await {
            if to_server.send(Message::binary(part[..=n_bytes].to_vec())).await.is_err() {
                return;
            }
        }
        // The response to the last request may still be on its way.
        std::future::pending::<()>().await;
    };
    let down = async {
        // The first message of each channel holds the port number.
        let mut is_named = [false; 2];
        while let Some(Ok(message)) = from_server.next().await {
            let Message::Binary(bytes) = message else { continue };
            let Some((channel, data)) = bytes.split_first() else { continue };
            let Some(named) = is_named.get_mut(usize::from(*channel)) else { continue };
            match (std::mem::replace(named, true), *channel) {
                (false, _) => {}
                (true, ERROR) => return Err(CliError::new(String::from_utf8_lossy(data).into_owned())),
                (true, _) => {
                    if to_here.write_all(data).await.is_err() {
                        return Ok(());
                    }
                }
            }
        }
        let _ = to_here.shutdown().await;
        Ok(())
    };
    tokio::select! {
        () = up => Ok(()),
        outcome = down => outcome,
    }
}
