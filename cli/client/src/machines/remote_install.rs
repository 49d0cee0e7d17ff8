//! `copepod install --ssh`: sets up a machine from another one, on any system.
//!
//! It opens one root shell there (`shell.rs`), looks at what the machine has (`machine.rs`), brings a binary if it has
//! none (`binary.rs`), and runs the machine's own `copepod install` with the flags that are not about SSH
//! (`command_line.rs`) and the address that SSH reached (`route.rs`). A server is then recorded in the kubeconfig
//! (`context.rs`). Tokens, passwords and keys travel only in the shell's input and output.

mod binary;
pub(crate) mod command_line;
mod context;
mod firewall;
mod letsencrypt;
pub(crate) mod machine;
mod preflight;
mod rejoin;
mod route;
pub(crate) mod shell;

use copepod_api::shell_word;
use copepod_identity::{JoinTokens, JoiningRole, fingerprints};
use serde_json::Value;

pub use self::command_line::{InstalledRole, RemoteInstall, SshArgs};
pub use self::route::ReachedAddress;
use self::{
    context::InstalledServer, machine::RemoteMachine, rejoin::ServerMembership, route::SshRoute, shell::RootShell,
};
use crate::{
    connection::{Client, Global, KubeconfigUpdate, connect, join_token, warn_if_not_preferred},
    error::{CliError, CliResult, ErrorContext},
    flags::SERVER_PORT,
    os::stop_on_signal,
    output::{list, plain},
    verbs::admin::letsencrypt::OfferedCluster,
};

/// The cluster that the machine is to join.
struct JoinedCluster {
    /// The address that a running server advertises. It is unknown with `--token`.
    advertised: Option<String>,
    /// As the machine reaches it.
    server: String,
    fingerprints: Vec<String>,
    admission: JoinAdmission,
    /// The IDs of its servers. The list is empty with `--token`.
    member_ids: Vec<u64>,
}

enum JoinAdmission {
    Given(String),
    CreatedBy(Client),
}

/// What has been done so far, for the message of a failure.
struct InstallProgress {
    destination: String,
    steps: Vec<String>,
}

impl InstallProgress {
    fn done(&mut self, step: String) {
        println!("{}: {}", self.destination, plain(&step));
        self.steps.push(step);
    }

    fn explain(&self, mut failure: CliError) -> CliError {
        failure.message += &match self.steps.is_empty() {
            true => format!("\nnothing was changed on {}", self.destination),
            false => format!("\ndone on {} before that:\n  {}", self.destination, self.steps.join("\n  ")),
        };
        failure.hint.get_or_insert_with(|| "remove the cause, and run the same command again".to_owned());
        failure
    }
}

pub async fn run(wanted: RemoteInstall, global: Global) -> CliResult {
    let global = Global { kubeconfig: wanted.kubeconfig.clone(), context: wanted.context.clone(), ..global };
    let mut progress = InstallProgress { destination: wanted.destination().to_owned(), steps: Vec::new() };
    let stop = stop_on_signal();
    let installed = stop.run_until_cancelled(install(&wanted, &global, &mut progress)).await;
    installed
        .unwrap_or_else(|| Err(CliError::new("interrupted").hint("run the same command again to continue")))
        .map_err(|failure| progress.explain(failure))
}

async fn install(wanted: &RemoteInstall, global: &Global, progress: &mut InstallProgress) -> CliResult {
    // What can fail on this side fails before the machine is touched.
    let cluster = cluster_to_join(wanted, global).await?;
    if cluster.is_none() {
        KubeconfigUpdate::of_user(global)?;
    }
    let mut shell = RootShell::open(wanted.destination(), &wanted.ssh.ssh_options).await?;
    let mut machine = RemoteMachine::examine(&mut shell).await?;
    check_membership(wanted, &machine, cluster.as_ref())?;
    let is_rejoining = is_removed_server(&mut shell, wanted, &machine, cluster.as_ref()).await?;
    if is_rejoining {
        // It needs the checks and the token of a new server.
        machine.admin = None;
    }

    let acme = wanted.offer.decide(offered_cluster(wanted, &machine, cluster.as_ref())).await?;
    let program = prepare(&mut shell, wanted, &machine, cluster.as_ref()).await?;
    let route = SshRoute::of(&shell, &wanted.ssh.ssh_options).await;

    let mut command = vec![program.clone(), "install".to_owned(), wanted.role.name().to_owned()];
    command.extend(wanted.passed.iter().cloned());
    let mut token = None;
    match &cluster {
        Some(cluster) => {
            let flag = if wanted.role == InstalledRole::Agent { "--server" } else { "--join" };
            command.extend([flag.to_owned(), cluster.server.clone()]);
            // A node that was deleted needs one to return.
            if wanted.role == InstalledRole::Agent || machine.admin.is_none() {
                token = Some(cluster.token(wanted.role).await?);
            }
        }
        None if machine.admin.is_some() => (),
        None => println!("{}: creating a new cluster; with --join, it would join an existing one", shell.destination),
    }

    if is_rejoining {
        let path = rejoin::set_state_aside(&mut shell, &program).await?;
        progress.done(format!("moved the state of its removed server to {path}"));
    }
    if let Err(failure) = run_installer(&mut shell, &command, token.as_deref(), &route.reached(), progress).await {
        // A joining server becomes ready only when the leader can reach it.
        if cluster.is_some() && wanted.role != InstalledRole::Agent && wanted.passed_value("--listen").is_none() {
            firewall::check_ports(
                &mut shell,
                &program,
                &route,
                &[SERVER_PORT],
                "servers need unless they use a private network",
            )
            .await
            .ok();
        }
        return Err(failure);
    }

    if wanted.role != InstalledRole::Server {
        firewall::check_ports(&mut shell, &program, &route, &firewall::INGRESS_PORTS, "sites need").await?;
    }

    let what = wanted.role.running();
    match cluster {
        Some(cluster) => {
            progress.done(format!("{what} at boot, in the cluster at {}", cluster.server));
            if let Some(client) = cluster.client().filter(|_| wanted.role != InstalledRole::Agent) {
                let recording = async {
                    InstalledServer::examine(&mut shell, &program, &route).await?.record(global, client).await
                };
                if let Err(error) = recording.await {
                    eprintln!("warning: the server was not added to your kubeconfig: {}", error.message);
                }
            }
            if wanted.role != InstalledRole::Server {
                firewall::print_node_ports(&mut shell, &program).await?;
            }
            Ok(())
        }
        None => {
            progress.done(format!("{what} at boot"));
            let server = InstalledServer::examine(&mut shell, &program, &route).await?;
            let added = add_context(&server, wanted, global, progress).await;

            // Do this even without a context, because a second run would not ask again.
            if let Some(setting) = &acme {
                progress.done(letsencrypt::turn_on(&mut shell, &program, setting).await?);
            }
            added
        }
    }
}

fn offered_cluster(wanted: &RemoteInstall, machine: &RemoteMachine, joined: Option<&JoinedCluster>) -> OfferedCluster {
    if joined.is_some() {
        OfferedCluster::Joined
    } else if wanted.passed_value("--acme-directory").is_some_and(|url| !url.is_empty()) {
        OfferedCluster::WithAcmeFlags
    } else if machine.admin.is_some() {
        OfferedCluster::Existing
    } else {
        OfferedCluster::New
    }
}

/// Checks that the machine can join its cluster, and returns the path of a binary on the machine.
async fn prepare(
    shell: &mut RootShell,
    wanted: &RemoteInstall,
    machine: &RemoteMachine,
    cluster: Option<&JoinedCluster>,
) -> CliResult<String> {
    let cluster = cluster.filter(|_| !wanted.passed.iter().any(|word| word == "--skip-checks"));
    let is_new = machine.admin.is_none() && (machine.node_ca.is_none() || wanted.role != InstalledRole::Agent);
    if let Some(cluster) = cluster.filter(|_| is_new) {
        preflight::check_server(shell, &cluster.server).await?;

        if let Some(advertised) = cluster.advertised.as_deref().filter(|address| *address != cluster.server) {
            preflight::check_advertised(shell, wanted.role, advertised).await?;
        }
    }

    let Some(client) = cluster.and_then(JoinedCluster::client) else {
        return provide_binary(shell, wanted, machine).await;
    };

    // A configuration file may specify the name, and only a binary on the machine can read it.
    if wanted.passed_value("--config").is_some() || machine::has_configuration(shell).await? {
        let program = provide_binary(shell, wanted, machine).await?;
        preflight::check_names(shell, wanted, machine, Some(&program), client).await?;
        return Ok(program);
    }

    preflight::check_names(shell, wanted, machine, machine.program.as_deref(), client).await?;
    provide_binary(shell, wanted, machine).await
}

async fn provide_binary(shell: &mut RootShell, wanted: &RemoteInstall, machine: &RemoteMachine) -> CliResult<String> {
    let Some(program) = &machine.program else {
        return binary::bring(shell, machine.architecture, wanted.ssh.release.as_deref()).await;
    };

    let version = shell.output(&format!("{} --version", shell_word(program))).await?;
    println!("{}: keeping {program} ({}); `copepod upgrade` changes the version", shell.destination, plain(&version));
    if wanted.ssh.release.is_some() {
        eprintln!("warning: --release is not used, because {} has a binary", shell.destination);
    }

    Ok(program.clone())
}

/// `None` if the machine gets a cluster of its own, or stays in the one that it has.
async fn cluster_to_join(wanted: &RemoteInstall, global: &Global) -> CliResult<Option<JoinedCluster>> {
    let Some(server) = wanted.server_to_join()? else { return Ok(None) };
    if let Some(token) = &wanted.token {
        let missing = || CliError::new("--token needs the address of a server").hint("pass it with --server or --join");
        let fingerprints = vec![JoinTokens::parse(token).context("--token")?.fingerprint];
        let server = server.ok_or_else(missing)?;
        let admission = JoinAdmission::Given(token.clone());
        return Ok(Some(JoinedCluster { advertised: None, server, fingerprints, admission, member_ids: Vec::new() }));
    }
    let client = connect(global).await?;
    let status = client.get("/copepod/v1/server").await?.map_err(|refusal| {
        CliError::from(refusal).hint(format!(
            "the context for {} must be that of a Copepod administrator; choose another with --context, or pass --token",
            client.address()
        ))
    })?;
    // The kubeconfig's address may be a tunnel, or a name that only this machine knows.
    let advertised = advertised(&status);
    let server = server.or_else(|| advertised.clone()).unwrap_or_else(|| client.address().to_owned());
    let fingerprints = fingerprints(client.authority_pem());
    let member_ids = list(&status["members"]).iter().filter_map(|member| member["id"].as_u64()).collect();
    Ok(Some(JoinedCluster {
        advertised,
        server,
        fingerprints,
        admission: JoinAdmission::CreatedBy(client),
        member_ids,
    }))
}

/// The address that the server which answers has for other machines.
fn advertised(status: &Value) -> Option<String> {
    let own = list(&status["members"]).iter().find(|member| member["name"] == status["name"]);
    status["address"].as_str().or_else(|| own?["address"].as_str()).map(str::to_owned)
}

impl JoinedCluster {
    /// Returns the administrator's client. There is none with `--token`.
    fn client(&self) -> Option<&Client> {
        match &self.admission {
            JoinAdmission::Given(_) => None,
            JoinAdmission::CreatedBy(client) => Some(client),
        }
    }

    async fn token(&self, role: InstalledRole) -> CliResult<String> {
        let role = if role == InstalledRole::Agent { JoiningRole::Node } else { JoiningRole::Server };
        match &self.admission {
            JoinAdmission::Given(token) => Ok(token.clone()),
            JoinAdmission::CreatedBy(client) => join_token::for_now(client, role).await,
        }
    }
}

/// A machine stays in its cluster. Its services would otherwise get the settings of another, or seem to have joined it.
fn check_membership(wanted: &RemoteInstall, machine: &RemoteMachine, cluster: Option<&JoinedCluster>) -> CliResult {
    let destination = wanted.destination();
    let leave = match machine.program {
        Some(_) => "remove it from its cluster, and run `copepod uninstall` on it",
        None => "move the data that was kept on it away, by default /var/lib/copepod and /etc/copepod",
    };
    let Some(cluster) = cluster else {
        return match machine.node_ca.is_some() && machine.admin.is_none() {
            true => Err(CliError::new(format!("{destination} is a node of a cluster, and cannot create another"))
                .hint(format!("to make it a server of that cluster, pass --join; otherwise {leave}"))),
            false => Ok(()),
        };
    };
    let mut authorities =
        machine.node_ca.as_deref().into_iter().chain(machine.admin.as_ref().map(Client::authority_pem));
    if !authorities.all(|pem| fingerprints(pem).iter().any(|own| cluster.fingerprints.contains(own))) {
        return Err(CliError::new(format!("{destination} belongs to another cluster than {}", cluster.server))
            .hint(format!("choose its cluster with --context; or {leave}")));
    }
    Ok(())
}

/// Returns whether the machine is to join as a server that the cluster has removed. Fails for the cluster's only server.
async fn is_removed_server(
    shell: &mut RootShell,
    wanted: &RemoteInstall,
    machine: &RemoteMachine,
    cluster: Option<&JoinedCluster>,
) -> CliResult<bool> {
    let Some(cluster) = cluster.filter(|_| wanted.role != InstalledRole::Agent) else { return Ok(false) };
    let membership = ServerMembership::read(shell, machine, &cluster.member_ids).await?;

    // Either the other servers were retired, or a forgotten --join has created a cluster and made it the current context.
    if membership == Some(ServerMembership::Only) {
        let destination = wanted.destination();
        let message =
            format!("{destination} is the only server of the cluster at {}, and cannot join it", cluster.server);
        return Err(CliError::new(message).hint(
            "omit --join to keep this cluster and apply your settings; if you meant another cluster, choose it with \
             --context",
        ));
    }
    Ok(membership == Some(ServerMembership::Removed))
}

/// The machine's warnings and errors are shown as they come. Its advice is for somebody who sits at it.
async fn run_installer(
    shell: &mut RootShell,
    command: &[String],
    token: Option<&str>,
    reached: &ReachedAddress,
    progress: &mut InstallProgress,
) -> CliResult {
    println!("{}: checking the machine and starting its services", shell.destination);
    let before = machine::installed_files(shell).await?;
    let reached = serde_json::to_string(reached).context("the machine's address")?;
    let mut variables = format!("{}={} ", ReachedAddress::VARIABLE, shell_word(&reached));
    variables.extend(token.map(|token| format!("COPEPOD_TOKEN={} ", shell_word(token))));
    let command = command.iter().map(|word| shell_word(word)).collect::<Vec<_>>().join(" ");
    progress.steps.push("started `copepod install`, whose result is unknown".to_owned());
    let has_succeeded = shell.run(&format!("{variables}{command}")).await?.is_some();
    let after = machine::installed_files(shell).await?;
    progress.steps.pop();
    if has_succeeded {
        return Ok(());
    }
    let failure = CliError::new(format!("`copepod install` failed on {}", shell.destination));
    if after == before {
        return Err(failure);
    }
    progress.steps.extend(after.difference(&before).map(|(path, _)| format!("wrote {path}")));
    progress.steps.extend(machine::services(shell).await?.iter().map(|service| format!("enabled {service}")));
    Err(failure.hint(
        "remove the cause, and run the same command again; `copepod uninstall` on the machine removes Copepod and its data",
    ))
}

async fn add_context(
    server: &InstalledServer,
    wanted: &RemoteInstall,
    global: &Global,
    progress: &mut InstallProgress,
) -> CliResult {
    let (context, tunnel) = server.new_context(wanted).await?;

    let kubeconfig = KubeconfigUpdate::of_user(global)?;
    let path = kubeconfig.path.clone();
    let added = kubeconfig.add(&context)?;
    progress.done(format!("{} is now the current context of {}", added.name, path.display()));
    if let Some(previous) = added.previous {
        println!("the previous context is still available: --context {}", plain(&previous));
    }
    warn_if_not_preferred(global, &path);
    if let Some(tunnel) = tunnel {
        println!("the API cannot be reached directly, so the context works only while this tunnel runs:");
        println!("  {tunnel}");
        println!("then, in another terminal:");
    }
    println!("  copepod get nodes");
    println!("  copepod install agent --ssh USER@HOST            # to add a node");
    println!("  copepod install both --ssh USER@HOST --join      # to add a server that also runs pods");
    Ok(())
}
