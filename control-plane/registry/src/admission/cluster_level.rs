//! Protects the ConfigMap with the cluster level and the state of upgrades and reboots. Whoever could write it could turn on
//! formats that some servers cannot read, or restart every machine. Also refuses Revocations and end dates of
//! Users while older servers would ignore them.

use copepod_api::account_keys;
use copepod_api::{ClusterLevel, Resource, StatusResult, resource::CONFIG_MAPS};
use serde_json::Value;

use super::{AdmissionPlugin, NONE, ObjectWrite};
use crate::{json::find_text, write_txn::WriteTxn};

pub const PLUGIN: AdmissionPlugin = AdmissionPlugin { validate, ..NONE };

fn validate(txn: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, object: &Value) -> StatusResult<()> {
    if write.is_new(&Resource::known("copepod.io", "revocations")) {
        txn.view.level().require(ClusterLevel::TWO, "a Revocation").map_err(|why| write.forbidden(object, why))?;
    }
    if write.is_of(&Resource::known("copepod.io", "users")) && find_text(object, "spec.expires").is_some() {
        let allowed = txn.view.level().require(ClusterLevel::THREE, "spec.expires of a User");
        allowed.map_err(|why| write.forbidden(object, why))?;
    }
    if write.is_of(&copepod_api::resource::SECRETS) && object["type"] == account_keys::SECRET_TYPE {
        let has_rsa = crate::json::map_at(object, "data").any(|(name, _)| name.starts_with(account_keys::RSA_PREFIX));
        if has_rsa || object["metadata"]["annotations"][account_keys::ISSUER].is_string() {
            let allowed = txn.view.level().require(ClusterLevel::THREE, "an issuer or an RSA key for tokens");
            allowed.map_err(|why| write.forbidden(object, why))?;
        }
    }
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
        let forged = Request { user: admin.clone(), ..ClusterLevel::TWO.create() };
        assert!(refusal(&mut cluster, forged).contains("only `copepod upgrade`"));
        assert_eq!(cluster.view.level(), ClusterLevel::ONE);
        cluster.one(ClusterLevel::TWO.create()).unwrap();
        let lowered = Request::merge::<ConfigMap>(&admin, namespace, name, json!({"data": {"level": "1"}}));
        assert!(refusal(&mut cluster, lowered).contains("only `copepod upgrade`"));
        let deleted = Request::delete::<ConfigMap>(&admin, namespace, name, DeleteOptions::default());
        assert!(refusal(&mut cluster, deleted).contains("cannot be deleted"));
        assert_eq!(cluster.view.level(), ClusterLevel::TWO);
    }
}
