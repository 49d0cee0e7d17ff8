//! Admits nodes and servers that have a join token to the cluster, and servers that have lost their log.

use std::{net::IpAddr, sync::Arc, time::Duration};

use copepod_api::{ClusterGeneration, GenerationRelation, Key, Object, Timestamp, resource::SECRETS};
use copepod_apiserver::AccountKeysCache;
use copepod_identity::{JoinTokenTerms, JoinTokens, JoiningRole};
use copepod_nodes::{CredentialIssuer, redeem_token};
use copepod_proto::peers::{Member, PeerJoinReply, PeerJoinRequest, RejoinReply, RejoinRequest};
use copepod_replica::{MembershipChangeError, RaftMember, Replica};
use copepod_store::{ClusterStore, LeaderLocation, View};
use tonic::Status;

use crate::{key_directory::KeyDirectory, live_authority::LiveAuthority};

/// The metadata entry that tells a refused caller where the leader is.
pub const LEADER_METADATA_KEY: &str = "copepod-leader";

/// The metadata entry with the address at which a member runs, for a caller that claims to be that member.
pub const ORIGINAL_METADATA_KEY: &str = "copepod-original";

/// The metadata entry with the random ID by which a joining server is recognized when it retries.
pub const JOIN_ID_METADATA_KEY: &str = "copepod-join-id";

/// The validity of nodes' certificates, which are renewed after two thirds of it.
const NODE_VALIDITY: Duration = Duration::from_secs(90 * 24 * 3600);

pub struct JoinService {
    authority: Arc<LiveAuthority>,
    keys: KeyDirectory,
    account_keys: AccountKeysCache,
    store: Arc<dyn ClusterStore>,
    replica: Replica,
}

impl JoinService {
    pub fn new(
        authority: Arc<LiveAuthority>,
        keys: KeyDirectory,
        store: Arc<dyn ClusterStore>,
        replica: Replica,
    ) -> JoinService {
        JoinService { authority, keys, account_keys: AccountKeysCache::default(), store, replica }
    }

    /// The current state if this server leads and has quorum.
    async fn view_of_leader(&self) -> Result<View, Status> {
        match self.store.leader() {
            LeaderLocation::Here => (),
            LeaderLocation::At(leader) => {
                let mut status = Status::unavailable("another server is the leader");
                if let Ok(value) = leader.parse() {
                    status.metadata_mut().insert(LEADER_METADATA_KEY, value);
                }
                return Err(status);
            }
            LeaderLocation::Unknown => return Err(Status::unavailable("the cluster has no leader")),
        }
        self.store.linearizable_view().await.map_err(|status| Status::unavailable(status.message().to_owned()))
    }

    fn members(&self) -> Vec<Member> {
        let members = self.replica.members().into_iter();
        members.map(|RaftMember { id, name, address, learner }| Member { id, name, address, learner }).collect()
    }

    /// Replaces a member that has lost its log by a learner. A server that was removed stays out.
    pub async fn rejoin(&self, request: RejoinRequest) -> Result<RejoinReply, Status> {
        self.view_of_leader().await?;
        let relation = request.generation.parse::<ClusterGeneration>().ok().zip(self.replica.generation());
        if let Some(GenerationRelation::Later | GenerationRelation::OtherCluster) =
            relation.map(|(theirs, own)| theirs.relation_to(&own))
        {
            return Err(Status::failed_precondition("it is of another cluster, or from before a recovery or restore"));
        }
        let member = self.replica.members().into_iter().find(|member| member.name == request.name);
        let is_member = match &member {
            // With another id, an earlier attempt has got further than its caller knows.
            Some(member) => member.id == request.former_id || member.address == request.address,
            None => request.is_confirmed,
        };
        if !is_member {
            return Err(Status::not_found(format!("server {} is not a member of the cluster", request.name)));
        }
        if !request.is_confirmed {
            return Ok(RejoinReply::default());
        }
        let added = self.replica.add_member(&request.name, &request.address).await.map_err(|error| {
            let original =
                member.filter(|it| matches!(error, MembershipChangeError::Alive(_)) && it.address != request.address);
            let Some(Ok(original)) = original.map(|it| it.address.parse()) else {
                return Status::unavailable(error.to_string());
            };
            let mut status = Status::already_exists(error.to_string());
            status.metadata_mut().insert(ORIGINAL_METADATA_KEY, original);
            status
        })?;
        tracing::warn!(
            server = request.name,
            id = added.id,
            "a server has lost its Raft log, and rejoins as a new member"
        );
        Ok(RejoinReply { id: added.id, members: self.members() })
    }

    /// A machine with a server token becomes a learner, and a voter when it has caught up.
    pub async fn server(&self, request: PeerJoinRequest, join_id: Option<&str>) -> Result<PeerJoinReply, Status> {
        let view = self.view_of_leader().await?;
        let secret = self.verify(&view, &request.token, JoiningRole::Server)?;
        copepod_api::validation::names::dns_subdomain(&request.name)
            .map_err(|why| Status::invalid_argument(format!("server name {:?}: {why}", request.name)))?;
        if JoinTokenTerms::of(secret.value()).is_single_use {
            // A server of 0.5.0 sends no ID.
            let proof = join_id.unwrap_or(&request.address);
            redeem_token(&*self.store, secret, JoiningRole::Server, &request.name, proof).await?;
        }

        let member = self
            .replica
            .add_member(&request.name, &request.address)
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        tracing::info!(server = request.name, address = request.address, "a server is joining the cluster");
        Ok(PeerJoinReply {
            id: member.id,
            members: self.members(),
            keys: self.keys.shared().map_err(|error| Status::internal(error.to_string()))?,
            cluster_id: self.replica.cluster_id(),
        })
    }

    /// Checks a token against its Secret in kube-system, which holds a hash of the secret part. Returns that Secret.
    fn verify<'v>(&self, view: &'v View, text: &str, role: JoiningRole) -> Result<&'v Arc<Object>, Status> {
        let refused = || {
            Status::unauthenticated(
                "the token is unknown, expired or from another cluster; create a new one with `copepod token create`",
            )
        };
        let token = JoinTokens::parse(text).map_err(|error| Status::unauthenticated(error.to_string()))?;
        let key = Key::new(SECRETS, JoinTokens::NAMESPACE, token.secret_name().as_str());
        let secret = view.object(&key).ok_or_else(refused)?;
        if token.role != role || !JoinTokens::verify(secret.value(), &token, Timestamp::now()) {
            return Err(refused());
        }
        // A machine that joins as a server gets the authority's key, and the right to write Secrets must not be enough
        // for that.
        if role == JoiningRole::Server && !JoinTokens::is_sealed(secret.value(), &self.authority.now().serving) {
            return Err(Status::unauthenticated(
                "this token was not sealed by a server; create a new one with `copepod token create --role server`, \
                 using this version of the CLI and an administrator's client certificate",
            ));
        }
        Ok(secret)
    }
}

impl CredentialIssuer for JoinService {
    fn admit(&self, view: &View, token: &str) -> Result<(), Status> {
        self.verify(view, token, JoiningRole::Node).map(drop)
    }

    fn sign_node(&self, request: &str, user: &copepod_api::User) -> Result<String, String> {
        let group = user.groups.first().map_or("", |group| group);
        let signed =
            self.authority.now().signer.sign_request(request, &user.name, group, Timestamp::now(), NODE_VALIDITY);
        signed.map_err(|error| error.to_string())
    }

    fn sign_serving(&self, request: &str, user: &copepod_api::User, address: IpAddr) -> Result<String, String> {
        let who = (&*user.name, user.groups.first().map_or("", |group| group));
        let signed = self.authority.now().serving.sign_serving(request, who, address, Timestamp::now(), NODE_VALIDITY);
        signed.map_err(|error| error.to_string())
    }

    fn pod_token(&self, view: &View, pod: &Object, audience: &str, seconds: i64) -> Result<(String, i64), String> {
        let audiences = (!audience.is_empty()).then(|| audience.to_owned()).into_iter().collect();
        let issued = copepod_apiserver::pod_token(&self.account_keys, view, pod, audiences, seconds);
        issued.map_err(|status| status.message().to_owned())
    }

    fn authority(&self) -> String {
        self.authority.now().state.node_bundle()
    }

    fn is_authority_rotated(&self) -> bool {
        self.authority.now().state.generation > 0
    }

    fn names(&self) -> Vec<String> {
        self.authority.server.names.clone()
    }

    fn servers(&self) -> Vec<String> {
        self.replica.members().into_iter().map(|member| member.address).collect()
    }
}
