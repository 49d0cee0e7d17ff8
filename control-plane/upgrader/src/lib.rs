//! A server's part in upgrades: it takes the commands of `copepod upgrade`, and as the leader carries out the steps that
//! `copepod_upgrades` decides on. It does the same for `copepod reboot`, which never runs during an upgrade.

mod commands;
mod driver;
mod machines;
mod reboots;

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use copepod_api::{
    ClusterLevel, Gate, Key, Request, Revision, Status, StatusResult, Timestamp, User,
    k8s_openapi::api::core::v1::ConfigMap, resource::CONFIG_MAPS,
};
use copepod_apiserver::Forwarder;
use copepod_binaries::BinaryStore;
use copepod_nodes::NodeHub;
use copepod_replica::Replica;
use copepod_rpc::NodeTunnels;
use copepod_scheduler::MeasuredMemory;
use copepod_store::{ClusterStore, View};
use copepod_upgrades::UpgradeState;
use futures::future::BoxFuture;
use serde_json::json;
use tokio::sync::{Mutex, Notify};

pub use commands::UpgradeCommands;
pub use driver::run;
pub use machines::router;
pub use reboots::run_reboots;

/// Writes a backup of a state to a file. It blocks.
pub type StateWriter = Arc<dyn Fn(&View, &Path) -> io::Result<()> + Send + Sync>;

/// Returns the scheduler's measurements, with which a plan chooses the same nodes as the scheduler.
pub type MeasuredMemorySource = Arc<dyn Fn() -> MeasuredMemory + Send + Sync>;

/// What upgrades need of a server.
pub struct UpgradedServer {
    pub name: String,
    /// Where the state is saved before an upgrade.
    pub backup_path: PathBuf,
    pub back_up: StateWriter,
    pub binaries: Arc<BinaryStore>,
    pub store: Arc<dyn ClusterStore>,
    pub replica: Replica,
    pub hub: Arc<NodeHub>,
    pub servers: Forwarder,
    pub measured_memory: MeasuredMemorySource,
}

pub struct ClusterUpgrades {
    /// Of this server.
    name: String,
    backup_path: PathBuf,
    started: Timestamp,
    binaries: Arc<BinaryStore>,
    store: Arc<dyn ClusterStore>,
    replica: Replica,
    tunnels: NodeTunnels,
    back_up: StateWriter,
    hub: Arc<NodeHub>,
    servers: Forwarder,
    measured_memory: MeasuredMemorySource,
    /// Wakes the driver after a command.
    changed: Notify,
    starting: Mutex<Option<commands::RolloutStart>>,
}

/// The ConfigMap at one revision.
#[derive(Clone)]
struct StoredUpgrade {
    level: ClusterLevel,
    state: UpgradeState,
    level_raised_at: Option<Timestamp>,
    /// `None` until the state of version 0.1.0 is converted.
    revision: Option<Revision>,
}

impl StoredUpgrade {
    fn read(view: &View) -> StoredUpgrade {
        let object = view.object(&Key::new(CONFIG_MAPS, ClusterLevel::NAMESPACE, ClusterLevel::CONFIG_MAP));
        let state =
            object.and_then(|object| serde_json::from_str(object.value()["data"][UpgradeState::KEY].as_str()?).ok());
        let revision = object.map(|object| object.revision);
        StoredUpgrade {
            level: view.level(),
            state: state.unwrap_or_default(),
            level_raised_at: view.level_raised_at(),
            revision,
        }
    }
}

/// Returns the PVCs that the conversion has declared shared, until the upgrade is finalized.
fn shared_claims(view: &View) -> Vec<String> {
    let object = view.object(&Key::new(CONFIG_MAPS, ClusterLevel::NAMESPACE, ClusterLevel::CONFIG_MAP));
    let list = object.and_then(|object| object.value()["data"][ClusterLevel::SHARED_CLAIMS_KEY].as_str());
    let list = list.filter(|_| view.level() < Gate::HeldWriters.level());
    list.into_iter().flat_map(str::split_whitespace).map(str::to_owned).collect()
}

impl ClusterUpgrades {
    pub fn new(server: UpgradedServer) -> Arc<ClusterUpgrades> {
        Arc::new(ClusterUpgrades {
            name: server.name,
            backup_path: server.backup_path,
            started: Timestamp::now(),
            binaries: server.binaries,
            store: server.store,
            replica: server.replica,
            tunnels: NodeTunnels::new(server.hub.clone()),
            back_up: server.back_up,
            hub: server.hub,
            servers: server.servers,
            measured_memory: server.measured_memory,
            changed: Notify::new(),
            starting: Mutex::default(),
        })
    }

    /// A server's new binary is healthy when it is part of a quorum and has applied the log.
    pub fn confirm_binary(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let store = &self.store;
            self.binaries.confirm_when_healthy(|| async move { store.linearizable_view().await.is_ok() }).await;
        })
    }

    async fn read(&self) -> StatusResult<StoredUpgrade> {
        Ok(StoredUpgrade::read(&self.store.linearizable_view().await?))
    }

    /// Fails if the ConfigMap has changed since `stored` was read.
    async fn write(&self, stored: &StoredUpgrade) -> StatusResult<()> {
        let state = serde_json::to_string(&stored.state).map_err(Status::internal)?;
        let revision = stored.revision.ok_or_else(|| Status::unavailable("the cluster's data is not converted yet"))?;
        let patch = json!({
            "metadata": {"resourceVersion": revision.to_string()},
            "data": {
                ClusterLevel::KEY: stored.level.to_string(),
                ClusterLevel::RAISED_AT_KEY: stored.level_raised_at,
                UpgradeState::KEY: state,
            },
        });
        let user = User::system(ClusterLevel::WRITER);
        let request = Request::merge::<ConfigMap>(&user, ClusterLevel::NAMESPACE, ClusterLevel::CONFIG_MAP, patch);
        self.store.submit(vec![request]).await.map_err(|status| match status.code() {
            // On this code the client repeats its command.
            409 => Status::unavailable("the state of the upgrade has just changed; try again"),
            _ => status,
        })?;
        self.changed.notify_one();
        Ok(())
    }

    /// Raises the cluster level.
    async fn finalize(&self, stored: StoredUpgrade, level: ClusterLevel) -> StatusResult<()> {
        let state = UpgradeState { is_held: false, ready_since: None, ..stored.state };
        let level_raised_at = if level > stored.level { Some(Timestamp::now()) } else { stored.level_raised_at };
        self.write(&StoredUpgrade { level, state, level_raised_at, ..stored }).await?;
        tracing::info!(%level, "the upgrade is finalized");
        Ok(())
    }
}
