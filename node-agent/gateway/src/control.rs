//! The socket by which an agent tells its gateway what to serve: a line of JSON for each change, answered with an empty line. The line
//! `"metrics"` asks for what is counted, which comes before the empty line. After the line `"demand"` the gateway only reports
//! (`demand.rs`). The line `disk POLICY` says how full the disk may get.

use std::{
    fs, io,
    os::unix::{
        fs::PermissionsExt,
        net::{UnixListener as StdUnixListener, UnixStream as StdUnixStream},
    },
    path::Path,
    sync::Arc,
    time::Duration,
};

use copepod_base::{disk::DiskPolicy, remove_if_exists, task};
use copepod_daemons::succession::SETTLE_TIME;
use copepod_routes::{GatewayState, GatewayUpdate};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::{UnixListener, UnixStream},
    sync::{mpsc, oneshot},
};

use crate::{difference::difference, ports::Ports, proxy::Proxy};

/// A former gateway that hangs finds the order when it wakes up.
const RETIRE_MAX: Duration = Duration::from_secs(10);

const METRICS: &[u8] = b"\"metrics\"\n";
const DEMAND: &[u8] = b"\"demand\"\n";
const DISK: &str = "disk ";

/// Makes the socket, in the place of one that a former gateway has left.
pub fn bind(path: &Path) -> io::Result<StdUnixListener> {
    remove_if_exists(path)?;
    let listener = StdUnixListener::bind(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// An update, and its agent, who waits until it holds.
struct Order {
    update: GatewayUpdate,
    holds: oneshot::Sender<()>,
    /// Ends when the agent has its answer.
    answered: oneshot::Receiver<()>,
}

/// Does what agents say, one after the other, until there is nothing to serve or somebody else does.
pub async fn obey(
    control: StdUnixListener,
    proxy: &Arc<Proxy>,
    ports: &mut Ports,
    mut former: Option<GatewayLink>,
) -> io::Result<()> {
    let control = UnixListener::from_std(control)?;
    let (sender, mut orders) = mpsc::channel::<Order>(1);
    loop {
        tokio::select! {
            agent = control.accept() => {
                let (proxy, orders) = (proxy.clone(), sender.clone());
                let (agent, _) = agent?;
                task::isolated("gateway control connection", async move {
                    if let Err(error) = hear(agent, &proxy, &orders).await {
                        tracing::warn!(%error, "failed to read an update from the agent; closing its connection");
                    }
                });
            }
            Some(order) = orders.recv() => {
                let is_over = order.update.drain;
                proxy.apply(order.update);
                ports.follow_table();
                if let Some(former) = former.take() {
                    ports.before_exit(retire(former));
                }
                let _ = order.holds.send(());
                if is_over || proxy.table().is_empty() {
                    let _ = order.answered.await;
                    return Ok(());
                }
            }
        }
    }
}

/// Gateways outlive their agents, so the former one may be of any release. Not all of them pause before they close.
async fn retire(former: GatewayLink) {
    tokio::time::sleep(SETTLE_TIME).await;
    if let Ok(Err(error)) = tokio::time::timeout(RETIRE_MAX, former.drain()).await {
        tracing::warn!(%error, "failed to tell the former gateway to end");
    }
}

async fn hear(agent: UnixStream, proxy: &Proxy, orders: &mpsc::Sender<Order>) -> io::Result<()> {
    let mut agent = BufReader::new(agent);
    let mut line = Vec::new();
    while agent.read_until(b'\n', &mut line).await? > 0 {
        if line == DEMAND {
            tokio::select! {
                _agent_has_ended = proxy.report_demand(&mut agent) => return Ok(()),
                // The agent has to turn to the gateway that has taken over.
                () = orders.closed() => return Ok(()),
            }
        }
        let (answer_written, answered) = oneshot::channel();
        if line == METRICS {
            let text = proxy.metrics().text() + &proxy.table().certificate_metrics();
            agent.write_all(text.as_bytes()).await?;
        } else if let Some(policy) = line.strip_prefix(DISK.as_bytes()) {
            let policy = String::from_utf8_lossy(policy).trim_end().parse().map_err(io::Error::other)?;
            proxy.set_disk_policy(policy);
        } else {
            let (holds, is_held) = oneshot::channel();
            let order = Order { update: serde_json::from_slice(&line)?, holds, answered };
            if orders.send(order).await.is_err() || is_held.await.is_err() {
                return Ok(());
            }
        }
        line.clear();
        agent.write_all(b"\n").await?;
        let _ = answer_written.send(());
    }
    Ok(())
}

/// An agent's end of the socket.
pub struct GatewayLink {
    stream: BufReader<UnixStream>,
    /// What the gateway serves; `None` until it was told by this agent.
    told: Option<GatewayState>,
}

impl GatewayLink {
    pub async fn connect(socket: &Path) -> io::Result<GatewayLink> {
        Ok(GatewayLink { stream: BufReader::new(UnixStream::connect(socket).await?), told: None })
    }

    pub(crate) fn of(stream: StdUnixStream) -> io::Result<GatewayLink> {
        stream.set_nonblocking(true)?;
        Ok(GatewayLink { stream: BufReader::new(UnixStream::from_std(stream)?), told: None })
    }

    /// Whether the gateway runs the program that this process runs. After an upgrade it does not.
    pub fn is_same_program(&self) -> bool {
        copepod_daemons::is_same_program(self.stream.get_ref())
    }

    /// Has the gateway serve this. When it returns, the next request is answered by it.
    pub async fn serve(&mut self, wanted: &GatewayState) -> io::Result<()> {
        let mut update = match &self.told {
            Some(told) => difference(told, wanted),
            None => difference(&GatewayState::default(), wanted),
        };
        update.reset = self.told.is_none();
        if update != GatewayUpdate::default() {
            self.say(&update).await?;
            self.told = Some(wanted.clone());
        }
        Ok(())
    }

    /// Tells the gateway how full the disk may get. Send this only to a gateway that runs the same program.
    pub async fn set_disk_policy(&mut self, policy: DiskPolicy) -> io::Result<()> {
        self.stream.write_all(format!("{DISK}{policy}\n").as_bytes()).await?;
        self.answer().await.map(drop)
    }

    /// What the gateway has counted, in Prometheus' text format.
    pub async fn metrics(&mut self) -> io::Result<String> {
        self.stream.write_all(METRICS).await?;
        self.answer().await
    }

    /// Calls `heard` with the JSON of each `DemandReport`, until the gateway ends.
    pub async fn follow_demand(mut self, mut heard: impl FnMut(String)) -> io::Result<()> {
        self.stream.write_all(DEMAND).await?;
        let mut reports = self.stream.lines();
        while let Some(report) = reports.next_line().await? {
            heard(report);
        }
        Ok(())
    }

    /// Has the gateway answer the requests that it has, and end.
    pub async fn drain(mut self) -> io::Result<()> {
        self.say(&GatewayUpdate { drain: true, ..GatewayUpdate::default() }).await
    }

    /// Returns when the gateway has ended.
    pub async fn closed(&mut self) {
        // It says nothing unasked.
        let _ = self.stream.fill_buf().await;
    }

    async fn say(&mut self, update: &GatewayUpdate) -> io::Result<()> {
        let mut line = serde_json::to_vec(update)?;
        line.push(b'\n');
        self.stream.write_all(&line).await?;
        self.answer().await.map(drop)
    }

    /// All before the empty line.
    async fn answer(&mut self) -> io::Result<String> {
        let mut answer = String::new();
        loop {
            let before = answer.len();
            match self.stream.read_line(&mut answer).await? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                1 => {
                    answer.truncate(before);
                    return Ok(answer);
                }
                _ => (),
            }
        }
    }
}
