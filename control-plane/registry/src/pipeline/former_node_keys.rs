//! Revokes the key of a Node in the transaction that removes the Node or records another key
//! (`copepod_access::node_keys`).

use copepod_access::node_keys::{self, NodeKey, REVOCATIONS};
use copepod_api::{
    Key, Object, Request, RequestAction, RequestTarget, StatusResult, User, WriteOptions,
    node::restriction::{NODE_KEY_ANNOTATION, NODE_SERVICE_USER},
    resource::NODES,
};
use serde_json::{Value, json};

use super::create_object;
use crate::{Catalog, write_txn::WriteTxn};

/// Tells people whose key a Revocation denies.
const NODE_ANNOTATION: &str = "copepod.io/former-node";

/// Call it before `live` is replaced by `new`, or removed.
pub fn revoke(txn: &mut WriteTxn<'_>, live: &Object, new: Option<&Value>) -> StatusResult<()> {
    if live.key.resource != NODES {
        return Ok(());
    }
    let Some(former) = live.meta.annotations.get(NODE_KEY_ANNOTATION).and_then(NodeKey::parse) else { return Ok(()) };
    let next = new.and_then(|new| NodeKey::parse(new["metadata"]["annotations"][NODE_KEY_ANNOTATION].as_str()?));
    if next.is_some_and(|next| next.hash == former.hash) || node_keys::has_ended(&txn.view, former.hash) {
        return Ok(());
    }
    let catalog = Catalog::of(&txn.view);
    let Some(entry) = catalog.entry(&REVOCATIONS, "v1") else { return Ok(()) };
    let name = node_keys::revocation_name(former.hash);
    let object = json!({
        "apiVersion": "copepod.io/v1", "kind": "Revocation",
        "metadata": {"name": name, "annotations": {NODE_ANNOTATION: live.key.name()}},
        "spec": {"publicKey": former.hash},
    });
    let request = Request {
        user: User::system(NODE_SERVICE_USER),
        target: RequestTarget::of(Key::new(REVOCATIONS, "", name), "v1"),
        action: RequestAction::Create { object: object.clone() },
        options: WriteOptions { field_manager: NODE_SERVICE_USER.to_owned(), ..WriteOptions::default() },
    };
    create_object(txn, entry, &request, object).map(drop)
}

#[cfg(test)]
mod tests {
    use copepod_access::node_keys::{NodeKeyStanding, SESSION_ATTRIBUTE};
    use copepod_api::{DeleteOptions, k8s_openapi::api::core::v1::Node, node::mesh::MESH_ANNOTATION};

    use super::*;
    use crate::tests::fixture::Fixture;

    /// With the Node `n1`, which has the key `a`.
    fn cluster() -> Fixture {
        let mut cluster = Fixture::new();
        let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
        let definition = json!({"metadata": {"name": "revocations.copepod.io"}, "spec": {
            "group": "copepod.io", "scope": "Cluster", "names": {"plural": "revocations", "kind": "Revocation"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
        }});
        cluster.create("customresourcedefinitions", definition).unwrap();
        cluster.create("nodes", json!({"metadata": {"name": "n1"}})).unwrap();
        record(&mut cluster, "a/100");
        cluster
    }

    fn record(cluster: &mut Fixture, key: &str) {
        let patch = json!({"metadata": {"annotations": {NODE_KEY_ANNOTATION: key}}});
        cluster.one(Request::merge::<Node>(&User::system(NODE_SERVICE_USER), "", "n1", patch)).unwrap();
    }

    fn standing(cluster: &Fixture, hash: &str, issued: i64) -> NodeKeyStanding {
        NodeKey { hash, issued }.standing(&cluster.view, "n1")
    }

    #[test]
    fn a_replaced_key_ends_whatever_the_age_of_its_certificate() {
        let mut cluster = cluster();
        cluster.merge("nodes/n1", json!({"metadata": {"labels": {"rack": "7"}}})).unwrap();
        assert_eq!(standing(&cluster, "a", 1), NodeKeyStanding::Current);
        assert_eq!(standing(&cluster, "b", 99), NodeKeyStanding::Replaced);
        assert_eq!(standing(&cluster, "b", 101), NodeKeyStanding::Successor);
        record(&mut cluster, "b/50");
        assert_eq!(standing(&cluster, "a", 100), NodeKeyStanding::Replaced);
        assert_eq!(standing(&cluster, "b", 50), NodeKeyStanding::Current);
    }

    #[test]
    fn the_key_of_a_removed_node_stays_revoked_when_the_name_comes_back() {
        for finalizers in [json!([]), json!(["example.com/hold"])] {
            let mut cluster = cluster();
            cluster.merge("nodes/n1", json!({"metadata": {"finalizers": finalizers}})).unwrap();
            cluster.delete("nodes/n1", DeleteOptions::default()).unwrap();
            if cluster.get("nodes/n1").is_some() {
                cluster.merge("nodes/n1", json!({"metadata": {"finalizers": null}})).unwrap();
            }
            cluster.create("nodes", json!({"metadata": {"name": "n1"}})).unwrap();
            assert_eq!(standing(&cluster, "a", 100), NodeKeyStanding::Removed, "{finalizers}");
            assert_eq!(standing(&cluster, "b", 1), NodeKeyStanding::Current);
        }
    }

    #[test]
    fn a_node_publishes_its_wireguard_key_only_through_its_session() {
        let mut cluster = cluster();
        let mut node =
            User { name: "system:node:n1".into(), groups: ["system:nodes".into()].into(), ..User::default() };
        let mut publish = |user: &User, key: Option<&str>| {
            let patch = json!({"metadata": {"annotations": {MESH_ANNOTATION: key}}});
            cluster.one(Request::merge::<Node>(user, "", "n1", patch)).map(drop).map_err(|refusal| refusal.code())
        };
        let over_https = node.clone();
        node.set_extra(SESSION_ATTRIBUTE, Vec::new());
        assert_eq!(publish(&over_https, Some("another's")), Err(403));
        assert_eq!(publish(&node, Some("own")), Ok(()));
        assert_eq!(publish(&over_https, None), Err(403));
    }
}
