//! Answers `copepod letsencrypt`, and the questions of `copepod apply` about certificates.

use std::{sync::Arc, time::Duration};

use copepod_api::{
    Gate, Key, Status, StatusResult, Timestamp, TypedObject,
    acme::{AcmeSetting, AcmeStatus},
    k8s_openapi::api::networking::v1::Ingress,
    resource::{INGRESSES, NAMESPACES},
};
use copepod_apiserver::CertificateEndpoint;
use copepod_controllers::{
    server_flags::ServerFlag,
    services::certificates::{CertificateOrder, sites},
};
use copepod_store::{ClusterStore, View, cluster_store::BoxFuture};
use serde_json::{Value, json};

use crate::{acme::AcmeSettings, stored_setting};

/// How long a new cluster may take to create its first objects.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub struct CertificateCommands {
    pub store: Arc<dyn ClusterStore>,
    /// This server's own ACME flags.
    pub flags: ServerFlag<AcmeSettings>,
}

impl CertificateEndpoint for CertificateCommands {
    fn status(&self) -> BoxFuture<'_, StatusResult<Value>> {
        Box::pin(async move {
            let view = self.store.linearizable_view().await?;
            let settings = AcmeSettings::in_effect(&view, &self.flags);
            let orders = CertificateOrder::all(&view).into_iter();
            let status = AcmeStatus {
                directory: settings.as_ref().map(|settings| settings.directory.url.clone()),
                email: settings.and_then(|settings| settings.email),
                is_rehearsal: view.is_rehearsal(),
                orders: orders
                    .map(|(_, order)| format!("{}: {}", order.namespace, order.state_with_next_attempt()))
                    .collect(),
            };
            Ok(json!(status))
        })
    }

    fn change(&self, setting: Option<AcmeSetting>) -> BoxFuture<'_, StatusResult<Value>> {
        Box::pin(async move {
            until_bootstrapped(&*self.store).await?;
            let view = self.store.linearizable_view().await?;
            if let Some(setting) = &setting {
                check(&view, setting).map_err(Status::bad_request)?;
            }

            self.store.submit(vec![stored_setting::write(&view, &self.flags, setting.as_ref())]).await?;
            self.status().await
        })
    }

    fn report<'a>(&'a self, namespace: &'a str, name: &'a str) -> BoxFuture<'a, StatusResult<Value>> {
        Box::pin(async move {
            let view = self.store.view();
            let ingress = ingress(&view, namespace, name)?;
            let directory = AcmeSettings::in_effect(&view, &self.flags).map(|settings| settings.directory);

            // The report reads every Ingress of the namespace.
            let task = copepod_base::task::blocking("site report", move || {
                sites::report(&view, &ingress, directory.as_ref(), Timestamp::now())
            });
            let report = task.await.map_err(Status::internal)?;
            Ok(json!(report))
        })
    }

    fn retry<'a>(&'a self, namespace: &'a str, name: &'a str) -> BoxFuture<'a, StatusResult<Value>> {
        Box::pin(async move {
            let view = self.store.view();
            let requests = sites::retry(&view, &ingress(&view, namespace, name)?, Timestamp::now());
            let n_orders = requests.len();
            if n_orders > 0 {
                self.store.submit(requests).await?;
            }
            Ok(json!({"retried": n_orders}))
        })
    }
}

/// Waits for the setting's namespace, which is created with the cluster level. `install` can be faster than that.
async fn until_bootstrapped(store: &dyn ClusterStore) -> StatusResult<()> {
    let namespace = Key::new(NAMESPACES, "", AcmeSetting::NAMESPACE);
    let created = async {
        while store.view().object(&namespace).is_none() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let waited = tokio::time::timeout(BOOTSTRAP_TIMEOUT, created).await;
    waited.map_err(|_| Status::unavailable("the cluster is still starting; try again"))
}

fn ingress(view: &View, namespace: &str, name: &str) -> StatusResult<TypedObject<Ingress>> {
    view.get::<Ingress>(namespace, name).ok_or_else(|| Status::not_found(&INGRESSES, name))
}

/// Checks that a setting would take effect on every leader.
fn check(view: &View, setting: &AcmeSetting) -> Result<(), String> {
    if view.is_rehearsal() {
        return Err("this cluster is a rehearsal, which never orders certificates".to_owned());
    }

    if !setting.terms_agreed {
        return Err("the CA requires you to agree to its terms of service".to_owned());
    }
    if setting.email.is_empty() {
        view.level().require(Gate::OptionalAcmeContact, "an ACME account without an email address")?;
    }
    setting.check()?;
    AcmeSettings::from(setting.clone()).check()
}
