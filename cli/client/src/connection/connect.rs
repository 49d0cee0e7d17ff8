//! Connects to the cluster of a command. For a local cluster, it finds a server that answers.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use copepod_api::json;
use futures::{StreamExt, stream::FuturesUnordered};
use k8s_openapi::api::core::v1::Namespace;
use tokio::time::timeout;

use super::{
    Client, KubeconfigFiles, KubeconfigList,
    kubeconfig::{self, RestConfig},
    selection::{KubeconfigSelection, select},
};
use crate::{
    consent::Consent,
    error::{CliError, CliResult, ErrorContext},
    flags::GLOBAL_HEADING,
    os::{limited_input, paths, restore_access, write_private},
};

/// How long a server of the local cluster may take to complete a TLS handshake before another one is chosen.
const LOCAL_CONNECT_MAX: Duration = Duration::from_millis(300);

/// How long a command waits if no server of the local cluster is ready at once. It covers an election on a busy machine.
const LOCAL_ANSWER_MAX: Duration = Duration::from_secs(5);

/// How long a server may take to answer if it is to count as ready at once.
const READY_TIMEOUT: Duration = Duration::from_secs(1);

/// Puts the global flags after the flags of a command in its help.
/// The flags of all commands.
#[derive(clap::Args, Default)]
pub struct Global {
    /// Path to the kubeconfig file [default: KUBECONFIG, then the selected local cluster, this machine's server, or
    /// ~/.kube/config]
    #[arg(long, global = true, value_name = "FILE", help_heading = GLOBAL_HEADING)]
    pub kubeconfig: Option<PathBuf>,
    /// Kubeconfig context to use
    #[arg(long, global = true, help_heading = GLOBAL_HEADING)]
    pub context: Option<String>,
    /// URL of the API server (overrides the kubeconfig)
    #[arg(long, short, global = true, value_name = "URL", help_heading = GLOBAL_HEADING)]
    pub server: Option<String>,
    /// Bearer token for authentication (overrides the kubeconfig)
    #[arg(long, global = true, help_heading = GLOBAL_HEADING)]
    pub token: Option<String>,
    /// Path to the cluster's CA certificate. With --server and --token, no kubeconfig is needed
    #[arg(long, global = true, value_name = "FILE", help_heading = GLOBAL_HEADING)]
    pub certificate_authority: Option<PathBuf>,
    /// Namespace to use [default: the context's namespace, or "default"]
    #[arg(long, short, global = true, help_heading = GLOBAL_HEADING)]
    pub namespace: Option<String>,
    #[command(flatten)]
    pub consent: Consent,
    /// Finds the data directory of this machine's server, on systems that can run one.
    #[arg(skip)]
    pub server_directory: Option<fn() -> PathBuf>,
}

impl Global {
    /// Whether the flags alone specify the cluster and the user.
    pub(super) fn needs_no_kubeconfig(&self) -> bool {
        let is_complete = self.server.is_some() && self.token.is_some() && self.certificate_authority.is_some();
        is_complete && self.kubeconfig.is_none() && self.context.is_none()
    }

    fn applied_to(&self, mut access: RestConfig) -> CliResult<RestConfig> {
        if let Some(server) = &self.server {
            let scheme = if server.contains("://") { "" } else { "https://" };
            let (address, host) = kubeconfig::address(&format!("{scheme}{server}"))?;
            // A tls-server-name stays; otherwise the name was the former host.
            if access.address.trim_start_matches('[').starts_with(&access.tls_server_name) {
                access.tls_server_name = host;
            }
            access.address = address;
        }
        if let Some(path) = &self.certificate_authority {
            access.authority_pem = limited_input::read_text_file(path).context(path.display())?;
            access.skips_verification = false;
        }
        if let Some(token) = &self.token {
            // The server would prefer a certificate, and so grant other permissions than were asked for.
            let token = Some(token.trim().to_owned());
            access = RestConfig { token, token_file: None, client: None, plugin: None, ..access };
        }
        Ok(access)
    }
}

pub async fn connect(global: &Global) -> CliResult<Client> {
    Ok(select_client(global).await?.with_consent(&global.consent))
}

async fn select_client(global: &Global) -> CliResult<Client> {
    if global.needs_no_kubeconfig() {
        return Client::new(global.applied_to(RestConfig::default())?);
    }
    let KubeconfigSelection { paths, context } = select(global).map_err(|failure| match global.server {
        Some(_) => failure.hint("without one, pass --server, --token and --certificate-authority"),
        None => failure,
    })?;
    let open = || Client::new(global.applied_to(kubeconfig::read(&paths, context.as_deref())?)?);
    let client = open()?;

    if global.server.is_some() {
        return Ok(client);
    }

    let origin = client.access.origin.clone().unwrap_or_default();
    let has_local_context = origin.local_cluster().is_some();
    let is_local = has_local_context || (origin.user.is_empty() && paths[0] == paths::lab_kubeconfig());
    if !is_local {
        return Ok(client.with_fallbacks(origin.servers.into_values().collect()));
    }

    // For a local cluster, the kubeconfig is also rewritten, so that kubectl follows.
    let client = if timeout(LOCAL_CONNECT_MAX, client.is_reachable()).await == Ok(true) {
        client
    } else if has_local_context {
        switch_server(&client, &paths).await?
    } else {
        choose_lab_server().await?;
        open()?
    };

    if has_local_context {
        return Ok(client.with_fallbacks(origin.local_servers));
    }
    let servers = lab_kubeconfigs().filter_map(|path| kubeconfig::read(&[path], None).ok());
    Ok(client.with_fallbacks(servers.map(|server| server.address).collect()))
}

/// Points the local cluster's own kubeconfig to a server that answers.
pub async fn choose_lab_server() -> CliResult {
    let (kubeconfigs, clients): (Vec<PathBuf>, Vec<Client>) =
        lab_kubeconfigs().filter_map(|path| Client::of(&path).ok().map(|client| (path, client))).unzip();

    let path = &kubeconfigs[first_ready(&clients).await?];
    let copy = paths::lab_kubeconfig();
    let previous = copy.metadata().ok();
    write_private(&copy, &std::fs::read(path).context(path.display())?)?;

    // The user who ran `copepod up` keeps the file when root replaces it.
    if let Some(previous) = previous {
        restore_access(&copy, &previous, false);
    }
    Ok(())
}

/// Returns the paths at which the servers of the local cluster may have their kubeconfigs.
fn lab_kubeconfigs() -> impl Iterator<Item = PathBuf> {
    (1..=paths::LAB_SERVERS_MAX).map(|number| paths::lab_dir().join(format!("s{number}")).join("admin.kubeconfig"))
}

/// Returns a client for a server of a local context that answers, and stores its address so that kubectl follows.
async fn switch_server(client: &Client, kubeconfigs: &[PathBuf]) -> CliResult<Client> {
    let origin = client.access.origin.clone().unwrap_or_default();
    let mut clients = origin.local_servers.iter().map(|address| client.at(address)).collect::<CliResult<Vec<_>>>()?;
    let ready = clients.swap_remove(first_ready(&clients).await?);

    let Some(files) = KubeconfigFiles::of_list(kubeconfigs.to_vec()) else { return Ok(ready) };
    let stored = files.update(|config| {
        if let Some((name, cluster)) = config.local_entry(&origin.cluster) {
            let name = name.to_owned();
            let mut cluster = cluster.clone();
            json::set(&mut cluster, "server", format!("https://{}", ready.address()));
            config.put(KubeconfigList::Clusters, &name, cluster);
        }
        Ok(())
    });
    if let Err(error) = stored {
        eprintln!("warning: the kubeconfig still has the address of a server that is down: {}", error.message);
    }
    Ok(ready)
}

/// Returns the index of the first server that is ready at once, or else of the first to become ready.
async fn first_ready(servers: &[Client]) -> CliResult<usize> {
    for (index, server) in servers.iter().enumerate() {
        if is_ready_within(server, READY_TIMEOUT).await {
            return Ok(index);
        }
    }

    let mut answers: FuturesUnordered<_> = (0..servers.len())
        .map(async |index| is_ready_within(&servers[index], LOCAL_ANSWER_MAX).await.then_some(index))
        .collect();
    while let Some(answer) = answers.next().await {
        if let Some(index) = answer {
            return Ok(index);
        }
    }

    Err(CliError::new("no server of the local cluster is reachable")
        .hint("check them with `copepod lab status`; `copepod up` restarts stopped servers"))
}

/// Whether the server of a kubeconfig is ready: it knows a leader and serves reads.
pub async fn is_ready(kubeconfig: &Path) -> bool {
    let Ok(client) = Client::of(kubeconfig) else { return false };
    is_ready_within(&client, READY_TIMEOUT).await
}

async fn is_ready_within(client: &Client, limit: Duration) -> bool {
    let client = client.without_version_check();
    matches!(timeout(limit, client.api::<Namespace>(None).get("default")).await, Ok(Ok(Ok(_))))
}
