//! `copepod user resume`, and what other commands need to know about users whom a restore has suspended.

use std::collections::BTreeMap;

use clap::Args;
use copepod_api::suspensions::{SUSPENDED_GROUP_PREFIX, suspensions};
use copepod_api::transactions::{TxnAction, TxnObject};
use serde_json::{Value, json};

use super::{bindings, commit, credentials, revoke, roles_of, step, users};
use crate::{
    connection::Client,
    error::{CliError, CliResult},
    output::{plain, text},
};

#[derive(Args)]
pub struct ResumeArgs {
    /// Users to resume, as shown by `copepod user list`. A group of OIDC or of certificates is group:NAME
    #[arg(required_unless_present = "all", value_name = "NAME")]
    names: Vec<String>,
    /// Resume all suspended users and groups
    #[arg(long, conflicts_with = "names")]
    all: bool,
}

pub async fn resume(client: &Client, args: ResumeArgs) -> CliResult {
    let revocations = revoke::revocations(client).all().await?;
    let (users, bindings) = (users(client).all().await?, bindings(client).await?);
    let user_of = |name: &str| users.iter().find(|user| user["metadata"]["name"] == name);

    let suspended = suspensions(&revocations);
    for name in args.names.iter().filter(|name| !suspended.contains_key(name.as_str())) {
        revoke::check_not_revoked(&revocations, name)?;
        if user_of(name).is_none() && roles(&bindings, name, None) == "<none>" {
            return Err(CliError::new(format!("user {name:?} not found; nobody was resumed"))
                .hint("`copepod user list` shows the suspended users"));
        }
        eprintln!("{name} is not suspended");
    }
    let (suspended, others): (BTreeMap<_, _>, BTreeMap<_, _>) =
        suspended.into_iter().partition(|(name, _)| args.all || args.names.iter().any(|wanted| wanted == name));
    if suspended.is_empty() {
        eprintln!("there is nobody to resume");
        return Ok(());
    }

    commit(client, suspended.values().map(|suspension| deletion(suspension)).collect(), "user resume").await?;
    let group = others.into_keys().find(|name| name.starts_with(SUSPENDED_GROUP_PREFIX));
    for name in suspended.into_keys() {
        let user = user_of(name);
        println!("{}", plain(&format!("{name} resumed; roles: {}", roles(&bindings, name, user))));
        if user.is_some_and(|user| credentials(user).next().is_none()) {
            eprintln!("note: {name} has no token; to invite them again, run `copepod user invite {name}`");
        }
        if let Some(group) = group.filter(|_| user.is_none() && !name.starts_with(SUSPENDED_GROUP_PREFIX)) {
            eprintln!("note: members of a suspended group, such as {}, are denied until it is resumed", plain(group));
        }
    }
    Ok(())
}

/// Returns the step of a transaction that ends a suspension.
pub fn deletion(suspension: &Value) -> TxnObject {
    let metadata = &suspension["metadata"];
    let action = TxnAction::Delete { uid: metadata["uid"].as_str().map(str::to_owned), grace_period: None };
    step("copepod.io", "revocations", "", text(&metadata["name"]), action)
}

/// Returns the rows of `user list` for the suspended users and groups that have no User.
pub fn rows_of_others(revocations: &[Value], users: &[Value], bindings: &[Value]) -> Vec<[String; 7]> {
    let names = suspensions(revocations).into_keys();
    let others = names.filter(|name| users.iter().all(|user| user["metadata"]["name"] != *name));

    others.map(|name| [name, "-", &roles(bindings, name, None), "-", "-", "-", "suspended"].map(plain)).collect()
}

fn roles(bindings: &[Value], name: &str, user: Option<&Value>) -> String {
    let groups = match user {
        Some(user) => user["spec"]["groups"].clone(),
        None => json!([name.strip_prefix(SUSPENDED_GROUP_PREFIX)]),
    };
    roles_of(bindings, name, &groups)
}
