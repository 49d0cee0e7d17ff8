//! Revocations: the users, public keys and `admin.kubeconfig` files that are denied.

use std::{collections::BTreeMap, sync::Arc};

use copepod_api::{Object, Resource, Status, StatusResult, User};
use copepod_identity::{CERTIFICATE_NOT_BEFORE, CERTIFICATE_PUBLIC_KEY};
use copepod_store::View;

pub const REVOCATIONS: Resource = Resource::known("copepod.io", "revocations");

/// What is denied, each with the name of its Revocation.
#[derive(Default)]
struct Denied {
    users: BTreeMap<String, String>,
    public_keys: BTreeMap<String, String>,
    /// With the second of the latest one.
    admin_kubeconfigs: Option<(i64, String)>,
}

fn read(revocations: &mut dyn Iterator<Item = &Arc<Object>>) -> Denied {
    let mut denied = Denied::default();
    for revocation in revocations {
        let (spec, name) = (&revocation.value()["spec"], revocation.key.name());
        denied.users.extend(spec["user"].as_str().map(|user| (user.to_owned(), name.to_owned())));
        denied.public_keys.extend(spec["publicKey"].as_str().map(|key| (key.to_owned(), name.to_owned())));
        if spec["adminKubeconfigs"] == true {
            let own = revocation.meta.creation_timestamp.map(|at| (at.as_second(), name.to_owned()));
            denied.admin_kubeconfigs = denied.admin_kubeconfigs.max(own);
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
        let (revoked_at, name) = denied.admin_kubeconfigs.as_ref().filter(|_| &*user.name == "admin")?;
        (extra(CERTIFICATE_NOT_BEFORE)?.parse::<i64>().ok()? <= *revoked_at).then_some(name)
    };
    denied.users.get(&*user.name).or_else(by_key).or_else(by_age).cloned()
}

pub fn check(view: &View, user: &User) -> StatusResult<()> {
    let Some(name) = revocation_of(view, user) else { return Ok(()) };
    Err(Status::new(401, "Unauthorized", format!("this credential of {:?} is denied by revocation/{name}", user.name)))
}
