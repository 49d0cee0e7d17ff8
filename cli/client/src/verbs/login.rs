//! `copepod login`: exchanges an invitation for a context in the kubeconfig.

mod oidc;

use std::path::PathBuf;

use clap::Args;
use copepod_identity::UserInvitation;
use serde_json::{Value, json};

use crate::{
    connection::{Client, Global, KubeconfigUpdate, LOGIN_PATH, NewContext, known_servers, warn_if_not_preferred},
    error::{CliError, CliResult, ErrorContext},
    os::{host_name, limited_input},
    output::{printable, text},
};

#[derive(Args)]
#[command(after_help = "Examples:
  copepod login INVITATION
  copepod login INVITATION --context production
  copepod login INVITATION --kubeconfig shop.kubeconfig --server api.example.org:6443
  copepod login - < invitation.txt")]
pub struct LoginArgs {
    /// Invitation from `copepod user add` or `copepod user invite`, or - to read it from standard input
    #[arg(required_unless_present = "exec_credential")]
    invitation: Option<String>,
    /// Name of this device in `copepod user list` [default: the hostname]
    #[arg(long, value_name = "NAME")]
    device: Option<String>,
    #[command(flatten)]
    oidc: oidc::OidcLoginArgs,
    /// Act as the credential plugin of the OIDC session in this file
    #[arg(long, hide = true, value_name = "FILE", conflicts_with = "invitation")]
    exec_credential: Option<PathBuf>,
}

pub async fn run(args: LoginArgs, global: &Global) -> CliResult {
    if let Some(session) = &args.exec_credential {
        return oidc::session::print_credential(session).await;
    }
    let invitation = match args.invitation.unwrap_or_default() {
        dash if dash == "-" => limited_input::read_text(std::io::stdin()).context("standard input")?,
        invitation => invitation,
    };
    let invitation = UserInvitation::parse(&invitation).ok_or_else(|| {
        CliError::new("invalid invitation").hint("copy all of it: from `copepod.` to the 64 characters after the slash")
    })?;
    let kubeconfig = KubeconfigUpdate::of_user(global)?;
    let path = kubeconfig.path.clone();
    let server = global.server.as_deref().unwrap_or(&invitation.address);
    let offer = Client::pinned(server, &invitation.fingerprint)?.get(LOGIN_PATH).await??;
    let client = Client::with_token(server, text(&offer["ca"]), None)?;
    if let Some(name) = &global.context {
        // An invitation works only once.
        kubeconfig.check_name(name, &client)?;
    }

    let (name, user, token, namespace) = match invitation.secret {
        Some(secret) => {
            let device = args.device.map_or_else(host_name, Ok)?;
            let login = client.post(LOGIN_PATH, &json!({"invitation": secret.text, "device": device})).await??;
            let token = text(&login["token"]).to_owned();
            (secret.user, json!({"token": token}), token, login["namespace"].clone())
        }
        None => {
            let (name, user, token) = oidc::sign_in(&client, &offer["issuers"], &args.oidc).await?;
            (name, user, token, Value::Null)
        }
    };
    let authenticated = Client::with_token(server, client.authority_pem(), Some(&token))?;
    let cluster = authenticated.cluster_for_new_token().await;
    let namespace = global.namespace.as_deref().or(namespace.as_str()).unwrap_or("default");

    let mut context = NewContext::new(&client, &cluster, &name, user);
    context.name.clone_from(&global.context);
    context.namespace = Some(namespace.to_owned());
    context.origin.servers = known_servers::discover(&authenticated).await;
    let added = kubeconfig.add(&context)?;

    println!("logged in as {}, in the namespace {namespace} of the cluster {cluster}", printable(&json!(name)));
    println!("{} is now the current context of {}", printable(&json!(added.name)), path.display());
    warn_if_not_preferred(global, &path);
    Ok(())
}
