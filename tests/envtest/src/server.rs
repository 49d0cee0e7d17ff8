//! One server with the real store and API, and with no loops but those that kube-apiserver has itself.

use std::{path::Path, sync::Arc};

use arc_swap::ArcSwap;
use copepod_api::Request;
use copepod_apiserver::{ApiServerConfig, Webhooks};
use copepod_controllers::{Reconciler, cleanup::crd_finalizer};
use copepod_identity::IssuedCertificate;
use copepod_loops::{
    api_services::{self, LocalApiServices},
    controller_manager,
};
use copepod_nodes::NodeHub;
use copepod_replica::{LocalReplicas, Replica, ReplicaConfig, ReplicaStart};
use copepod_rpc::NodeTunnels;
use copepod_store::ClusterStore;
use copepod_writes::RaftClusterStore;
use tokio_util::sync::CancellationToken;

use crate::{FixtureResult, flags::EnvtestSettings};

pub async fn run(settings: EnvtestSettings, stop: CancellationToken) -> FixtureResult {
    if !settings.admits_service_accounts {
        copepod_registry::disable_admission_plugins(vec!["service_account"]);
    }
    let certificate = IssuedCertificate {
        certificate_pem: read(&settings.certificates.join("apiserver.crt"))?,
        key_pem: read(&settings.certificates.join("apiserver.key"))?,
    };
    let tls = copepod_identity::server_config(&read(&settings.client_ca)?, &certificate)?;

    let directory = tempfile::tempdir_in(&settings.certificates)?;
    let config = ReplicaConfig {
        id: 1,
        data_dir: directory.path().to_owned(),
        name: "envtest".to_owned(),
        address: settings.address.to_string(),
        start: ReplicaStart::Found,
        contacts: Vec::new(),
    };
    let replica = Replica::open(config, Arc::new(LocalReplicas::default()).transport(1))?;
    replica.role().wait_for(|role| role.leading).await?;
    let tunnels = Arc::new(NodeTunnels::new(NodeHub::new()));
    let store: Arc<dyn ClusterStore> = RaftClusterStore::open(replica.clone(), Webhooks::new(tunnels.clone()));
    let mut objects = copepod_bootstrap::initial_objects(&store.view(), settings.address, &settings.network);
    objects.retain(is_of_kube_apiserver);
    store.submit(objects).await.map_err(|status| status.to_string())?;

    let reconcilers: Vec<Arc<dyn Reconciler>> = vec![Arc::new(&crd_finalizer::CONTROLLER), Arc::new(LocalApiServices)];
    let router = copepod_apiserver::router(store.clone(), tunnels.clone(), ApiServerConfig::default());
    let listener = copepod_apiserver::listen(settings.address)?;
    let tls = Arc::new(ArcSwap::from_pointee(tls));
    tokio::select! {
        () = copepod_apiserver::serve(listener, tls, Arc::default(), router, stop) => (),
        () = controller_manager::run(store.clone(), reconcilers) => return Err("the controllers have ended".into()),
        () = api_services::run(store, tunnels) => return Err("the checks of APIServices have ended".into()),
    }
    replica.shutdown().await;
    Ok(())
}

fn read(file: &Path) -> FixtureResult<String> {
    Ok(std::fs::read_to_string(file).map_err(|error| format!("failed to read {}: {error}", file.display()))?)
}

/// Suites bring their own classes and CRDs, and count the Services.
fn is_of_kube_apiserver(request: &Request) -> bool {
    match &*request.target.resource.plural {
        "storageclasses" | "ingressclasses" | "customresourcedefinitions" => false,
        "services" | "endpoints" | "endpointslices" => &*request.target.namespace == "default",
        _ => true,
    }
}
