//! Sends orders to machines, and finds out what they run: servers by HTTP, nodes through tunnels.

use std::{collections::BTreeMap, io::Read, sync::Arc, time::Duration};

use axum::{
    Json, Router,
    body::to_bytes,
    extract::State,
    middleware,
    response::{IntoResponse, Response},
    routing::post,
};
use bytes::Bytes;
use copepod_api::{ClusterLevel, NodeReadiness, Object, Status, StatusResult, resource::NODES};
use copepod_base::task;
use copepod_rpc::caller_authorization;
use copepod_store::LeaderLocation;
use copepod_upgrades::{
    BinaryChunk, BuildInfo, CHUNK_BYTES, MachineContact, MachineId, MachineOrder, MachineReport, MachineRole,
    ReleaseBinary, UpgradeMachine, encode_message,
};
use futures::{StreamExt, future::join_all};
use http::StatusCode;
use tokio::time::timeout;

use crate::ClusterUpgrades;

const PATH: &str = "/copepod/v1/machine";

/// A machine's first report includes the checksum of its binary, which it has to read for that.
const REPORT_MAX: Duration = Duration::from_secs(10);

/// For the other orders: a checksum, a signature, and a start of the binary.
const ORDER_MAX: Duration = Duration::from_secs(60);

/// How many nodes are asked at once.
const QUESTIONS_MAX: usize = 64;

/// What nodes have answered, by name.
pub type NodeAnswers = BTreeMap<String, MachineContact>;

/// Where this server takes orders from the others. An empty message only asks whether it is up to date.
pub fn router(upgrades: Arc<ClusterUpgrades>) -> Router {
    async fn answer(State(upgrades): State<Arc<ClusterUpgrades>>, message: Bytes) -> Response {
        let response = if message.is_empty() {
            upgrades.store.linearizable_view().await.map(|_| StatusCode::OK.into_response())
        } else {
            upgrades.obey(message.into()).await.map(|report| Json(report).into_response())
        };
        response.unwrap_or_else(|status| (StatusCode::UNPROCESSABLE_ENTITY, Json(status.to_value())).into_response())
    }
    let authorize = middleware::from_fn(caller_authorization::authorize_caller);
    Router::new().route(PATH, post(answer)).route_layer(authorize).with_state(upgrades)
}

impl ClusterUpgrades {
    /// A server that is behind or cut off does not answer: another one must not be restarted on its word.
    async fn obey(&self, message: Vec<u8>) -> StatusResult<MachineReport> {
        self.store.linearizable_view().await?;
        self.binaries.obey(message).await
    }

    /// Returns whether a server responds and is up to date. Unlike a report, this does not wait for the checksum of its
    /// binary, which can time out on a busy machine.
    pub(super) async fn is_server_healthy(&self, name: &str) -> bool {
        let probe = async {
            if name == self.name {
                return self.store.linearizable_view().await.is_ok();
            }
            self.order_server(name, Vec::new()).await.is_ok()
        };
        timeout(REPORT_MAX, probe).await.unwrap_or(false)
    }

    /// Errors name the machine. Their code is 500 or more if the order may succeed later.
    pub(super) async fn order(
        &self,
        id: &MachineId,
        order: &MachineOrder,
        chunk: &[u8],
    ) -> StatusResult<MachineReport> {
        let message = encode_message(order, chunk);
        let answer = async {
            let answer = match id.role {
                MachineRole::Server if id.name == self.name => return self.obey(message).await,
                MachineRole::Server => self.order_server(&id.name, message).await?,
                MachineRole::Node => self.tunnels.upgrade(&id.name, message).await?,
            };
            serde_json::from_slice(&answer).map_err(Status::internal)
        };
        let limit =
            if matches!(order, MachineOrder::Report | MachineOrder::AwaitTrial) { REPORT_MAX } else { ORDER_MAX };
        let answer = timeout(limit, answer).await.unwrap_or_else(|_| Err(Status::timeout("no response")));
        answer.map_err(|status| Status::new(status.code(), status.reason(), format!("{id}: {}", status.message())))
    }

    async fn order_server(&self, name: &str, message: Vec<u8>) -> StatusResult<Bytes> {
        let member = self.replica.members().into_iter().find(|member| member.name == name);
        let member = member.ok_or_else(|| Status::unavailable("it was removed from the cluster"))?;
        let response = self.servers.post(&member.address, PATH, message.into()).await;
        let (head, body) = response.ok_or_else(|| Status::unavailable("no response"))?.into_parts();
        let body = to_bytes(body, CHUNK_BYTES).await.map_err(Status::internal)?;
        match head.status {
            StatusCode::OK => Ok(body),
            code => {
                let status = serde_json::from_slice(&body).ok().and_then(Status::from_value);
                Err(status.unwrap_or_else(|| Status::internal(code)))
            }
        }
    }

    async fn contact(&self, id: &MachineId) -> MachineContact {
        match self.order(id, &MachineOrder::Report, &[]).await {
            Ok(report) => MachineContact::Reported(Box::new(report)),
            Err(_) => MachineContact::Silent,
        }
    }

    /// All servers with their reports, and all nodes as their objects describe them.
    pub(super) async fn survey(&self) -> Vec<UpgradeMachine> {
        let leader = self.replica.role().borrow().leader.as_ref().map(|leader| leader.id);
        let servers = self.replica.members().into_iter().map(|member| async move {
            let id = MachineId { role: MachineRole::Server, name: member.name };
            let contact = self.contact(&id).await;
            let build = match &contact {
                MachineContact::Reported(report) => Some(report.running.build.clone()),
                _ => None,
            };
            UpgradeMachine { id, build, is_leader: leader == Some(member.id), contact, is_refused: false }
        });
        let mut machines = join_all(servers).await;
        let view = self.store.view();
        machines.extend(view.objects(&NODES, None).filter_map(|node| self.describe_node(node, view.level())));
        machines
    }

    /// `None` if another agent, such as a kubelet, runs the node.
    fn describe_node(&self, node: &Object, level: ClusterLevel) -> Option<UpgradeMachine> {
        let id = MachineId { role: MachineRole::Node, name: node.key.name().to_owned() };
        let is_connected = self.hub.is_connected(&id.name);
        let build = match is_connected {
            true => BuildInfo::named(node.meta.annotations.get(BuildInfo::ANNOTATION)),
            false => BuildInfo::last_run_by(node)?,
        };
        let is_refused = !build.supports(level);
        let contact = match (is_connected, node.node_facts().health) {
            (true, _) => MachineContact::Alive,
            // Its node may be Ready, but it takes no orders, and a higher level changes nothing for it.
            (false, _) if is_refused => MachineContact::Absent,
            (false, NodeReadiness::Ready) if self.store.leader() == LeaderLocation::Here => MachineContact::Silent,
            (false, NodeReadiness::Ready) => MachineContact::Alive,
            (false, _) => MachineContact::Absent,
        };
        Some(UpgradeMachine { id, build: Some(build), is_leader: false, contact, is_refused })
    }

    /// `survey` with the reports of connected nodes. Only those that are not in `answers` are asked.
    pub(super) async fn survey_with_nodes(&self, answers: &mut NodeAnswers) -> Vec<UpgradeMachine> {
        let mut machines = self.survey().await;
        let is_connected = |machine: &UpgradeMachine| !machine.is_server() && machine.contact == MachineContact::Alive;
        let unknown = machines.iter().filter(|it| is_connected(it) && !answers.contains_key(&it.id.name));
        let unknown: Vec<MachineId> = unknown.map(|machine| machine.id.clone()).collect();
        let asked = futures::stream::iter(unknown).map(|id| async move {
            let contact = self.contact(&id).await;
            (id.name, contact)
        });
        answers.extend(asked.buffer_unordered(QUESTIONS_MAX).collect::<Vec<_>>().await);
        for machine in machines.iter_mut().filter(|machine| is_connected(machine)) {
            machine.contact = answers.get(&machine.id.name).cloned().unwrap_or(MachineContact::Silent);
        }
        machines
    }

    /// Sends a machine a binary that this server has, unless the machine has it. Returns whether it was sent.
    pub(super) async fn stage(
        &self,
        to: &UpgradeMachine,
        binary: &ReleaseBinary,
        all: &[ReleaseBinary],
    ) -> StatusResult<bool> {
        if to.report().is_some_and(|report| report.stored.contains(&binary.sha256)) {
            return Ok(false);
        }
        let missing = |error| {
            let why = format!("the leader {} cannot read the binary ({error}); run the upgrade again", self.name);
            Status::new(410, "Gone", why)
        };
        let mut file = std::fs::File::open(self.binaries.path(&binary.sha256)).map_err(missing)?;
        let keep: Vec<String> = all.iter().map(|binary| binary.sha256.clone()).collect();
        for offset in (0..binary.size).step_by(CHUNK_BYTES) {
            let read = task::blocking("binary read", move || {
                let mut bytes = Vec::with_capacity(CHUNK_BYTES);
                file.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut bytes).map(|_| (file, bytes))
            });
            let bytes;
            (file, bytes) = read.await.map_err(Status::internal)?.map_err(missing)?;
            let chunk = BinaryChunk { sha256: binary.sha256.clone(), size: binary.size, offset, keep: keep.clone() };
            if self.order(&to.id, &MachineOrder::Store(chunk), &bytes).await?.stored.contains(&binary.sha256) {
                break;
            }
        }
        Ok(true)
    }
}
