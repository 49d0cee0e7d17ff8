//! `copepod revoke`: creates Revocations.

use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args};
use copepod_api::{
    shell_word,
    suspensions::{is_from_restore, suspensions},
};
use copepod_identity::{CERTIFICATE_PUBLIC_KEY, user_of_certificate};
use kube_core::params::ListParams;
use rustls::pki_types::{CertificateDer, pem::PemObject};
use serde_json::{Value, json};

use crate::{
    connection::{Api, Client, certificate_of_kubeconfig},
    error::{CliError, CliResult, ErrorContext},
    os::{limited_input, paths},
    output::{list, text},
};

#[derive(Args)]
#[command(group(ArgGroup::new("what").required(true)), after_help = "Examples:
  copepod revoke --admin
  copepod revoke --certificate lost.kubeconfig
  copepod revoke --user oidc:developer@example.org")]
pub struct RevokeArgs {
    /// Revoke all existing admin.kubeconfig files. Each server then writes a new one
    #[arg(long, group = "what")]
    admin: bool,
    /// Revoke the key of this client certificate (PEM or kubeconfig)
    #[arg(long, group = "what", value_name = "FILE")]
    certificate: Option<PathBuf>,
    /// Deny all requests from this user, with any credential, until the Revocation object is deleted
    #[arg(long, group = "what", value_name = "NAME")]
    user: Option<String>,
}

pub async fn run(client: &Client, args: RevokeArgs) -> CliResult {
    let (prefix, spec) = match (&args.certificate, &args.user) {
        (Some(file), _) => ("certificate-", json!({"publicKey": public_key(file)?})),
        (_, Some(user)) => ("user-", json!({ "user": user })),
        _ => ("admin-", json!({"adminKubeconfigs": true})),
    };
    // One Revocation for each, so that deleting it lifts the denial. That of admin.kubeconfig goes by its time.
    if let Some(known) =
        existing(client).await?.iter().find(|it| it["spec"] == spec && !args.admin && !is_from_restore(it))
    {
        println!("revocation/{} exists already", text(&known["metadata"]["name"]));
        return Ok(());
    }
    let revocation = json!({"apiVersion": "copepod.io/v1", "kind": "Revocation", "metadata": {"generateName": prefix}, "spec": spec});
    let created = revocations(client).create(&revocation, false).await??;
    println!("revocation/{} created", text(&created["metadata"]["name"]));
    if args.admin {
        println!("each server replaces the admin.kubeconfig in its data directory within a few seconds");
        if Client::of(&paths::lab_kubeconfig()).is_ok_and(|lab| lab.authority_pem() == client.authority_pem()) {
            println!("then `copepod kubeconfig` renews the kubeconfig of the local cluster");
        }
    }
    if args.user.is_some() {
        println!("it denies exactly this name; that of an OIDC user includes the prefix");
    }
    Ok(())
}

/// Fails if one of the Revocations denies or suspends this user name.
pub fn check_not_revoked(revocations: &[Value], name: &str) -> CliResult {
    if suspensions(revocations).contains_key(name) {
        return Err(CliError::new(format!("{name} is suspended, because the cluster was restored from a backup"))
            .hint(format!("first run `copepod user resume {0}` or `copepod user remove {0}`", shell_word(name))));
    }

    let revocation = revocations.iter().find(|it| it["spec"]["user"] == name && !is_from_restore(it));
    let Some(revocation) = revocation.map(|it| text(&it["metadata"]["name"])) else { return Ok(()) };
    Err(CliError::new(format!("the name {name} is denied by revocation/{revocation}")).hint(format!(
        "choose another name, or run `copepod delete revocation {revocation}`, which lifts it for old credentials too"
    )))
}

pub fn revocations(client: &Client) -> Api<'_> {
    client.custom_api(["copepod.io", "v1", "Revocation", "revocations"], None)
}

/// The Revocations, if this user may list them.
pub async fn existing(client: &Client) -> CliResult<Vec<Value>> {
    match revocations(client).page(&ListParams::default()).await? {
        Err(status) if status.code() == 403 => Ok(Vec::new()),
        page => Ok(list(&page?["items"]).to_vec()),
    }
}

fn public_key(file: &Path) -> CliResult<String> {
    let content = limited_input::read_text_file(file).context(file.display())?;
    let pem = if content.contains("-----BEGIN ") { Some(content) } else { certificate_of_kubeconfig(file)? };
    let der = pem.and_then(|pem| CertificateDer::from_pem_slice(pem.as_bytes()).ok());
    let user = der.as_ref().and_then(user_of_certificate).ok_or_else(|| {
        CliError::new(format!("{} has no client certificate", file.display()))
            .hint("for a token, use `copepod user remove`, or delete its ServiceAccount")
    })?;
    println!("the certificate is of the user {:?}", user.name);
    Ok(user.extra[CERTIFICATE_PUBLIC_KEY][0].to_string())
}
