//! Selects the cluster of a command: `--kubeconfig`, `KUBECONFIG`, the local cluster, this machine's server,
//! `~/.kube/config`.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use futures::{StreamExt, stream::FuturesUnordered};
use k8s_openapi::api::core::v1::Namespace;
use tokio::time::timeout;

use super::{
    Client,
    kubeconfig::{self, RestConfig},
};
use crate::{
    error::{CliError, CliResult, ErrorContext},
    os::{RUNS_CLUSTERS, write_private},
    paths,
};

/// How long a server of the local cluster may take to complete a TLS handshake before another one is chosen.
const LOCAL_CONNECT_MAX: Duration = Duration::from_millis(300);

/// How long a command waits if no server of the local cluster is ready at once. It covers an election on a busy machine.
const LOCAL_ANSWER_MAX: Duration = Duration::from_secs(5);

/// The flags of all commands.
#[derive(clap::Args, Default)]
pub struct Global {
    /// Path to the kubeconfig [default: KUBECONFIG, then the local cluster, this machine's server, ~/.kube/config]
    #[arg(long, global = true, value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,
    /// Kubeconfig context to use
    #[arg(long, global = true)]
    pub context: Option<String>,
    /// URL of the API server, instead of the kubeconfig's
    #[arg(long, short, global = true, value_name = "URL")]
    pub server: Option<String>,
    /// Bearer token, instead of the kubeconfig's credentials
    #[arg(long, global = true)]
    pub token: Option<String>,
    /// CA certificate of the cluster; with --server and --token, no kubeconfig is needed
    #[arg(long, global = true, value_name = "FILE")]
    pub certificate_authority: Option<PathBuf>,
    /// Namespace to use [default: the context's namespace, or "default"]
    #[arg(long, short, global = true)]
    pub namespace: Option<String>,
    /// Finds the data directory of this machine's server, on systems that can run one.
    #[arg(skip)]
    pub server_directory: Option<fn() -> PathBuf>,
}

impl Global {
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
            access.authority_pem = std::fs::read_to_string(path).context(path.display())?;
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
    let is_complete = global.server.is_some() && global.token.is_some() && global.certificate_authority.is_some();
    if is_complete && global.kubeconfig.is_none() && global.context.is_none() {
        return Client::new(global.applied_to(RestConfig::default())?);
    }
    let path = find_kubeconfig(global).map_err(|failure| match global.server {
        Some(_) => failure.hint("without one, pass --server, --token and --certificate-authority"),
        None => failure,
    })?;
    let listed = listed_kubeconfigs().filter(|_| global.kubeconfig.is_none());
    let paths = listed.unwrap_or_else(|| vec![path.clone()]);
    let open = || Client::new(global.applied_to(kubeconfig::read(&paths, global.context.as_deref())?)?);
    let client = open()?;
    // A kubeconfig names one server. For the local cluster, the other servers are known too.
    let is_local = path == paths::lab_kubeconfig() && global.server.is_none();
    if !is_local || timeout(LOCAL_CONNECT_MAX, client.is_reachable()).await == Ok(true) {
        return Ok(client);
    }
    choose_lab_server().await?;
    open()
}

/// The files in `KUBECONFIG` that exist, if it is set.
fn listed_kubeconfigs() -> Option<Vec<PathBuf>> {
    let listed = std::env::var_os("KUBECONFIG").filter(|listed| !listed.is_empty())?;
    Some(std::env::split_paths(&listed).filter(|path| path.exists()).collect())
}

/// The kubeconfig to use when no flag names one.
pub fn find_kubeconfig(global: &Global) -> CliResult<PathBuf> {
    if let Some(path) = &global.kubeconfig {
        return Ok(path.to_owned());
    }
    if let Some(paths) = listed_kubeconfigs() {
        return paths.into_iter().next().ok_or_else(|| {
            let listed = std::env::var_os("KUBECONFIG").unwrap_or_default();
            CliError::new(format!("none of the files in KUBECONFIG exists: {}", listed.to_string_lossy()))
        });
    }
    // Evaluated lazily: finding the server's directory means reading its settings.
    let places: [&dyn Fn() -> Option<PathBuf>; 3] = [
        &|| RUNS_CLUSTERS.then(paths::lab_kubeconfig),
        &|| global.server_directory.map(|directory| directory().join("admin.kubeconfig")),
        &|| paths::kube_directory().ok().map(|directory| directory.join("config")),
    ];
    places.into_iter().filter_map(|place| place()).find(|path| path.exists()).ok_or_else(|| {
        let create = match RUNS_CLUSTERS {
            true => "start a local cluster with `copepod up`",
            false => "create a cluster with `copepod install both --ssh USER@HOST`",
        };
        CliError::new("no kubeconfig found")
            .hint(format!("log in with `copepod login`, {create}, or set --kubeconfig or KUBECONFIG"))
    })
}

/// Points the local cluster's kubeconfig to a server that answers.
pub async fn choose_lab_server() -> CliResult {
    let directories = (1..).map(|number| paths::lab_dir().join(format!("s{number}")));
    let servers = directories.take(paths::LAB_SERVERS_MAX.into()).filter(|it| it.exists());
    let kubeconfigs: Vec<PathBuf> = servers.map(|server| server.join("admin.kubeconfig")).collect();
    let Some(path) = first_ready(&kubeconfigs).await else {
        return Err(CliError::new("no server of the local cluster is reachable")
            .hint("check them with `copepod lab status`; `copepod up` restarts stopped servers"));
    };
    write_private(&paths::lab_kubeconfig(), &std::fs::read(path).context(path.display())?)
}

/// The first in the list whose server is ready at once, or else the first to become ready.
async fn first_ready(kubeconfigs: &[PathBuf]) -> Option<&PathBuf> {
    for path in kubeconfigs {
        if is_ready(path).await {
            return Some(path);
        }
    }
    let mut answers: FuturesUnordered<_> =
        kubeconfigs.iter().map(async |path| is_ready_within(path, LOCAL_ANSWER_MAX).await.then_some(path)).collect();
    while let Some(answer) = answers.next().await {
        if answer.is_some() {
            return answer;
        }
    }
    None
}

/// Whether the server of a kubeconfig is ready: it knows a leader and serves reads.
pub async fn is_ready(kubeconfig: &Path) -> bool {
    is_ready_within(kubeconfig, Duration::from_secs(1)).await
}

async fn is_ready_within(kubeconfig: &Path, limit: Duration) -> bool {
    let Ok(client) = Client::of(kubeconfig) else { return false };
    matches!(timeout(limit, client.api::<Namespace>(None).get("default")).await, Ok(Ok(Ok(_))))
}
