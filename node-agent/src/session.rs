//! The session with the control plane. The agent dials it, and dials again when it breaks.
//!
//! None of this affects running containers. Servers are tried in turn, the leader first once it is known. The pause
//! between attempts grows, and has jitter so that it differs between nodes.
//!
//! Sessions run on a `DiskFreeThread`, so that a node whose disk hangs still sends heartbeats and follows a new leader.
//! They leave all work with files to the main thread (`updates`, `usage`).

mod connect_backoff;
mod generation_check;
mod reports;
mod updates;
mod usage;

use std::{collections::VecDeque, error::Error, sync::Arc, time::Duration};

use bytes::Bytes;
use copepod_api::Timestamp;
use copepod_binaries::from_this_build;
use copepod_cluster_client::{ApiClient, RenewalByKey, ServerDialer};
use copepod_host::stalls::AgentWork;
use copepod_interfaces::AgentConnectionState;
use copepod_proto::nodes::{
    Acknowledged, Delta, FromNode, Hello, StatusBatch, ToNode, Welcome, from_node, nodes_client::NodesClient, to_node,
};
use prost::Message;
use rand::RngExt;
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, Interval, MissedTickBehavior},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use self::{
    connect_backoff::{ConnectBackoff, SessionEnd},
    updates::{AppliedPoint, SessionUpdate, UpdateProgress, UpdateQueues},
    usage::UsagePatcher,
};

pub use self::{reports::NodeReports, updates::UpdateApplier, usage::UsageSampler};

/// The pause while the agent knows no server.
const NOBODY: Duration = Duration::from_secs(2);

/// When the log says why there is no session: later than an election ends, and then once a minute.
const WARN_FIRST: Duration = Duration::from_secs(5);
const WARN_AGAIN: Duration = Duration::from_secs(60);

/// The shortest interval between two messages with statuses. Changes in between are sent together, and a single change
/// is sent at once.
const GATHER: Duration = Duration::from_millis(2);

/// The size limit of a message with statuses; more are sent in the next one. The server keeps a buffer as large as the
/// longest message of each session.
const BATCH_BYTES: usize = 2 * 1024;

/// Servers end the session at a message of more than 4 MiB, and the next session would send it again.
const SENT_BYTES_MAX: usize = 4_000_000;

/// The number of removed volumes in one message.
const VOLUMES_MAX: usize = 1_000;

/// The heartbeat interval until the server sends another one.
const HEARTBEAT: Duration = Duration::from_secs(1);

/// How long the answer to a heartbeat may take, or two heartbeat intervals if that is longer, as in large clusters. A
/// server that hangs answers nobody, and by then there is another leader. An overloaded server must not be left:
/// reconnecting would add to its load.
const HEARD_MAX: Duration = Duration::from_secs(4);

/// If the agent itself wakes up this much too late, it cannot conclude that the server is late.
const LATE_MAX: Duration = Duration::from_millis(500);

/// Messages that can wait do so for this part of the time by which the heartbeat interval exceeds the default. An
/// update for thousands of nodes keeps their server busy, and so do their answers: acknowledgements should arrive when
/// all nodes have the update.
const PAUSE_PART: u32 = 10;

/// The size of the queue of outgoing messages. Pod statuses wait outside of it, by pod, so it stays short.
const OUTBOX: usize = 64;

/// The two directions of a session: what it passes on, and what it reports.
pub struct ControlPlaneSession {
    pub dial: Arc<dyn ServerDialer>,
    pub api: ApiClient,
    pub connection_state: watch::Sender<AgentConnectionState>,
    pub updates: UpdateQueues,
    /// The pods that do not start before a server has confirmed them.
    pub unconfirmed_pods: watch::Receiver<Vec<String>>,
    pub reports: NodeReports,
}

impl ControlPlaneSession {
    fn report_deleted(&self) {
        if *self.connection_state.borrow() != AgentConnectionState::Deleted {
            tracing::warn!("{}", AgentConnectionState::Deleted.told(self.reports.name()));
            self.set_connection_state(AgentConnectionState::Deleted);
        }
    }

    fn set_connection_state(&self, state: AgentConnectionState) {
        let state = state.with_unconfirmed_pods(&self.unconfirmed_pods.borrow());
        self.connection_state.send_if_modified(|before| {
            let is_new = *before != state;
            *before = state;
            is_new
        });
    }
}

/// Runs sessions for as long as the agent runs.
pub async fn run_sessions(session: ControlPlaneSession) {
    let mut tries = ConnectBackoff::default();
    let mut next: VecDeque<String> = VecDeque::new();
    let mut warn_at = Instant::now() + WARN_FIRST;
    let mut without_leader = None;
    session.set_connection_state(AgentConnectionState::Disconnected("no connection attempted yet".to_owned()));
    loop {
        if next.is_empty() {
            next = session.dial.servers().into();
        }
        let Some(server) = next.pop_front() else {
            tokio::time::sleep(NOBODY).await;
            continue;
        };
        let end = run_session(&session, &server, &mut tries).await;
        session.dial.set_connect_max(tries.connect_max());
        match &end {
            SessionEnd::Removed => leave_or_rejoin(&session, &server).await,
            SessionEnd::Redirect(leader) => {
                tracing::debug!(server, leader, "redirected to the leader");
                if *leader != server {
                    next.push_front(leader.clone());
                }
            }
            SessionEnd::Duplicate(why) => return stand_down(&session, why).await,
            SessionEnd::Broken(why) => {
                warn_at = Instant::now() + WARN_FIRST;
                tracing::info!(server, why, "the session ended; reconnecting, pods keep running");
                session.set_connection_state(AgentConnectionState::Disconnected(format!("{server}: {why}")));
            }
            SessionEnd::Unanswered => {
                tracing::debug!(server, answer_max = ?tries.answer_max(), "no response");
                session.set_connection_state(AgentConnectionState::Disconnected(format!("{server}: no response")));
            }
            SessionEnd::Refused(why) | SessionEnd::Unavailable(why) => {
                tracing::debug!(server, why, "no session");
                session.set_connection_state(AgentConnectionState::Disconnected(format!("{server}: {why}")));
            }
        }
        if Instant::now() >= warn_at && !matches!(end, SessionEnd::Redirect(_)) {
            warn_at = Instant::now() + WARN_AGAIN;
            tracing::warn!("{}", session.connection_state.borrow().told(session.reports.name()));
        }
        let pause = jittered(tries.after(&end));
        // Each address at which nobody answers takes seconds, and after a move of all servers most are such. So a server
        // that only lacks a leader is asked again after each of them.
        match (&end, without_leader.take()) {
            (SessionEnd::Unavailable(_), _) => without_leader = Some(server),
            (SessionEnd::Refused(_) | SessionEnd::Unanswered, Some(waiting)) => {
                next.push_front(waiting);
                continue;
            }
            _ => (),
        }
        tokio::time::sleep(pause).await;
    }
}

/// Stops the pods in the journal, which the other machine runs, and waits for the operator.
async fn stand_down(session: &ControlPlaneSession, why: &str) {
    let state = AgentConnectionState::Duplicate(session.dial.stand_down(why));
    tracing::error!("{}", state.told(session.reports.name()));
    session.set_connection_state(state);
    session.updates.stop_pods().await;
    std::future::pending().await
}

/// Stops the pods of a deleted node, and joins again if the agent may.
async fn leave_or_rejoin(session: &ControlPlaneSession, server: &str) {
    session.updates.stop_pods().await;
    match session.dial.rejoin(server).await {
        Ok(true) => {
            session.set_connection_state(AgentConnectionState::Disconnected("joined with a new key".to_owned()))
        }
        Ok(false) => session.report_deleted(),
        Err(why) => session.set_connection_state(AgentConnectionState::Joining(format!(
            "its Node was deleted, and {server} refused to admit it again: {why}"
        ))),
    }
}

/// Why a server has not begun a session.
async fn refusal(session: &ControlPlaneSession, server: &str, status: tonic::Status) -> SessionEnd {
    if let Err(why) = generation_check::check_response(&*session.dial, status.metadata()) {
        return SessionEnd::Refused(why);
    }
    if status.metadata().contains_key(copepod_proto::NODE_KEY_ENDED) {
        return SessionEnd::Removed;
    }
    if status.code() == tonic::Code::AlreadyExists {
        return SessionEnd::Duplicate(status.message().to_owned());
    }
    // Only errors of the transport have a source. In TLS 1.3 the server checks the client's certificate after the
    // client's handshake is over, and its alert may be lost with the connection.
    let is_rejected = status.source().is_some();
    if is_rejected {
        match session.dial.renew_by_key(server).await {
            Ok(RenewalByKey::Renewed) => (),
            Ok(RenewalByKey::KeyHasEnded) => return SessionEnd::Removed,
            Err(why) => {
                let why = format!("the connection was closed, and renewing the certificate failed: {why}");
                return SessionEnd::Refused(why);
            }
        }
    }
    match status.code() {
        tonic::Code::Unavailable if !is_rejected => SessionEnd::Unavailable(status.message().to_owned()),
        code => SessionEnd::Refused(format!("{code}: {}", status.message())),
    }
}

fn jittered(pause: Duration) -> Duration {
    pause.mul_f64(rand::rng().random_range(0.5..1.5))
}

async fn run_session(session: &ControlPlaneSession, server: &str, tries: &mut ConnectBackoff) -> SessionEnd {
    let answer_max = tries.answer_max();
    let channel = match tokio::time::timeout(answer_max, session.dial.dial(server)).await {
        Ok(Ok(channel)) => channel,
        Ok(Err(error)) => return SessionEnd::Refused(error),
        Err(_) => return SessionEnd::Unanswered,
    };
    let mut client = NodesClient::new(channel.clone());
    let (outbox, outbound) = mpsc::channel(OUTBOX);
    let AppliedPoint { revision, mark } = session.updates.applied_point();
    let hello = Hello { node: session.reports.node_object().to_string().into(), revision, mark: Some(mark) };
    if outbox.send(message(from_node::Message::Hello(hello))).await.is_err() {
        return SessionEnd::Refused("the connection closed".into());
    }
    let mut request = from_this_build(ReceiverStream::new(outbound));
    if let Ok(instance) = session.dial.instance().parse() {
        request.metadata_mut().insert(copepod_proto::AGENT_INSTANCE, instance);
    }
    session.dial.name_authority(request.metadata_mut());
    generation_check::name_generation(&*session.dial, request.metadata_mut());
    let opened = tokio::time::timeout(answer_max, client.session(request)).await;
    let (metadata, inbound, _) = match opened {
        Ok(Ok(response)) => response.into_parts(),
        Ok(Err(status)) => return refusal(session, server, status).await,
        Err(_) => return SessionEnd::Unanswered,
    };
    if let Err(why) = generation_check::check_acceptance(&*session.dial, &metadata) {
        return SessionEnd::Refused(why);
    }
    if session.dial.follow_authority(server, &metadata).await {
        tracing::info!(server, "the cluster's CA has changed; reconnecting with a new certificate");
        return SessionEnd::Redirect(server.to_owned());
    }
    session.api.set_authority(session.dial.authority());
    session.api.connect(Some(channel.clone()));
    let mut open = OpenSession::new(session, server, &channel, answer_max);
    let end = exchange_messages(&mut open, outbox, inbound).await;
    session.api.connect(None);
    if open.is_welcome {
        tries.set_heartbeat_interval(open.heartbeat_interval);
    }
    if let (SessionEnd::Broken(why), true, false) = (&end, open.is_welcome, open.has_assignments) {
        tracing::warn!(server, why, "the session ended before its first update was applied");
        session.reports.conditions.failed(AgentWork::ApplyAssignments, why, Timestamp::now());
    }
    end
}

/// A session that a server has accepted: what it said so far, and when to send and to give up.
struct OpenSession<'a> {
    session: &'a ControlPlaneSession,
    server: &'a str,
    channel: &'a Channel,
    heartbeat_interval: Duration,
    heartbeat: Interval,
    usage: UsagePatcher,
    /// When the session ends unless the server sends something.
    silence_deadline: Instant,
    /// When pending events and acknowledgements are sent by themselves. Any other message before that takes them along.
    flush_at: Option<Instant>,
    is_welcome: bool,
    /// Whether the first delta was applied, which says what is assigned to this node.
    has_assignments: bool,
    delta_parts: Delta,
    updates: mpsc::Sender<SessionUpdate>,
    progress: watch::Receiver<UpdateProgress>,
}

impl<'a> OpenSession<'a> {
    fn new(
        session: &'a ControlPlaneSession,
        server: &'a str,
        channel: &'a Channel,
        answer_max: Duration,
    ) -> OpenSession<'a> {
        let (updates, progress) = session.updates.open();
        OpenSession {
            session,
            server,
            channel,
            heartbeat_interval: HEARTBEAT,
            heartbeat: pulse(HEARTBEAT),
            usage: UsagePatcher::default(),
            silence_deadline: Instant::now() + answer_max,
            flush_at: None,
            is_welcome: false,
            has_assignments: false,
            delta_parts: Delta::default(),
            updates,
            progress,
        }
    }

    /// The server sent nothing until the deadline.
    fn handle_silence(&mut self) -> Result<(), SessionEnd> {
        let now = Instant::now();
        if now < self.silence_deadline + LATE_MAX {
            return Err(match self.is_welcome {
                true => SessionEnd::Broken("the server stopped responding".into()),
                false => SessionEnd::Unanswered,
            });
        }
        // This machine was late itself, and may not have read what has arrived.
        self.silence_deadline = now + silence_max(self.heartbeat_interval);
        Ok(())
    }

    fn handle_message(&mut self, received: Result<Option<ToNode>, tonic::Status>) -> Result<(), SessionEnd> {
        self.silence_deadline = Instant::now() + silence_max(self.heartbeat_interval);
        let message = match received {
            Ok(Some(ToNode { message })) => message,
            Ok(None) if self.is_welcome => return Err(SessionEnd::Broken("the server closed the session".into())),
            Ok(None) => return Err(SessionEnd::Refused("the server closed the session immediately".into())),
            Err(status) if self.is_welcome => return Err(SessionEnd::Broken(status.message().to_owned())),
            Err(status) => return Err(SessionEnd::Refused(status.message().to_owned())),
        };

        match message {
            Some(to_node::Message::Welcome(welcome)) => self.handle_welcome(&welcome),
            Some(to_node::Message::Delta(part)) => return self.handle_delta_part(part),
            Some(to_node::Message::Released(released)) => self.pass_on(SessionUpdate::Released(released.uid)),
            Some(to_node::Message::OpenTunnel(open)) => {
                self.pass_on(SessionUpdate::OpenTunnel(Box::new((self.channel.clone(), self.server.to_owned(), open))));
            }
            Some(to_node::Message::Redirect(redirect)) => return Err(SessionEnd::Redirect(redirect.leader)),
            Some(to_node::Message::Heard(_)) | None => (),
        }
        Ok(())
    }

    fn handle_welcome(&mut self, welcome: &Welcome) {
        if welcome.heartbeat_milliseconds > 0 {
            self.heartbeat_interval = Duration::from_millis(welcome.heartbeat_milliseconds.into());
            self.heartbeat = pulse(self.heartbeat_interval);
            self.silence_deadline = Instant::now() + silence_max(self.heartbeat_interval);
            self.session.reports.statuses.set_start_delay(pause(self.heartbeat_interval));
        }
        if !std::mem::replace(&mut self.is_welcome, true) {
            tracing::info!(server = self.server, "session begins");
        }
        self.session.dial.learn(&welcome.servers);
        self.session.set_connection_state(AgentConnectionState::Connected { server: self.server.to_owned() });
    }

    /// Passes the delta on once it is complete.
    fn handle_delta_part(&mut self, part: Bytes) -> Result<(), SessionEnd> {
        let delta = match merge_delta_part(&mut self.delta_parts, part) {
            Ok(Some(delta)) => delta,
            Ok(None) => return Ok(()),
            Err(error) => {
                return Err(SessionEnd::Broken(format!("invalid update from the server: {error}")));
            }
        };
        self.pass_on(SessionUpdate::Delta(delta));
        Ok(())
    }

    /// A message is read only when the queue has room. If it is closed, `handle_progress` ends the session.
    fn pass_on(&self, update: SessionUpdate) {
        let _ = self.updates.try_send(update);
    }

    fn handle_progress(&mut self, is_applying: bool) -> Result<(), SessionEnd> {
        let UpdateProgress { has_assignments, is_node_deleted, failure } = self.progress.borrow_and_update().clone();
        if let Some(why) = failure.or_else(|| (!is_applying).then(|| "the agent is shutting down".to_owned())) {
            return Err(SessionEnd::Broken(why));
        }
        self.has_assignments = has_assignments;
        match is_node_deleted {
            true => self.session.report_deleted(),
            false => {
                self.session.set_connection_state(AgentConnectionState::Connected { server: self.server.to_owned() })
            }
        }
        Ok(())
    }

    fn flush_later(&mut self) {
        self.flush_at = Some(Instant::now() + jittered(pause(self.heartbeat_interval)));
    }
}

async fn exchange_messages(
    open: &mut OpenSession<'_>,
    outbox: mpsc::Sender<FromNode>,
    mut inbound: tonic::Streaming<ToNode>,
) -> SessionEnd {
    let reports = &open.session.reports;
    let mut applied_revision = reports.applied_revision.clone();
    applied_revision.mark_unchanged();
    let mut ports = reports.network.ports();
    // They may have changed since the first message.
    ports.iter_mut().for_each(watch::Receiver::mark_changed);
    let mut statuses_sent_at = Instant::now();
    loop {
        let next = tokio::select! {
            changed = open.progress.changed() => {
                if let Err(end) = open.handle_progress(changed.is_ok()) {
                    return end;
                }
                None
            }
            received = async {
                // Only this task fills the queue, so the room stays.
                drop(open.updates.reserve().await);
                tokio::time::timeout_at(open.silence_deadline, inbound.message()).await
            } => {
                let handled = match received {
                    Ok(received) => open.handle_message(received),
                    Err(_) => open.handle_silence(),
                };
                if let Err(end) = handled {
                    return end;
                }
                None
            }
            () = reports.statuses.changed(), if open.has_assignments => {
                if statuses_sent_at.elapsed() < GATHER {
                    tokio::time::sleep_until(statuses_sent_at + GATHER).await;
                }
                statuses_sent_at = Instant::now();
                let pods = reports.statuses.take(BATCH_BYTES, Instant::now().into_std());
                (!pods.is_empty()).then(|| from_node::Message::Statuses(StatusBatch { pods, ..StatusBatch::default() }))
            }
            () = reports.storage.come(), if open.has_assignments => {
                for names in reports.storage.take().chunks(VOLUMES_MAX) {
                    let batch = StatusBatch { removed_volumes: names.to_vec(), ..StatusBatch::default() };
                    if let Err(end) = send(&outbox, from_node::Message::Statuses(batch)).await {
                        return end;
                    }
                }
                None
            }
            Some(report) = reports.network.gateway_demand(), if open.is_welcome => {
                Some(from_node::Message::Demand(report.into()))
            }
            () = reports.conditions.changed(), if open.is_welcome => Some(reports.node_status()),
            report = reports::next_port_report(&mut ports), if open.is_welcome => Some(report),
            () = reports.devices.changed(), if open.is_welcome => Some(reports.node_status()),
            changed = applied_revision.changed(), if open.flush_at.is_none() => {
                if changed.is_err() {
                    return SessionEnd::Broken("the agent is shutting down".into());
                }
                applied_revision.mark_changed();
                open.flush_later();
                None
            }
            () = reports.events.come(), if open.is_welcome && open.flush_at.is_none() => {
                open.flush_later();
                None
            }
            () = tokio::time::sleep_until(open.flush_at.unwrap_or(open.silence_deadline)), if open.flush_at.is_some() => None,
            _ = open.heartbeat.tick(), if open.is_welcome => {
                Some(from_node::Message::Heartbeat(open.usage.shorten(reports.heartbeat().await)))
            }
        };
        if next.is_none() && open.flush_at.is_none_or(|flush_at| flush_at > Instant::now()) {
            continue;
        }
        open.flush_at = None;
        let events = if open.is_welcome { reports.events.take() } else { Vec::new() };
        let acknowledged = applied_revision.has_changed().unwrap_or(false).then(|| acknowledged(&mut applied_revision));
        for next in events.into_iter().map(from_node::Message::Event).chain(acknowledged).chain(next) {
            if let Err(end) = send(&outbox, next).await {
                return end;
            }
        }
    }
}

/// Each kind of message is bounded where it is built. One that is too long all the same must not end the session.
async fn send(outbox: &mpsc::Sender<FromNode>, next: from_node::Message) -> Result<(), SessionEnd> {
    let bytes = next.encoded_len();
    if bytes > SENT_BYTES_MAX {
        tracing::error!(bytes, "a report is too large to send to the server; dropping it");
        return Ok(());
    }
    outbox.send(message(next)).await.map_err(|_| SessionEnd::Broken("the connection closed".into()))
}

/// How long events and acknowledgements wait for another message on average. It is also the least delay of the first
/// status of a starting pod.
fn pause(every: Duration) -> Duration {
    every.saturating_sub(HEARTBEAT) / PAUSE_PART
}

fn acknowledged(applied_revision: &mut watch::Receiver<u64>) -> from_node::Message {
    from_node::Message::Acknowledged(Acknowledged { revision: *applied_revision.borrow_and_update() })
}

/// How long a server may send nothing.
fn silence_max(every: Duration) -> Duration {
    every + HEARD_MAX.max(every * 2)
}

/// A timer with a random phase: nodes that get an interval at the same time would otherwise send their heartbeats at
/// the same time forever.
fn pulse(every: Duration) -> Interval {
    let first = Instant::now() + every.mul_f64(rand::rng().random_range(0.0..1.0));
    let mut pulse = tokio::time::interval_at(first, every);
    pulse.set_missed_tick_behavior(MissedTickBehavior::Delay);
    pulse
}

/// Adds a part of a delta. Returns the delta once it is complete.
fn merge_delta_part(parts: &mut Delta, part: Bytes) -> Result<Option<Delta>, prost::DecodeError> {
    // Objects are slices of the buffer that is decoded. So this copies the message, and does not keep the connection's
    // larger buffer alive.
    let more = Delta::decode(Bytes::copy_from_slice(&part))?;
    if more.reset {
        // A former delta was not completed.
        *parts = Delta::default();
    }
    parts.revision = more.revision;
    parts.reset |= more.reset;
    parts.mark = more.mark.or(parts.mark);
    parts.changes.extend(more.changes);
    parts.slices.extend(more.slices);
    parts.peers.extend(more.peers);
    Ok((!more.more).then(|| std::mem::take(parts)))
}

fn message(message: from_node::Message) -> FromNode {
    FromNode { message: Some(message) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledgements_wait_only_where_there_are_many_nodes() {
        let milliseconds = |seconds| pause(Duration::from_secs(seconds)).as_millis();
        assert_eq!([1, 2, 16, 100].map(milliseconds), [0, 100, 1_500, 9_900]);
    }
}
