//! How a machine becomes a node: it exchanges a token for a certificate with the node's name. A node that
//! sends no token asks for a new certificate by its key (`node_key`).
//!
//! A node's certificate gives access to what its pods may read. So nobody gets the name of a living node. A machine
//! that lost its disk waits until its old node is silent, which takes seconds, or is deleted.

use std::net::IpAddr;

use copepod_api::{
    Key, Object, Request, User,
    node::restriction::NODE_SERVICE_USER,
    resource::{NODES, SECRETS},
    validation::names,
};
use copepod_identity::{JoinTokenTerms, JoinTokens, JoiningRole, requested_key};
use copepod_proto::{LEADER, nodes::JoinRequest};
use copepod_store::{ClusterStore, LeaderLocation, View};
use k8s_openapi::api::core::v1::Secret;
use serde_json::json;
use tonic::Status;

use crate::{certificates::node_key, reports::status};

/// Checks join tokens, and issues certificates and tokens. `control-plane` implements it, because it has the keys. The
/// calls for joining and renewing use it on every server, not only on the leader. Errors are sent to the caller, so
/// they must say what is wrong and contain no secrets.
pub trait CredentialIssuer: Send + Sync + 'static {
    /// Fails unless the token admits a node.
    fn admit(&self, view: &View, token: &str) -> Result<(), Status>;

    /// A certificate for the key of the request (PEM) and this user; whatever subject the request names is ignored.
    fn sign_node(&self, request: &str, user: &User) -> Result<String, String>;

    /// The same for the node's own API at an address.
    fn sign_serving(&self, request: &str, user: &User, address: IpAddr) -> Result<String, String>;

    /// A token of a pod's service account, and when it expires (Unix seconds).
    fn pod_token(&self, view: &View, pod: &Object, audience: &str, seconds: i64) -> Result<(String, i64), String>;

    /// The authority's certificate, PEM.
    fn authority(&self) -> String;

    /// Whether the cluster has had another authority, which a node may still have.
    fn is_authority_rotated(&self) -> bool {
        false
    }

    /// Names and addresses under which clients know this server, including those of a load balancer.
    fn names(&self) -> Vec<String>;

    /// `host:port` of every server known.
    fn servers(&self) -> Vec<String>;
}

/// Fails unless a machine may have the certificate that it asks for.
pub async fn admit(
    store: &dyn ClusterStore,
    view: &View,
    issuer: &dyn CredentialIssuer,
    join_request: &JoinRequest,
) -> Result<(), Status> {
    let name = &join_request.node_name;
    let certificate_request = &join_request.certificate_request;
    if join_request.token.is_empty() {
        return node_key::check_recorded(view, name, certificate_request);
    }
    issuer.admit(view, &join_request.token)?;
    node_key::check_not_ended(view, certificate_request)?;
    names::dns_subdomain(name).map_err(|why| Status::invalid_argument(format!("node name {name:?}: {why}")))?;
    let token = JoinTokens::parse(&join_request.token).map_err(|error| Status::unauthenticated(error.to_string()))?;
    let secret = view.object(&Key::new(SECRETS, JoinTokens::NAMESPACE, token.secret_name().as_str()));
    let secret = secret
        .ok_or_else(|| Status::unauthenticated("the join token does not exist; it has expired or was deleted"))?;
    let kept = serde_json::from_slice(&secret.bytes()).map_err(|error| Status::internal(error.to_string()))?;
    let terms = JoinTokenTerms::of(&kept);
    if let Some(other) = terms.node.as_ref().filter(|other| *other != name) {
        return Err(Status::permission_denied(format!(
            "the token is for the node {other:?} and not for {name:?}; create another one with \
             `copepod token create --node {name}`"
        )));
    }
    if let Some(node) = view.object(&Key::new(NODES, "", name.as_str())) {
        if status::is_alive(node) {
            return Err(Status::failed_precondition(format!(
                "node {name:?} already exists and is Ready. To replace it with this machine, stop its agent or delete \
                 the Node; this machine then joins within seconds. If this is another machine, set --name"
            )));
        }
        if node_key::is_replacement(view, name, certificate_request) {
            require_leader(store, "replaces a node")?;
        }
        tracing::info!(node = name, "a node is rejoining under an existing name");
    }
    if !terms.is_single_use {
        return Ok(());
    }

    let key = requested_key(certificate_request).map_err(|error| Status::invalid_argument(error.to_string()))?;
    redeem_token(store, secret, JoiningRole::Node, name, &key).await
}

/// Records that a machine has used a single-use token. `proof` is what only that machine can present. It may use the
/// token again, because an answer can be lost.
pub async fn redeem_token(
    store: &dyn ClusterStore,
    secret: &Object,
    role: JoiningRole,
    name: &str,
    proof: &str,
) -> Result<(), Status> {
    if let Some(used) = JoinTokens::used_by(&secret.to_value()) {
        let (used_name, used_proof) = used.split_once('/').unwrap_or((used.as_str(), ""));

        // A server may have to choose another name, but a node must not get certificates for several.
        if used_proof == proof && (used_name == name || role == JoiningRole::Server) {
            return Ok(());
        }

        let (noun, flag) = if role == JoiningRole::Server { ("server", " --role server") } else { ("node", "") };
        return Err(Status::permission_denied(format!(
            "the token was for one machine, and the {noun} {used_name:?} has used it; create another one with \
             `copepod token create{flag}`, and add --reusable if it is for several machines"
        )));
    }

    require_leader(store, "accepts single-use tokens")?;
    // If two machines come at once, the second finds another revision, and asks again.
    let metadata = json!({"uid": secret.meta.uid, "resourceVersion": secret.revision.to_string()});
    let patch = json!({"metadata": metadata, "data": JoinTokens::mark_used_by(&format!("{name}/{proof}"))});
    let user = User::system(NODE_SERVICE_USER);
    let request = Request::merge::<Secret>(&user, secret.key.namespace(), secret.key.name(), patch);
    store.submit(vec![request]).await.map(drop).map_err(|status| Status::unavailable(status.message().to_owned()))
}

/// Sends the caller to the leader, which alone does `what`.
fn require_leader(store: &dyn ClusterStore, what: &str) -> Result<(), Status> {
    match store.leader() {
        LeaderLocation::Here => Ok(()),
        LeaderLocation::At(leader) => {
            let mut status = Status::unavailable(format!("only the leader, {leader}, {what}"));
            if let Ok(value) = leader.parse() {
                status.metadata_mut().insert(LEADER, value);
            }
            Err(status)
        }
        LeaderLocation::Unknown => Err(Status::unavailable("the cluster has no leader at the moment")),
    }
}

#[cfg(test)]
pub(crate) use tests::Cluster;

#[cfg(test)]
mod tests {
    use std::{
        collections::BTreeMap,
        sync::{Mutex, PoisonError},
        time::Duration,
    };

    use copepod_api::{
        EncodedObject, Op, Patch, Precondition, RequestAction, Resource, Revision, Timestamp, Txn, WriteResponse,
    };
    use copepod_identity::CertificateAuthority;
    use copepod_store::{Cursor, cluster_store::BoxFuture};
    use serde_json::Value;
    use tonic::Code;

    use super::*;

    /// A leader that takes patches of Secrets, and takes every token for known.
    pub(crate) struct Cluster {
        view: Mutex<View>,
        authority: CertificateAuthority,
        leader: LeaderLocation,
    }

    impl ClusterStore for Cluster {
        fn view(&self) -> View {
            self.view.lock().unwrap_or_else(PoisonError::into_inner).clone()
        }

        fn linearizable_view(&self) -> BoxFuture<'_, Result<View, copepod_api::Status>> {
            Box::pin(async { Ok(self.view()) })
        }

        fn wait_for_revision(&self, _: Revision) -> BoxFuture<'_, Result<View, copepod_api::Status>> {
            self.linearizable_view()
        }

        fn submit(&self, requests: Vec<Request>) -> BoxFuture<'_, Result<Vec<WriteResponse>, copepod_api::Status>> {
            Box::pin(async move {
                for request in requests {
                    let RequestAction::Patch { patch: Patch::Merge(patch) } = request.action else {
                        panic!("no patch")
                    };
                    let (view, key) = (self.view(), request.target.key());
                    let mut secret = view.object(&key).unwrap().value().clone();
                    if patch["metadata"]["resourceVersion"] != secret["metadata"]["resourceVersion"] {
                        return Err(copepod_api::Status::changed_meanwhile(&key.resource, key.name()));
                    }
                    secret["data"].as_object_mut().unwrap().extend(patch["data"].as_object().unwrap().clone());
                    self.put(key, &secret);
                }
                Ok(Vec::new())
            })
        }

        fn watch(&self, _: Option<Resource>, _: Revision) -> Box<dyn Cursor> {
            panic!("nobody watches here")
        }

        fn leader(&self) -> LeaderLocation {
            self.leader.clone()
        }
    }

    impl CredentialIssuer for Cluster {
        fn admit(&self, _: &View, _: &str) -> Result<(), Status> {
            Ok(())
        }

        fn sign_node(&self, _: &str, _: &User) -> Result<String, String> {
            Ok(String::new())
        }

        fn sign_serving(&self, _: &str, _: &User, _: IpAddr) -> Result<String, String> {
            Ok(String::new())
        }

        fn pod_token(&self, _: &View, _: &Object, _: &str, _: i64) -> Result<(String, i64), String> {
            Err(String::new())
        }

        fn authority(&self) -> String {
            self.authority.certificate_pem().to_owned()
        }

        fn names(&self) -> Vec<String> {
            Vec::new()
        }

        fn servers(&self) -> Vec<String> {
            vec!["s1:6443".to_owned(), "s2:6443".to_owned()]
        }
    }

    impl Cluster {
        pub(crate) fn new() -> Cluster {
            let authority = CertificateAuthority::create(Timestamp::now()).unwrap();
            Cluster { view: Mutex::default(), authority, leader: LeaderLocation::Here }
        }

        fn put(&self, key: Key, object: &Value) {
            let op = Op::Put { key, body: EncodedObject::encode(object), expect: Precondition::Any };
            let (after, _) = self.view().apply(&Txn { ops: vec![op] }, Timestamp::UNIX_EPOCH).unwrap();
            *self.view.lock().unwrap() = after;
        }

        fn token(&self, terms: &JoinTokenTerms) -> String {
            let (hour, now) = (Duration::from_secs(3600), Timestamp::now());
            let minted = JoinTokens::mint_with_terms(JoiningRole::Node, terms, &self.authority(), hour, now).unwrap();
            let secret: k8s_openapi::api::core::v1::Secret =
                serde_json::from_value(json!({"metadata": {"uid": "u"}})).unwrap();
            let data = minted.data.into_iter().map(|(name, text)| (name, k8s_openapi::ByteString(text.into_bytes())));
            let secret = Secret { data: Some(data.collect::<BTreeMap<_, _>>()), ..secret };
            let key = Key::new(SECRETS, JoinTokens::NAMESPACE, minted.secret_name.as_str());
            self.put(key, &serde_json::to_value(&secret).unwrap());
            minted.text
        }

        fn node(&self, name: &str, ready: &str) {
            let conditions = json!([{"type": "Ready", "status": ready}]);
            self.put(
                Key::new(NODES, "", name),
                &json!({"metadata": {"name": name}, "status": {"conditions": conditions}}),
            );
        }

        async fn join(&self, token: &str, name: &str, request: &str) -> Result<(), (Code, String)> {
            let (token, node_name, certificate_request) = (token.into(), name.into(), request.into());
            let asked = JoinRequest { token, node_name, certificate_request, ..JoinRequest::default() };
            let admitted = admit(self, &self.view(), self, &asked).await;
            admitted.map_err(|status| (status.code(), status.message().to_owned()))
        }
    }

    /// The request of a machine with this key; a new one each time.
    fn request(key: &rcgen::KeyPair) -> String {
        rcgen::CertificateParams::default().serialize_request(key).unwrap().pem().unwrap()
    }

    #[tokio::test]
    async fn the_name_of_a_node_that_lives_is_not_to_be_had() {
        let (cluster, key) = (Cluster::new(), rcgen::KeyPair::generate().unwrap());
        let token = cluster.token(&JoinTokenTerms::default());
        cluster.node("n1", "True");
        let (code, why) = cluster.join(&token, "n1", &request(&key)).await.unwrap_err();
        assert_eq!(code, Code::FailedPrecondition, "agents ask again: {why}");
        assert!(why.contains("already exists") && why.contains("--name"), "{why}");
        // Its machine came back without its disk.
        cluster.node("n1", "Unknown");
        cluster.join(&token, "n1", &request(&key)).await.unwrap();
        cluster.join(&token, "n2", &request(&key)).await.unwrap();
    }

    #[tokio::test]
    async fn the_recorded_key_needs_no_token_until_the_node_is_deleted_or_replaced() {
        let (cluster, key) = (Cluster::new(), rcgen::KeyPair::generate().unwrap());
        let hash = requested_key(&request(&key)).unwrap();
        assert_eq!(cluster.join("", "n1", &request(&key)).await.unwrap_err().0, Code::Unauthenticated);
        let annotations = json!({"copepod.io/node-key": format!("{hash}/100")});
        cluster.put(Key::new(NODES, "", "n1"), &json!({"metadata": {"name": "n1", "annotations": annotations}}));
        cluster.join("", "n1", &request(&key)).await.unwrap();
        for (name, request) in [("n1", request(&rcgen::KeyPair::generate().unwrap())), ("n2", request(&key))] {
            assert_eq!(cluster.join("", name, &request).await.unwrap_err().0, Code::Unauthenticated, "{name}");
        }
        let may_connect = |hash: &str, issued| {
            let key = copepod_identity::CertifiedPublicKey { hash: hash.into(), issued };
            node_key::check(node_key::standing(&cluster.view(), "n1", &key), "n1").map_err(|refusal| refusal.code())
        };
        assert_eq!(may_connect(&hash, 1), Ok(()));
        assert_eq!(may_connect("other", 99), Err(Code::AlreadyExists));
        assert_eq!(may_connect("other", 101), Err(Code::Unauthenticated), "until its session records it");

        let name = copepod_access::node_keys::revocation_name(&hash);
        let revocation = Key::new(copepod_access::node_keys::REVOCATIONS, "", name.as_str());
        cluster.put(revocation, &json!({"metadata": {"name": name}}));
        let token = cluster.token(&JoinTokenTerms::default());
        assert_eq!(cluster.join(&token, "n2", &request(&key)).await.unwrap_err().0, Code::PermissionDenied);
        assert_eq!(may_connect(&hash, 1), Err(Code::AlreadyExists));
    }

    #[tokio::test]
    async fn a_token_may_be_for_one_node_and_for_one_machine() {
        let cluster = Cluster::new();
        let (first, second) = (rcgen::KeyPair::generate().unwrap(), rcgen::KeyPair::generate().unwrap());
        let named = cluster.token(&JoinTokenTerms { node: Some("n7".into()), is_single_use: false });
        let (code, why) = cluster.join(&named, "n8", &request(&first)).await.unwrap_err();
        assert_eq!((code, why.contains("copepod token create --node n8")), (Code::PermissionDenied, true), "{why}");
        cluster.join(&named, "n7", &request(&first)).await.unwrap();
        cluster.join(&named, "n7", &request(&second)).await.unwrap();

        let once = cluster.token(&JoinTokenTerms { node: None, is_single_use: true });
        cluster.join(&once, "n1", &request(&first)).await.unwrap();
        cluster.join(&once, "n1", &request(&first)).await.expect("the answer may have been lost");
        for (name, key) in [("n2", &first), ("n1", &second)] {
            let (code, why) = cluster.join(&once, name, &request(key)).await.unwrap_err();
            assert_eq!((code, why.contains("the node \"n1\" has used it")), (Code::PermissionDenied, true), "{why}");
        }
    }

    #[tokio::test]
    async fn a_server_is_recognized_by_its_proof_and_not_by_its_name() {
        let cluster = Cluster::new();
        let token = cluster.token(&JoinTokenTerms { node: None, is_single_use: true });
        let key = Key::new(SECRETS, JoinTokens::NAMESPACE, JoinTokens::parse(&token).unwrap().secret_name().as_str());

        for (name, proof, is_admitted) in [("s2", "a", true), ("s2", "a", true), ("s3", "a", true), ("s2", "b", false)]
        {
            let secret = cluster.view().object(&key).unwrap().clone();
            let outcome = redeem_token(&cluster, &secret, JoiningRole::Server, name, proof).await;
            assert_eq!(outcome.is_ok(), is_admitted, "{name} with {proof}");
        }
    }

    #[tokio::test]
    async fn only_the_leader_takes_a_token_for_one_machine() {
        let cluster = Cluster { leader: LeaderLocation::At("s1:6443".into()), ..Cluster::new() };
        let request = request(&rcgen::KeyPair::generate().unwrap());
        let token = cluster.token(&JoinTokenTerms { node: None, is_single_use: true });
        let asked =
            JoinRequest { token, node_name: "n1".into(), certificate_request: request, ..JoinRequest::default() };
        let status = admit(&cluster, &cluster.view(), &cluster, &asked).await.unwrap_err();
        assert_eq!(status.metadata().get(LEADER).unwrap(), "s1:6443");
    }
}
