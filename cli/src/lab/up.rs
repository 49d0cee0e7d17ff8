//! `copepod up`: starts the local cluster, or the part of it that does not run.

use std::{
    fs,
    io::IsTerminal,
    os::unix::fs::{MetadataExt, PermissionsExt, chown},
    time::{Duration, Instant},
};

use copepod_client::{
    cluster::{quorum, simulation, workloads},
    connection::{Client, context_marker, is_ready, join_token, local_context},
    error::{CliError, CliResult, ErrorContext},
    os::write_private,
    output::{counted, list},
};
use copepod_identity::JoiningRole;
use k8s_openapi::api::{
    core::v1::{ConfigMap, Node},
    discovery::v1::EndpointSlice,
};

use super::{
    Lab, LabIpv6, LabMember, LabRole, Ledger, UpArgs, container, firewall, network, preflight, process, resolver,
};
use crate::{os::privileges, settings};

/// The number of servers and of nodes in a new cluster, unless flags say otherwise.
const DEFAULT_COUNT: u8 = 3;

/// How long servers and nodes may take to become ready. They take about a second; a slow disk may need more.
const READY_MAX: Duration = Duration::from_secs(60);

const DEFINITIONS_MAX: Duration = Duration::from_secs(10);

/// Pause between polls. Short, because the whole start should take about two seconds.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

pub async fn up(wanted: UpArgs) -> CliResult {
    let began = Instant::now();
    let mut lab = Lab::checked()?;
    if wanted.simulated {
        lab = lab.simulated()?;
    } else if lab.is_simulated && wanted != UpArgs::default() {
        // Without flags, `up` only restarts what exists. With flags, it describes a cluster, and this one has containers.
        let failure = CliError::new(format!("the local cluster {} exists, and is simulated", lab.name));
        return Err(
            failure.hint("add --simulated, delete it with `copepod down`, or choose another name in COPEPOD_LAB")
        );
    }

    let purpose = "create network namespaces, mounts and cgroups";
    lab.with_privileges(purpose, bring_up(&lab, wanted, Progress::begin(began))).await?;

    let admin_kubeconfig = fs::read(lab.kubeconfig()).context(lab.kubeconfig().display())?;
    finish_as_caller(&lab, &admin_kubeconfig, began).await
}

/// Runs as the user who typed the command, after the cluster is up, and prints the final message.
async fn finish_as_caller(lab: &Lab, admin_kubeconfig: &[u8], began: Instant) -> CliResult {
    let added = local_context::add(&lab.name, admin_kubeconfig).await;
    let ledger = Ledger::expected(lab)?;
    println!(
        "{} and {} are up ({:.1} s); the API is at https://{}",
        counted(ledger.servers, "server"),
        counted(ledger.nodes, "node"),
        began.elapsed().as_secs_f64(),
        Client::of(&lab.kubeconfig())?.address()
    );
    if lab.is_simulated {
        println!("{}", simulation::NOTE);
    }
    local_context::report(&added);
    println!("  copepod get nodes");
    println!("  copepod down                              # delete the cluster");

    Ok(())
}

async fn bring_up(lab: &Lab, mut wanted: UpArgs, say: Progress) -> CliResult {
    if let Some(config) = &mut wanted.config {
        // Members are started in another directory.
        *config = config.canonicalize().context(config.display())?;
    }
    let existing = Ledger::read(lab)?;
    let is_new = existing.is_none();
    let mut ledger = plan(lab, existing.unwrap_or_default(), wanted)?;

    if lab.is_simulated {
        network::choose_ports(lab, &mut ledger)?;
    } else {
        say.step("checks");
        preflight::check(lab, &ledger, is_new).await?;
    }

    // Processes of an earlier start are not part of this one.
    ledger.processes.retain(|_, process| process.is_alive());
    if is_new {
        ledger.begin(lab)?;
    } else {
        ledger.write(lab)?;
    }

    let mut resolver = None;
    if !lab.is_simulated {
        say.step("network");
        prepare_machine(lab, &mut ledger)?;
        resolver = Some(resolver::start(lab, &mut ledger)?);
    }

    start_members(lab, &mut ledger, &say).await?;
    if let Some(resolver) = resolver {
        resolver.wait(lab);
    }

    copy_kubeconfig(lab)
}

/// Returns the ledger with the flags applied. What no flag mentions stays as it is.
fn plan(lab: &Lab, mut ledger: Ledger, wanted: UpArgs) -> CliResult<Ledger> {
    let is_new = ledger.servers == 0;
    let servers = wanted.servers.unwrap_or(if is_new { DEFAULT_COUNT } else { ledger.servers });
    let nodes = wanted.nodes.unwrap_or(if is_new { DEFAULT_COUNT } else { ledger.nodes });

    if let Some(flag) = flag_for_containers(&wanted).filter(|_| lab.is_simulated) {
        let failure = CliError::new(format!("{flag} does not apply to a simulated cluster"));
        return Err(failure.hint("omit it, or run `copepod down` and start a cluster without --simulated"));
    }
    if wanted.nat > nodes {
        return Err(CliError::new(format!("--nat {} is more than --nodes {nodes}", wanted.nat)));
    }
    if wanted.nat > 0 && wanted.ipv6.or(ledger.ipv6) == Some(LabIpv6::Only) {
        return Err(CliError::new("--nat needs IPv4, which machines with --ipv6 only do not have"));
    }
    for mirror in &wanted.mirrors {
        settings::mirror(mirror).map_err(|error| CliError::new(format!("--mirror {mirror}: {error}")))?;
    }
    if servers < ledger.servers || nodes < ledger.nodes {
        return Err(CliError::new(format!(
            "the local cluster already has {} and {}",
            counted(ledger.servers, "server"),
            counted(ledger.nodes, "node")
        ))
        .hint("delete it with `copepod down`, then start a smaller one"));
    }
    if wanted.ipv6.is_some_and(|mode| !is_new && ledger.ipv6 != Some(mode)) {
        let failure = CliError::new("--ipv6 applies only to a new local cluster");
        return Err(failure.hint("delete this one with `copepod down`"));
    }

    let behind_nat = ledger.nodes.max(nodes - wanted.nat) + 1..=nodes;
    ledger.behind_nat.extend(behind_nat.map(|number| lab.member(LabRole::Node, number).name));
    ledger.ipv6 = ledger.ipv6.or(wanted.ipv6);
    ledger.servers = servers;
    ledger.nodes = nodes;
    ledger.separate_images |= wanted.separate_images;
    ledger.config = wanted.config.or(ledger.config);
    if !wanted.mirrors.is_empty() {
        ledger.mirrors = wanted.mirrors;
    }

    Ok(ledger)
}

/// Returns a given flag that is about images or the members' network.
fn flag_for_containers(wanted: &UpArgs) -> Option<&'static str> {
    let flags = [
        ("--mirror", !wanted.mirrors.is_empty()),
        ("--separate-images", wanted.separate_images),
        ("--nat", wanted.nat > 0),
        ("--ipv6", wanted.ipv6.is_some()),
    ];
    flags.into_iter().find_map(|(flag, is_given)| is_given.then_some(flag))
}

/// Creates the network of all members, and gives nodes file systems on which containers can run.
fn prepare_machine(lab: &Lab, ledger: &mut Ledger) -> CliResult {
    network::open(lab, ledger)?;
    for member in ledger.members(lab) {
        network::attach(lab, ledger, &member)?;
    }

    for node in ledger.nodes(lab).iter().filter(|node| !ledger.is_running(node)) {
        container::move_off_overlay(&ledger.images_of(lab, node))?;
        container::move_off_overlay(&node.directory.join("containers"))?;
    }

    Ok(())
}

/// Starts the members that do not run, and waits until all are ready.
async fn start_members(lab: &Lab, ledger: &mut Ledger, say: &Progress) -> CliResult {
    say.step("servers");
    let servers = ledger.servers(lab);
    // The first server founds the cluster, unless another server is a member already: then the first has lost its disk,
    // and joins like any other.
    let is_founded = servers.iter().any(is_member);
    for server in servers.iter().filter(|server| is_member(server) || (server.number() == 1 && !is_founded)) {
        start(lab, ledger, server, None)?;
    }
    let client = first_to_answer(ledger, &servers).await?;
    for server in servers.iter().filter(|server| !is_member(server)) {
        let ticket = ticket(&client, JoiningRole::Server).await?;
        start(lab, ledger, server, Some(&ticket))?;
    }

    say.step("nodes");
    let nodes = ledger.nodes(lab);
    let known = client.api::<Node>(None).all().await?;
    // The key of a deleted Node has ended, so its machine joins again.
    let needs_token = |node: &LabMember| !is_member(node) || known.iter().all(|it| it["metadata"]["name"] != node.name);
    for node in &nodes {
        let ticket = if needs_token(node) { Some(ticket(&client, JoiningRole::Node).await?) } else { None };
        start(lab, ledger, node, ticket.as_ref())?;
    }
    for server in &servers {
        until(ledger, &servers, async || Ok((!is_ready(&server.kubeconfig()).await).then_some(server))).await?;
    }
    all_vote(lab, ledger, &client, &servers).await?;
    all_nodes_ready(ledger, &client, &nodes).await?;
    has_gateway_class(&client).await
}

/// Copies the first server's kubeconfig to where the calling user, and no other, can read it.
fn copy_kubeconfig(lab: &Lab) -> CliResult {
    let original = lab.member(LabRole::Server, 1).kubeconfig();
    let copy = lab.kubeconfig();
    // If root repeats `up`, the cluster's user keeps the access.
    let previous_owner = fs::metadata(&copy).ok().map(|metadata| metadata.uid()).filter(|uid| *uid != 0);
    let owner = previous_owner.or(privileges::calling_user().map(|uid| uid.as_raw()));

    write_private(&copy, &fs::read(&original).context(original.display())?)?;
    let Some(owner) = owner.filter(|owner| *owner != 0 && !lab.is_simulated) else { return Ok(()) };

    // The user records in the marker whether the context was added, but cannot create files in this directory.
    let marker = context_marker();
    fs::File::options().create(true).append(true).open(&marker).context(marker.display())?;
    for path in [copy, marker] {
        chown(&path, Some(owner), None).context(path.display())?;
    }

    // These directories may already exist with access for root alone, and the user has to reach the copy.
    for directory in lab.directory().ancestors().take(2) {
        let mode = fs::metadata(directory).context(directory.display())?.mode() | 0o011;
        fs::set_permissions(directory, fs::Permissions::from_mode(mode)).context(directory.display())?;
    }

    Ok(())
}

impl LabMember {
    fn number(&self) -> u8 {
        self.name[1..].parse().unwrap_or_default()
    }
}

/// Whether a member has joined the cluster before and needs no token.
fn is_member(member: &LabMember) -> bool {
    match member.role {
        LabRole::Server => member.directory.join("server.json").exists(),
        LabRole::Node => copepod_node_agent::has_joined(&member.directory),
    }
}

fn start(lab: &Lab, ledger: &mut Ledger, member: &LabMember, ticket: Option<&process::LabJoinToken>) -> CliResult {
    if ledger.is_running(member) {
        return Ok(());
    }
    process::start(lab, ledger, member, ticket)
}

async fn ticket(client: &Client, role: JoiningRole) -> CliResult<process::LabJoinToken> {
    let token = join_token::for_now(client, role).await?;
    Ok(process::LabJoinToken { server: client.address().to_owned(), token })
}

async fn first_to_answer(ledger: &Ledger, servers: &[LabMember]) -> CliResult<Client> {
    let mut found = &servers[0];
    until(ledger, servers, async || {
        for server in servers.iter().filter(|server| is_member(server)) {
            if is_ready(&server.kubeconfig()).await {
                found = server;
                return Ok(None);
            }
        }
        Ok(servers.first())
    })
    .await?;
    Client::of(&found.kubeconfig())
}

/// Waits until `missing` names no member any more. Fails at once if one of `members` exits.
async fn until<'a>(
    ledger: &Ledger,
    members: &[LabMember],
    mut missing: impl AsyncFnMut() -> CliResult<Option<&'a LabMember>>,
) -> CliResult {
    let deadline = Instant::now() + READY_MAX;
    while let Some(missing) = missing().await? {
        members.iter().try_for_each(|member| still_runs(ledger, member))?;
        if Instant::now() > deadline {
            return Err(not_ready(missing));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Waits until every server votes: before that, the cluster may not survive a single failure.
async fn all_vote(lab: &Lab, ledger: &Ledger, client: &Client, servers: &[LabMember]) -> CliResult {
    until(ledger, servers, async || {
        // Servers on the loopback are no endpoints, because no pod could reach them.
        let n_votes = if lab.is_simulated {
            let status = quorum::server_status(client).await?;
            list(&status["members"]).iter().filter(|member| member["learner"] != true).count()
        } else {
            let slice = client.api::<EndpointSlice>("default").get("kubernetes").await?.unwrap_or_default();
            list(&slice["endpoints"]).iter().filter(|it| it["conditions"]["ready"] == true).count()
        };
        Ok(servers.last().filter(|_| n_votes != servers.len()))
    })
    .await
}

async fn all_nodes_ready(ledger: &Ledger, client: &Client, nodes: &[LabMember]) -> CliResult {
    until(ledger, nodes, async || {
        let known = client.api::<Node>(None).all().await?;
        let is_ready = |name: &str| known.iter().any(|it| it["metadata"]["name"] == name && workloads::is_ready(it));
        Ok(nodes.iter().find(|node| !is_ready(&node.name)))
    })
    .await
}

/// Waits for the definitions of Gateway API, so that a Gateway can be applied from the first moment. They are made once all else is
/// there, and may be refused or deleted: then the cluster is up without them.
async fn has_gateway_class(client: &Client) -> CliResult {
    let deadline = Instant::now() + DEFINITIONS_MAX;
    while Instant::now() < deadline {
        if client.api::<ConfigMap>("kube-system").get("gateway-api").await?.is_ok() {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn still_runs(ledger: &Ledger, member: &LabMember) -> CliResult {
    if ledger.is_running(member) || !ledger.processes.contains_key(&member.name) {
        return Ok(());
    }
    Err(CliError::new(format!("{} exited:\n{}", member.name, process::log_tail(member)))
        .hint(format!("full log: {}", member.log.display())))
}

fn not_ready(member: &LabMember) -> CliError {
    let words = process::log_tail(member);
    let log = format!("full log: {}", member.log.display());
    let lab = Lab::current();
    let gates = if lab.is_simulated { None } else { firewall::hint(&lab.bridge()) };
    let hint = gates.map_or_else(|| log.clone(), |gates| format!("{gates}\n{log}"));
    CliError::new(format!("{} is not ready after {} s:\n{words}", member.name, READY_MAX.as_secs())).hint(hint)
}

/// Progress messages on standard error, if that is a terminal.
struct Progress {
    began: Instant,
    shown: bool,
}

impl Progress {
    fn begin(began: Instant) -> Progress {
        Progress { began, shown: std::io::stderr().is_terminal() }
    }

    fn step(&self, what: &str) {
        if self.shown {
            eprintln!("{:>6.2} s  {what}", self.began.elapsed().as_secs_f64());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn size_after(before: (u8, u8), servers: Option<u8>, nodes: Option<u8>) -> Option<(u8, u8)> {
        let ledger = Ledger { servers: before.0, nodes: before.1, ..Ledger::default() };
        let planned = plan(&Lab::named("test"), ledger, UpArgs { servers, nodes, ..UpArgs::default() }).ok()?;

        Some((planned.servers, planned.nodes))
    }

    #[test]
    fn a_cluster_grows_only_when_a_flag_says_so() {
        assert_eq!(size_after((0, 0), None, None), Some((3, 3)));
        assert_eq!(size_after((0, 0), Some(1), None), Some((1, 3)));
        assert_eq!(size_after((1, 0), None, None), Some((1, 0)));
        assert_eq!(size_after((5, 4), None, None), Some((5, 4)));
        assert_eq!(size_after((1, 1), None, Some(2)), Some((1, 2)));
        assert_eq!(size_after((3, 3), Some(1), None), None);
    }

    #[test]
    fn a_simulated_cluster_refuses_what_it_would_ignore() {
        let lab = Lab { is_simulated: true, ..Lab::named("test") };
        let refusal = plan(&lab, Ledger::default(), UpArgs { nat: 1, ..UpArgs::default() }).unwrap_err();

        assert_eq!(refusal.message, "--nat does not apply to a simulated cluster");
    }
}
