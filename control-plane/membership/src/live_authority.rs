//! The CA of a running server, and everything that follows from it: TLS settings and `admin.kubeconfig`.
//!
//! A server's own certificates are issued at each start and each step of a rotation, and stay in memory. It holds the
//! CA's key anyway, so they need no life beyond the process.

use std::{
    path::PathBuf,
    sync::{Arc, Mutex},
};

use arc_swap::ArcSwap;
use copepod_api::{Timestamp, User};
use copepod_apiserver::{COMPLETE_LIST, ClientIssuers};
use copepod_base::lock;
use copepod_identity::{
    BACKDATED_BY, CERTIFICATE_ISSUED_AFTER, CERTIFICATE_NOT_BEFORE, CertificateAuthority, IdentityError,
    ReplaceableCredentials, user_of_kubeconfig,
};
use tokio::sync::watch;
use tokio_rustls::rustls;

use crate::{
    MembershipError,
    admin_kubeconfig::admin_kubeconfig,
    authority_state::AuthorityState,
    key_directory::{KeyDirectory, write_private_file},
};

/// Who this server is.
#[derive(Default)]
pub struct ServerNames {
    pub name: String,
    /// The address that it advertises.
    pub address: String,
    /// The names and addresses under which clients know it.
    pub names: Vec<String>,
    pub kubeconfig: PathBuf,
}

/// The CAs of one state, ready to sign.
pub struct SigningAuthorities {
    pub state: AuthorityState,
    pub signer: Arc<CertificateAuthority>,
    pub serving: CertificateAuthority,
}

pub struct LiveAuthority {
    pub server: ServerNames,
    pub server_tls: Arc<ArcSwap<rustls::ServerConfig>>,
    /// For connections to other servers.
    pub credentials: Arc<ReplaceableCredentials>,
    pub issuers: Arc<ClientIssuers>,
    current: watch::Sender<Arc<SigningAuthorities>>,
    keys: Mutex<KeyDirectory>,
}

type Issued = (SigningAuthorities, rustls::ServerConfig, ReplaceableCredentials);

fn issue(state: AuthorityState, server: &ServerNames) -> Result<Issued, IdentityError> {
    let ([serving, client], trusted) = (state.issue(&server.name, &server.names, Timestamp::now())?, state.trusted());
    let tls = copepod_identity::server_config(&trusted, &serving)?;
    let authorities = SigningAuthorities { signer: Arc::new(state.signer()?), serving: state.serving()?, state };
    Ok((authorities, tls, ReplaceableCredentials::new(&trusted, &client)?))
}

impl LiveAuthority {
    pub fn open(keys: &KeyDirectory, server: ServerNames) -> Result<Arc<LiveAuthority>, MembershipError> {
        let state = keys.authority_state()?;
        keys.check_authority(&state)?;
        if state.generation > 0 {
            keys.keep_current_authority(&state)?;
        }
        let (authorities, tls, credentials) = issue(state, &server)?;
        Ok(Arc::new(LiveAuthority {
            server,
            server_tls: Arc::new(ArcSwap::from_pointee(tls)),
            credentials: Arc::new(credentials),
            issuers: Arc::default(),
            current: watch::Sender::new(Arc::new(authorities)),
            keys: Mutex::new(keys.clone()),
        }))
    }

    pub fn now(&self) -> Arc<SigningAuthorities> {
        self.current.borrow().clone()
    }

    /// Returns when nodes and pods need other certificates than in `known`.
    pub async fn until_replaced(&self, known: &SigningAuthorities) {
        let bundle = known.state.node_bundle();
        let _ = self.current.subscribe().wait_for(|now| now.state.node_bundle() != bundle).await;
    }

    /// The user of this server's `admin.kubeconfig`.
    pub fn administrator(&self) -> Option<User> {
        user_of_kubeconfig(&std::fs::read_to_string(&self.server.kubeconfig).ok()?)
    }

    /// When the certificate of this server's `admin.kubeconfig` starts.
    pub fn administrator_start(&self) -> Option<Timestamp> {
        Timestamp::from_second(self.administrator()?.extra.get(CERTIFICATE_NOT_BEFORE)?.first()?.parse().ok()?).ok()
    }

    /// Writes the file when the server starts. A server that founds a cluster knows that it has no Revocations.
    pub fn write_kubeconfig_at_start(&self, is_founding: bool, now: Timestamp) -> Result<(), MembershipError> {
        // A restore has written a file that follows its own Revocation.
        if is_founding && self.administrator().is_none() {
            return self.write_kubeconfig_after(&[COMPLETE_LIST.to_owned()], now);
        }
        self.write_kubeconfig(now)
    }

    /// Writes a file that follows the same Revocations as the one that it replaces.
    fn write_kubeconfig(&self, now: Timestamp) -> Result<(), MembershipError> {
        let after = self.administrator().and_then(|user| user.extra.get(CERTIFICATE_ISSUED_AFTER).cloned());
        self.write_kubeconfig_after(&after.iter().flatten().map(ToString::to_string).collect::<Vec<_>>(), now)
    }

    /// Revocations go by the start of a certificate, so it is not backdated beyond that of the one that it replaces.
    pub fn write_kubeconfig_after(&self, revocations: &[String], now: Timestamp) -> Result<(), MembershipError> {
        let former = self.administrator_start().map(|start| start.min(Timestamp::now()) + BACKDATED_BY);
        let now = former.map_or(now, |at| at.max(now));
        let text = admin_kubeconfig(&self.server.address, &self.now().signer, now, revocations)?;
        write_private_file(&self.server.kubeconfig, text.as_bytes())
    }

    /// Stores a later state and acts on it. Blocks.
    pub fn adopt(&self, state: AuthorityState) -> Result<(), MembershipError> {
        let (keys, former) = (lock(&self.keys), self.now());
        if state.generation <= former.state.generation {
            return Ok(());
        }
        let (authorities, tls, credentials) = issue(state, &self.server)?;
        let authorities = Arc::new(authorities);
        let state = &authorities.state;
        keys.keep_authority_state(state)?;
        self.server_tls.store(Arc::new(tls));
        self.credentials.replace(credentials);
        self.current.send_replace(authorities.clone());
        if former.state.current != state.current {
            self.issuers.retire(&former.state.current.0);
        }
        tracing::info!(phase = ?state.phase, "took a step of the CA rotation");
        keys.keep_current_authority(state)?;
        self.write_kubeconfig(Timestamp::now())
    }
}
