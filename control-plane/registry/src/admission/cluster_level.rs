//! Protects the ConfigMap with the cluster level and the state of upgrades and reboots. Whoever could write it could turn on
//! formats that some servers cannot read, or restart every machine.

use copepod_api::{ClusterLevel, StatusResult, resource::CONFIG_MAPS};
use serde_json::Value;

use super::{AdmissionPlugin, NONE, ObjectWrite};
use crate::{json::find_text, write_txn::WriteTxn};

pub const PLUGIN: AdmissionPlugin = AdmissionPlugin { validate, ..NONE };

fn validate(_: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, object: &Value) -> StatusResult<()> {
    let is_protected = write.is_of(&CONFIG_MAPS)
        && write.namespace() == ClusterLevel::NAMESPACE
        && find_text(object, "metadata.name") == Some(ClusterLevel::CONFIG_MAP);
    let user = &write.request.user;
    if !is_protected || (&*user.name == ClusterLevel::WRITER && user.is_in("system:masters")) {
        return Ok(());
    }
    Err(write.forbidden(object, "it stores the cluster level, which only `copepod upgrade` may change"))
}

#[cfg(test)]
mod tests {
    use copepod_api::{DeleteOptions, Request, User};
    use k8s_openapi::api::core::v1::ConfigMap;
    use serde_json::json;

    use super::*;
    use crate::tests::fixture::{self, Fixture};

    #[test]
    fn not_even_an_administrator_creates_changes_or_deletes_the_level() {
        let mut cluster = Fixture::new();
        let (admin, namespace, name) = (User::system("admin"), ClusterLevel::NAMESPACE, ClusterLevel::CONFIG_MAP);
        let refusal =
            |cluster: &mut Fixture, request| fixture::refusal(cluster.one(request).map(|reply| fixture::body(&reply)));
        let forged = Request { user: admin.clone(), ..ClusterLevel::NEWEST.create() };
        assert!(refusal(&mut cluster, forged).contains("only `copepod upgrade`"));
        assert_eq!(cluster.view.level(), ClusterLevel::default());
        cluster.one(ClusterLevel::NEWEST.create()).unwrap();
        let lowered = Request::merge::<ConfigMap>(&admin, namespace, name, json!({"data": {"level": "1"}}));
        assert!(refusal(&mut cluster, lowered).contains("only `copepod upgrade`"));
        let deleted = Request::delete::<ConfigMap>(&admin, namespace, name, DeleteOptions::default());
        assert!(refusal(&mut cluster, deleted).contains("cannot be deleted"));
        assert_eq!(cluster.view.level(), ClusterLevel::NEWEST);
    }
}
