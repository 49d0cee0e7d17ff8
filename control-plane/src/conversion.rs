//! Converts the state of an earlier release when this server begins to lead, before it decides any other write.

use std::{path::PathBuf, sync::Arc, time::Duration};

use axum::{
    extract::{Request, State},
    middleware::Next,
    response::Response,
};
use copepod_api::{ClusterLevel, Status, StatusResult, Timestamp, time};
use copepod_base::task;
use copepod_conversion::{convert, is_below_oldest_level};
use copepod_membership::key_directory::KeyDirectory;
use copepod_replica::Replica;
use copepod_storage::state_backup;
use copepod_store::{ClusterStore, View};
use copepod_writes::TermPreparation;
use futures::FutureExt;

/// The usual cause of a failure is a full disk, which a person has to fix.
const RETRY: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub struct StateConverter {
    pub replica: Replica,
    pub keys: KeyDirectory,
    /// Where the state is saved before its level is raised, which cannot be undone.
    pub backup_path: PathBuf,
}

impl StateConverter {
    pub fn into_preparation(self) -> TermPreparation {
        Arc::new(move |term| self.clone().run(term).boxed())
    }

    async fn run(self, term: u64) -> StatusResult<()> {
        let view = self.replica.view();
        let at = time::of_next_transaction(view.at(), Timestamp::now());
        let conversion = convert(&view, at, rand::random());
        if conversion.txn.ops.is_empty() {
            return Ok(());
        }

        let from = view.level();
        let failed =
            |why: String| Status::unavailable(format!("cannot convert the cluster's data of level {from}: {why}"));
        if is_below_oldest_level(&view) {
            self.back_up(view.clone()).await.map_err(failed)?;
        }

        let next = view.apply(&conversion.txn, at).map_err(|error| failed(error.to_string()))?;
        let committed = self.replica.propose(term, conversion.txn, at, &view, next).await;
        committed
            .map_err(|_| failed("this server is shutting down".to_owned()))?
            .map_err(|error| failed(error.to_string()))?;

        tracing::info!(%from, to = %from.max(ClusterLevel::OLDEST), "converted the cluster's data");
        for note in conversion.notes {
            tracing::warn!("{note}");
        }
        Ok(())
    }

    async fn back_up(&self, view: View) -> Result<(), String> {
        let StateConverter { replica, keys, backup_path } = self.clone();
        let written = task::blocking("backup before a conversion", move || {
            state_backup::write_upgrade_backup(&replica, &keys, &view, &backup_path)
        });

        let path = self.backup_path.display();
        match written.await.map_err(|error| error.to_string())? {
            Ok(()) => {
                tracing::info!(%path, "backed up the cluster's data before its conversion");
                Ok(())
            }
            Err(error) => {
                Err(format!("the backup {path} cannot be written first: {error}; fix that, and the server continues"))
            }
        }
    }
}

/// Returns when this term's conversion is done. It must be called on the leader.
///
/// A client can write an old form again afterwards, so the state may never become up to date during the term.
pub async fn until_converted(store: &dyn ClusterStore) {
    if convert(&store.view(), Timestamp::now(), 0).txn.ops.is_empty() {
        return;
    }

    // The first write of a term starts the conversion, even if it is empty.
    while let Err(status) = store.submit(Vec::new()).await {
        tracing::error!("{}; no controller runs and no node is admitted meanwhile", status.message());
        tokio::time::sleep(RETRY).await;
    }
}

/// Holds back the sessions of agents, whose defaults depend on what the conversion writes into their Nodes.
pub async fn hold_sessions(State(replica): State<Replica>, request: Request, next: Next) -> Response {
    if request.uri().path().ends_with("/Session") && is_below_oldest_level(&replica.view()) {
        return tonic::Status::unavailable("the cluster's data has not been converted to this version yet").into_http();
    }
    next.run(request).await
}

#[cfg(test)]
mod tests {
    use copepod_api::{EncodedObject, Key, Op, Precondition, Txn, resource::DEPLOYMENTS};
    use copepod_apiserver::Webhooks;
    use copepod_nodes::NodeHub;
    use copepod_replica::{LocalReplicas, ReplicaConfig, ReplicaStart};
    use copepod_rpc::NodeTunnels;
    use copepod_writes::RaftClusterStore;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn an_old_form_that_is_written_after_the_conversion_does_not_hold_the_controllers() {
        let dir = tempfile::tempdir().unwrap();
        let (name, address) = ("s1".to_owned(), "s1:1".to_owned());
        let data_dir = dir.path().to_owned();
        let config = ReplicaConfig { id: 1, data_dir, name, address, start: ReplicaStart::Found, contacts: Vec::new() };
        let replica = Replica::open(config, Arc::new(LocalReplicas::default()).transport(1)).unwrap();
        let term = replica.role().wait_for(|role| role.leading).await.unwrap().term;

        let keys = KeyDirectory::in_directory(dir.path().join("keys")).unwrap();
        let converter = StateConverter { replica: replica.clone(), keys, backup_path: dir.path().join("backup") };
        let webhooks = Webhooks::new(Arc::new(NodeTunnels::new(NodeHub::new())));
        let store = RaftClusterStore::open_prepared(replica.clone(), webhooks, Some(converter.into_preparation()));
        store.submit(Vec::new()).await.unwrap();

        let annotations = json!({"copepod.io/stopped-from": "3"});
        let deployment = json!({
            "apiVersion": "apps/v1", "kind": "Deployment",
            "metadata": {"namespace": "shop", "name": "web", "uid": "u", "annotations": annotations},
        });
        let key = Key::new(DEPLOYMENTS, "shop", "web");
        let txn =
            Txn { ops: vec![Op::Put { key, body: EncodedObject::encode(&deployment), expect: Precondition::Absent }] };
        let (view, now) = (replica.view(), Timestamp::now());
        let next = view.apply(&txn, now).unwrap();
        replica.propose(term, txn, now, &view, next).await.unwrap().unwrap();
        assert!(!convert(&store.view(), now, 0).txn.ops.is_empty());

        tokio::time::timeout(Duration::from_secs(60), until_converted(&*store)).await.unwrap();
        replica.shutdown().await;
    }
}
