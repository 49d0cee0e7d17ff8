//! Revocations: the users, public keys and `admin.kubeconfig` files that are denied, and the former keys of nodes.
//!
//! An `admin.kubeconfig` is denied if its certificate starts before the Revocation was created. A wrong clock may have
//! dated that in the future, so a later certificate can also name the Revocations that it follows.

use std::{collections::BTreeMap, sync::Arc};

use copepod_api::{
    Object, Status, StatusResult, Timestamp, User,
    user_extras::{CERTIFICATE_ISSUED_AFTER, CERTIFICATE_NOT_BEFORE, CERTIFICATE_PUBLIC_KEY},
};
use copepod_store::View;

use crate::node_keys::REVOCATIONS;

/// What is denied, each with the name of its Revocation.
#[derive(Default)]
struct Denied {
    users: BTreeMap<String, String>,
    public_keys: BTreeMap<String, String>,
    admin_kubeconfigs: Vec<Arc<Object>>,
}

impl Denied {
    /// The Revocations of `admin.kubeconfig` files that are dated in this second or later.
    fn not_before(&self, second: i64) -> impl Iterator<Item = &Arc<Object>> {
        let all = self.admin_kubeconfigs.iter();
        all.filter(move |revocation| revocation.meta.creation_timestamp.is_some_and(|at| second <= at.as_second()))
    }
}

fn read(revocations: &mut dyn Iterator<Item = &Arc<Object>>) -> Denied {
    let mut denied = Denied::default();
    for revocation in revocations {
        let (spec, name) = (&revocation.value()["spec"], revocation.key.name());
        denied.users.extend(spec["user"].as_str().map(|user| (user.to_owned(), name.to_owned())));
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
        let start = extra(CERTIFICATE_NOT_BEFORE).filter(|_| &*user.name == "admin")?.parse().ok()?;
        let follows =
            |uid: &str| user.extra.get(CERTIFICATE_ISSUED_AFTER).is_some_and(|all| all.iter().any(|it| **it == *uid));
        let revocation = denied.not_before(start).find(|revocation| !follows(&revocation.meta.uid))?;
        Some(revocation.key.name().to_owned())
    };
    denied.users.get(&*user.name).or_else(by_key).cloned().or_else(by_age)
}

/// The uids of the Revocations that an `admin.kubeconfig` has to name if it starts now.
pub fn revocations_to_follow(view: &View, now: Timestamp) -> Vec<String> {
    let denied = view.derived(&REVOCATIONS, read).unwrap_or_default();
    denied.not_before(now.as_second()).map(|revocation| revocation.meta.uid.clone()).collect()
}

/// Fails if a Revocation denies the user or their credential.
pub fn check_revocations(view: &View, user: &User) -> StatusResult<()> {
    let Some(name) = revocation_of(view, user) else { return Ok(()) };
    Err(Status::new(401, "Unauthorized", format!("this credential of {:?} is denied by revocation/{name}", user.name)))
}
