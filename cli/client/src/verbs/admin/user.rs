//! `copepod user`: Users with their role bindings, invitations and tokens.

mod access_end;
mod suspension;

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use copepod_api::{
    Timestamp,
    request::TxnPurpose,
    suspensions::suspensions,
    time::rfc3339,
    transactions::{ApplyRequest, TxnAction, TxnObject},
    validation::names,
};
use copepod_identity::{UserInvitation, UserToken};
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, Role, RoleBinding};
use serde_json::{Value, json};

use self::access_end::AccessEnd;
use super::revoke;
use crate::{
    connection::{Api, Client, KubeconfigUpdate, LOGIN_PATH, NewContext, known_servers},
    error::{CliError, CliResult, ErrorContext, if_found},
    flags::duration,
    output::{list, printable, text, time},
    verbs::grants::{PodSecurityArgs, RoleGrant, step},
    width::print_table,
};

const RBAC: &str = "rbac.authorization.k8s.io";

/// Lasts over a weekend.
const INVITATION_TTL: Duration = Duration::from_secs(72 * 3600);

#[derive(Subcommand)]
pub enum UserCommand {
    /// Create or update a user
    ///
    /// For a new user, this command prints an invitation to use with `copepod login`. For an existing user, it adds
    /// roles or groups, or changes when access expires.
    #[command(after_help = "Examples:
  copepod user add developer --role edit -n shop
  copepod user add ci --role edit,image-pusher -n shop --kubeconfig-out ci.kubeconfig
  copepod user add contractor --role view -n shop --until 30d
  copepod user add operator --role cluster-admin --all-namespaces")]
    Add(AddUser),
    /// Print an invitation for another device or for OIDC sign-in
    #[command(after_help = "Examples:\n  copepod user invite developer -n shop\n  copepod user invite --oidc")]
    Invite {
        /// Name of the user
        #[arg(required_unless_present = "oidc")]
        name: Option<String>,
        /// Print the shared invitation for all users of the OIDC provider. It contains no secret
        #[arg(long, conflicts_with_all = ["name", "kubeconfig_out", "ttl"])]
        oidc: bool,
        #[command(flatten)]
        credential: CredentialArgs,
        #[command(flatten)]
        security: PodSecurityArgs,
    },
    /// List users with their roles, devices and last use
    #[command(after_help = "Examples:\n  copepod user list")]
    List,
    /// Resume users after a restore of the cluster state
    ///
    /// A restore suspends all users, because any of them may have been removed after the backup. They return with the
    /// roles and devices that `copepod user list` shows.
    #[command(after_help = "Examples:\n  copepod user resume developer ci\n  copepod user resume --all")]
    Resume(suspension::ResumeArgs),
    /// Remove a user or device and close its open connections
    #[command(
        after_help = "Examples:\n  copepod user remove developer\n  copepod user remove developer --id 3fa85f6457"
    )]
    Remove {
        /// Name of the user
        name: String,
        /// Remove only the token or invitation with this ID, as shown by `copepod user list`
        #[arg(long)]
        id: Option<String>,
    },
}

#[derive(Args)]
pub struct AddUser {
    /// Name of the user: lowercase letters, digits, '-' and '.'
    name: String,
    /// Roles or ClusterRoles to grant in the namespace, comma-separated: view, edit, admin, image-pusher or a custom
    /// role
    #[arg(long = "role", value_delimiter = ',', value_name = "ROLE")]
    roles: Vec<String>,
    /// Grant the roles cluster-wide
    #[arg(long, short = 'A', requires = "roles")]
    all_namespaces: bool,
    /// Add the user to this group; can be repeated
    #[arg(long = "group", value_name = "GROUP")]
    groups: Vec<String>,
    /// When the user's access expires. Accepts a duration from now (30d), a date (2030-01-31, valid to the end of that
    /// day in UTC), a local time (18:00, "2030-01-31 18:00"), an RFC 3339 timestamp, or `never` to remove the expiry
    #[arg(long, value_name = "WHEN", value_parser = |text: &str| AccessEnd::parse(text, Timestamp::now()))]
    until: Option<AccessEnd>,
    #[command(flatten)]
    credential: CredentialArgs,
    #[command(flatten)]
    security: PodSecurityArgs,
}

#[derive(Args)]
pub struct CredentialArgs {
    /// Write a kubeconfig with a token instead of printing an invitation
    #[arg(long, value_name = "FILE")]
    kubeconfig_out: Option<PathBuf>,
    /// Time until the invitation or the kubeconfig expires [default: 72h for an invitation, never for a kubeconfig]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    ttl: Option<Duration>,
}

pub async fn run(client: &Client, command: UserCommand, namespace: Option<&str>) -> CliResult {
    match command {
        UserCommand::Add(user) => add(client, user, namespace).await,
        UserCommand::Invite { name: Some(name), credential, security, .. } => {
            let stored = users(client).get(&name).await??;
            revoke::check_not_revoked(&revoke::existing(client).await?, &name)?;
            check_not_ended(&name, &stored)?;
            let mut known = credentials(&stored).filter_map(|(_, it)| it["namespace"].as_str());
            let credential = NewCredential::mint(&name, credential, namespace.or(known.next()))?;

            let patch = json!({"spec": {"credentials": credential.patch(&stored)}});
            let objects = vec![step("copepod.io", "users", "", &name, TxnAction::MergePatch(patch))];
            RoleGrant { command: "user invite", namespace, objects, security, dry_run: false }.send(client).await?;
            credential.hand_out(client).await
        }
        UserCommand::Invite { security, .. } => {
            if list(&client.get(LOGIN_PATH).await??["issuers"]).is_empty() {
                return Err(
                    CliError::new("this server offers no sign-in with OIDC").hint("it needs --authentication-config")
                );
            }
            let objects = Vec::new();
            RoleGrant { command: "user invite", namespace, objects, security, dry_run: false }.send(client).await?;
            print_invitation(client, None)
        }
        UserCommand::List => list_users(client).await,
        UserCommand::Resume(args) => suspension::resume(client, args).await,
        UserCommand::Remove { name, id: Some(id) } => {
            if users(client).get(&name).await??["spec"]["credentials"][&id].is_null() {
                return Err(
                    CliError::new(format!("user {name} has no credential {id:?}")).hint("see `copepod user list`")
                );
            }
            users(client).merge(&name, &json!({"spec": {"credentials": {&id: null}}})).await??;
            println!("credential {id} of user {name} removed");
            Ok(())
        }
        UserCommand::Remove { name, id: None } => remove(client, &name).await,
    }
}

fn users(client: &Client) -> Api<'_> {
    client.custom_api(["copepod.io", "v1", "User", "users"], None)
}

fn credentials(user: &Value) -> impl Iterator<Item = (&String, &Value)> {
    user["spec"]["credentials"].as_object().into_iter().flatten()
}

fn has_expired(credential: &Value) -> bool {
    text(&credential["expires"]).parse::<Timestamp>().is_ok_and(|end| end <= Timestamp::now())
}

fn check_not_ended(name: &str, user: &Value) -> CliResult {
    match has_expired(&user["spec"]) {
        true => Err(CliError::new(format!("the access of {name} ended at {}", time(&user["spec"]["expires"]))).hint(
            format!("to give it back, also to the user's old tokens, run `copepod user add {name} --until 720h`"),
        )),
        false => Ok(()),
    }
}

async fn commit(client: &Client, objects: Vec<TxnObject>, command: &str) -> CliResult {
    let purpose = Some(TxnPurpose::Apply(command.into()));
    client.transact(&ApplyRequest { objects, purpose, ..ApplyRequest::default() }).await??;
    Ok(())
}

struct NewCredential {
    token: UserToken,
    entry: Value,
    kubeconfig: Option<KubeconfigUpdate>,
}

impl NewCredential {
    fn mint(user: &str, args: CredentialArgs, namespace: Option<&str>) -> CliResult<NewCredential> {
        let kubeconfig = args.kubeconfig_out.as_deref().map(KubeconfigUpdate::open).transpose()?;
        let token = UserToken::mint(user, kubeconfig.is_none());
        let mut entry = json!({"hash": token.hash(), "namespace": namespace.unwrap_or("default")});
        match args.kubeconfig_out.as_deref().and_then(|path| path.file_name()) {
            Some(file) => entry["device"] = json!(file.to_string_lossy()),
            None => entry["invitation"] = json!(true),
        }
        if let Some(ttl) = args.ttl.or(token.is_invitation.then_some(INVITATION_TTL)) {
            let end = Timestamp::now().checked_add(ttl).ok().filter(|_| ttl.as_secs() > 0);
            entry["expires"] = json!(rfc3339(end.ok_or_else(|| CliError::new("--ttl: must be at least 1s"))?));
        }
        Ok(NewCredential { token, entry, kubeconfig })
    }

    /// Adds it to the credentials of a User, and removes those that have expired.
    fn patch(&self, stored: &Value) -> Value {
        let expired = credentials(stored).filter(|(_, it)| has_expired(it)).map(|(id, _)| (id.clone(), Value::Null));
        expired.chain([(self.token.id(), self.entry.clone())]).collect()
    }

    async fn hand_out(self, client: &Client) -> CliResult {
        let Some(kubeconfig) = self.kubeconfig else {
            eprintln!(
                "send this invitation to {}; it works once, until {}",
                self.token.user,
                text(&self.entry["expires"])
            );
            return print_invitation(client, Some(self.token));
        };
        let user = json!({"token": self.token.text});
        let path = kubeconfig.path.clone();
        let mut context = NewContext::new(client, &client.cluster().await, &self.token.user, user);
        context.namespace = self.entry["namespace"].as_str().map(str::to_owned);
        context.origin.servers = known_servers::discover(client).await;
        let added = kubeconfig.add(&context)?;
        eprintln!("wrote the context {} to {}", added.name, path.display());
        if let Some(previous) = &added.previous {
            eprintln!("it replaces {} as the current context of that file", crate::output::plain(previous));
        }
        Ok(())
    }
}

fn print_invitation(client: &Client, secret: Option<UserToken>) -> CliResult {
    let invitation =
        UserInvitation::new(secret, client.address(), client.authority_pem()).context("the kubeconfig's CA")?;
    if is_loopback(client.address()) {
        eprintln!(
            "note: the invitation has the address {}, which works only on this machine; elsewhere, the user needs the \
             same tunnel, or must add --server HOST:PORT",
            client.address()
        );
    } else if client.uses_proxy() {
        eprintln!(
            "note: you reach {} through a proxy, which is not part of the invitation; the user may have to add \
             --server HOST:PORT",
            client.address()
        );
    }

    eprintln!("on the user's machine:  copepod login <the invitation below>");
    println!("{}", invitation.text());
    Ok(())
}

fn is_loopback(address: &str) -> bool {
    address.starts_with("localhost:") || address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
}

async fn add(client: &Client, user: AddUser, namespace: Option<&str>) -> CliResult {
    let AddUser { name, roles, all_namespaces, mut groups, until, credential, security } = user;
    names::dns_subdomain(&name).context(format_args!("invalid user name {name:?}"))?;
    if name == "admin" {
        return Err(CliError::new("the name admin belongs to admin.kubeconfig").hint("choose another name"));
    }
    if !roles.is_empty() && namespace.is_some() == all_namespaces {
        return Err(CliError::new("--role needs either --namespace or --all-namespaces"));
    }
    revoke::check_not_revoked(&revoke::existing(client).await?, &name)?;
    let stored = if_found(users(client).get(&name).await?)?;
    if until.is_none() {
        check_not_ended(&name, stored.as_ref().unwrap_or(&Value::Null))?;
    }
    let is_issued = stored.is_none() || credential.kubeconfig_out.is_some() || credential.ttl.is_some();
    let credential = is_issued.then(|| NewCredential::mint(&name, credential, namespace)).transpose()?;
    let old = stored.clone().unwrap_or_default();
    groups.extend(list(&old["spec"]["groups"]).iter().map(|group| text(group).to_owned()));
    groups.sort();
    groups.dedup();
    let credentials = credential.as_ref().map_or(json!({}), |credential| credential.patch(&old));
    let spec = [("groups", json!(groups)), ("credentials", credentials)];
    let spec: Value = spec.into_iter().chain(until.map(|end| ("expires", end.field()))).collect();
    let object = json!({"apiVersion": "copepod.io/v1", "kind": "User", "metadata": {"name": name}, "spec": spec});
    let action = if stored.is_some() { TxnAction::MergePatch(object) } else { TxnAction::Create(object) };
    let mut objects = vec![step("copepod.io", "users", "", &name, action)];
    for role in &roles {
        objects.push(binding(client, &name, role, namespace).await?);
    }

    // Without the permission to list bindings, the command must fail before it changes anything.
    bindings(client).await?;
    RoleGrant { command: "user add", namespace, objects, security, dry_run: false }.send(client).await?;
    let roles = roles_of(&bindings(client).await?, &name, &json!(groups));
    eprintln!("user {name} {}; roles: {roles}", if stored.is_some() { "updated" } else { "created" });
    if let Some(end) = until {
        eprintln!("{end}");
    }
    match credential {
        Some(credential) => credential.hand_out(client).await,
        None => {
            eprintln!("the user existed already; for a new invitation, run `copepod user invite {name}`");
            Ok(())
        }
    }
}

async fn binding(client: &Client, user: &str, role: &str, namespace: Option<&str>) -> CliResult<TxnObject> {
    let kind = if if_found(client.api::<ClusterRole>(None).get(role).await?)?.is_some() {
        "ClusterRole"
    } else if namespace.is_some() && if_found(client.api::<Role>(namespace).get(role).await?)?.is_some() {
        "Role"
    } else {
        return Err(CliError::new(format!("role {role:?} not found")).hint("the usual roles are view, edit and admin"));
    };
    let name = format!("user:{user}:{role}");
    let own_kind = if namespace.is_some() { "RoleBinding" } else { "ClusterRoleBinding" };
    let object = json!({
        "apiVersion": format!("{RBAC}/v1"), "kind": own_kind, "metadata": {"name": name},
        "roleRef": {"apiGroup": RBAC, "kind": kind, "name": role},
        "subjects": [{"apiGroup": RBAC, "kind": "User", "name": user}],
    });
    Ok(step(
        RBAC,
        &format!("{}s", own_kind.to_lowercase()),
        namespace.unwrap_or_default(),
        &name,
        TxnAction::Object(object),
    ))
}

async fn bindings(client: &Client) -> CliResult<Vec<Value>> {
    Ok([client.api::<ClusterRoleBinding>(None).all().await?, client.api::<RoleBinding>(None).all().await?].concat())
}

fn binds(binding: &Value, user: &str, groups: &Value) -> bool {
    list(&binding["subjects"]).iter().any(|subject| match text(&subject["kind"]) {
        "User" => subject["name"] == user,
        "Group" => list(groups).contains(&subject["name"]),
        _ => false,
    })
}

/// `shop/edit`, or `*/view` for the whole cluster.
fn roles_of(bindings: &[Value], user: &str, groups: &Value) -> String {
    let role = |it: &Value| {
        format!("{}/{}", it["metadata"]["namespace"].as_str().unwrap_or("*"), text(&it["roleRef"]["name"]))
    };
    let roles: Vec<String> = bindings.iter().filter(|it| binds(it, user, groups)).map(role).collect();
    if roles.is_empty() { "<none>".to_owned() } else { roles.join(",") }
}

async fn list_users(client: &Client) -> CliResult {
    let (users, bindings) = (users(client).all().await?, bindings(client).await?);
    let revocations = revoke::existing(client).await?;
    let suspended = suspensions(&revocations);
    let mut rows = vec![["NAME", "GROUPS", "ROLES", "DEVICE", "ID", "LAST USED", "EXPIRES"].map(str::to_owned)];
    let or_never = |at: &Value| if at.is_string() { time(at) } else { "never".to_owned() };
    for user in &users {
        let name = text(&user["metadata"]["name"]);
        let roles = roles_of(&bindings, name, &user["spec"]["groups"]);
        let groups = list(&user["spec"]["groups"]).iter().map(printable).collect::<Vec<_>>().join(",");
        let groups = if groups.is_empty() { "<none>" } else { groups.as_str() };
        let is_revoked = revocations.iter().any(|it| it["spec"]["user"] == name);
        for (id, credential) in credentials(user) {
            let device = if credential["invitation"] == true { "<invited>" } else { text(&credential["device"]) };
            let ends = [credential, &user["spec"]].map(|it| text(&it["expires"]).parse::<Timestamp>().ok());
            let expires = match ends.into_iter().flatten().min() {
                _ if suspended.contains_key(name) => "suspended".to_owned(),
                _ if is_revoked => "revoked".to_owned(),
                Some(end) if end <= Timestamp::now() => "expired".to_owned(),
                Some(end) => rfc3339(end),
                None => "never".to_owned(),
            };
            rows.push(
                [name, groups, &roles, device, id, &or_never(&user["status"]["lastUsed"][id]), &expires]
                    .map(str::to_owned),
            );
        }
        if credentials(user).next().is_none() {
            let expires = if suspended.contains_key(name) { "suspended" } else { "-" };
            rows.push([name, groups, &roles, "<none>", "-", "-", expires].map(str::to_owned));
        }
    }
    rows.extend(suspension::rows_of_others(&revocations, &users, &bindings));
    print_table(&rows);
    if !suspended.is_empty() {
        eprintln!("note: a restore has suspended users; resume them with `copepod user resume NAME…` or `--all`");
    }
    Ok(())
}

async fn remove(client: &Client, name: &str) -> CliResult {
    let user = if_found(users(client).get(name).await?)?.ok_or_else(|| {
        CliError::new(format!("user {name:?} not found"))
            .hint("for users of OIDC and of certificates, use `copepod revoke --user NAME`")
    })?;
    let deletion = |group: &str, plural: &str, object: &Value| {
        let [namespace, name, uid] = ["namespace", "name", "uid"].map(|field| text(&object["metadata"][field]));
        step(group, plural, namespace, name, TxnAction::Delete { uid: Some(uid.to_owned()), grace_period: None })
    };
    let (mut steps, mut left) = (vec![deletion("copepod.io", "users", &user)], Vec::new());
    for binding in bindings(client).await?.iter().filter(|binding| binds(binding, name, &Value::Null)) {
        let (own_name, namespace) = (text(&binding["metadata"]["name"]), binding["metadata"]["namespace"].as_str());
        let plural = if namespace.is_some() { "rolebindings" } else { "clusterrolebindings" };
        match own_name.starts_with(&format!("user:{name}:")) && list(&binding["subjects"]).len() == 1 {
            true => steps.push(deletion(RBAC, plural, binding)),
            false => {
                left.push(format!("{plural}/{own_name}{}", namespace.map(|it| format!(" -n {it}")).unwrap_or_default()))
            }
        }
    }
    steps.extend(suspensions(&revoke::existing(client).await?).remove(name).map(suspension::deletion));
    commit(client, steps, "user remove").await?;
    println!("user {name} removed; the workloads and ServiceAccount tokens that they created remain");
    for binding in left {
        eprintln!("warning: {binding} still names {name}, and would apply to a new user of that name");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_local_end_of_a_tunnel_is_recognized() {
        for address in ["127.0.0.1:7443", "[::1]:7443", "localhost:7443"] {
            assert!(is_loopback(address), "{address}");
        }
        for address in ["10.0.0.1:6443", "localhost.example.org:6443"] {
            assert!(!is_loopback(address), "{address}");
        }
    }
}
