//! Revocations: the users, public keys and `admin.kubeconfig` files that are denied, and the former keys of nodes.
//!
//! A wrong clock can misdate both a Revocation and a certificate, so times cannot tell which came first. The certificate
//! of an `admin.kubeconfig` therefore lists the Revocations that it follows, and any other one denies it. A joining server
//! knows none yet, and version 0.5.0 listed only those from the future. So a certificate without [`COMPLETE_LIST`] is also
//! judged by its start.

use std::{collections::BTreeMap, sync::Arc};

use copepod_api::{
    Key, Object, Status, StatusResult, User, shell_word,
    suspensions::{SUSPENDED_GROUP_PREFIX, is_from_restore},
    user_extras::{CERTIFICATE_ISSUED_AFTER, CERTIFICATE_NOT_BEFORE, CERTIFICATE_PUBLIC_KEY, CREDENTIAL_ID},
};
use copepod_store::View;

use crate::{node_keys::REVOCATIONS, subject::USER_TOKEN_PREFIX};

/// An entry among the UIDs of a certificate, which says that they are all the Revocations that it follows.
pub const COMPLETE_LIST: &str = "complete";

/// What is denied, each with the name of its Revocation.
#[derive(Default)]
struct Denied {
    users: BTreeMap<String, String>,
    /// Only a restore denies groups.
    groups: BTreeMap<String, String>,
    public_keys: BTreeMap<String, String>,
    admin_kubeconfigs: Vec<Arc<Object>>,
}

fn read(revocations: &mut dyn Iterator<Item = &Arc<Object>>) -> Denied {
    let mut denied = Denied::default();
    for revocation in revocations {
        let (spec, name) = (&revocation.value()["spec"], revocation.key.name());
        if let Some(user) = spec["user"].as_str() {
            let is_suspension = is_from_restore(revocation.value());
            if let Some(group) = user.strip_prefix(SUSPENDED_GROUP_PREFIX).filter(|_| is_suspension) {
                denied.groups.insert(group.to_owned(), name.to_owned());
            }
            // A user who is both revoked and suspended gets the message of the revocation.
            if !is_suspension || !denied.users.contains_key(user) {
                denied.users.insert(user.to_owned(), name.to_owned());
            }
        }
        denied.public_keys.extend(spec["publicKey"].as_str().map(|key| (key.to_owned(), name.to_owned())));
        if spec["adminKubeconfigs"] == true {
            denied.admin_kubeconfigs.push(revocation.clone());
        }
    }
    denied
}

/// The name of a Revocation that denies the credential with which this user authenticated.
pub fn revocation_of(view: &View, user: &User) -> Option<String> {
    let denied = view.derived(&REVOCATIONS, read)?;
    let extra = |key: &str| user.extra.get(key).and_then(|values| values.first()).map(|value| &**value);
    let by_key = || denied.public_keys.get(extra(CERTIFICATE_PUBLIC_KEY)?);
    let by_age = || {
        let start: i64 = extra(CERTIFICATE_NOT_BEFORE).filter(|_| &*user.name == "admin")?.parse().ok()?;
        let follows =
            |uid: &str| user.extra.get(CERTIFICATE_ISSUED_AFTER).is_some_and(|all| all.iter().any(|it| **it == *uid));
        let is_newer = |revocation: &Object| {
            follows(COMPLETE_LIST) || revocation.meta.creation_timestamp.is_some_and(|at| start <= at.as_second())
        };
        let revocation = denied.admin_kubeconfigs.iter().find(|it| !follows(&it.meta.uid) && is_newer(it))?;
        Some(revocation.key.name().to_owned())
    };
    // A User is suspended and resumed by name.
    let has_user_token = extra(CREDENTIAL_ID).is_some_and(|id| id.starts_with(USER_TOKEN_PREFIX));
    let by_group = || user.groups.iter().find_map(|group| denied.groups.get(&**group)).filter(|_| !has_user_token);
    denied.users.get(&*user.name).or_else(by_key).or_else(by_group).cloned().or_else(by_age)
}

/// The uids of the Revocations that an `admin.kubeconfig` has to list if it is written now.
pub fn revocations_to_follow(view: &View) -> Vec<String> {
    let denied = view.derived(&REVOCATIONS, read).unwrap_or_default();
    denied.admin_kubeconfigs.iter().map(|revocation| revocation.meta.uid.clone()).collect()
}

/// Fails if a Revocation denies the user or their credential.
pub fn check_revocations(view: &View, user: &User) -> StatusResult<()> {
    let Some(name) = revocation_of(view, user) else { return Ok(()) };
    let revocation = view.object(&Key::new(REVOCATIONS, "", name.as_str())).map(|it| it.value());

    let message = match revocation.filter(|it| is_from_restore(it)).map(|it| it["spec"]["user"].as_str()) {
        None => format!("this credential of {:?} is denied by revocation/{name}", user.name),
        Some(Some(suspended)) => format!(
            "{suspended} is suspended, because the cluster was restored from a backup; ask an administrator to run \
             `copepod user resume {}`",
            shell_word(suspended)
        ),
        Some(None) => "this admin credential was revoked when the cluster was restored from a backup; get the new one \
                       with `copepod install server --ssh USER@SERVER`, from admin.kubeconfig in a server's data \
                       directory, or with `copepod up` for a local cluster"
            .to_owned(),
    };
    Err(Status::new(401, "Unauthorized", message))
}
