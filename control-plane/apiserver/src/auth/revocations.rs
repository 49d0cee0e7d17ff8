//! Refuses requests and connections whose credential is revoked, or is not the current key of its node.

use copepod_access::{
    node_authorizer,
    node_keys::{NodeKey, NodeKeyStanding},
    revocations::check_revocations,
};
use copepod_api::{Status, StatusResult, User};
use copepod_identity::{CERTIFICATE_NOT_BEFORE, CERTIFICATE_PUBLIC_KEY};
use copepod_store::View;

pub use copepod_access::{
    node_keys::REVOCATIONS,
    revocations::{COMPLETE_LIST, revocation_of, revocations_to_follow},
};

/// The node that a user is, and the standing of its key. `None` for others, and for users without a certificate.
pub fn node_key_standing<'a>(view: &View, user: &'a User) -> Option<(&'a str, NodeKeyStanding)> {
    let node = node_authorizer::name(user)?;
    let extra = |key: &str| user.extra.get(key)?.first();
    let key = NodeKey { hash: extra(CERTIFICATE_PUBLIC_KEY)?, issued: extra(CERTIFICATE_NOT_BEFORE)?.parse().ok()? };
    Some((node, key.standing(view, node)))
}

/// Fails if the credential is revoked, or has the name of a node and not its key.
pub fn check(view: &View, user: &User) -> StatusResult<()> {
    match node_key_standing(view, user).and_then(|(node, standing)| standing.refusal(node)) {
        Some(why) => Err(Status::new(401, "Unauthorized", why)),
        None => check_revocations(view, user),
    }
}

/// The same for a connection, on which the successor of a node may begin the session that records its key.
pub fn check_connection(view: &View, user: &User) -> StatusResult<()> {
    match node_key_standing(view, user) {
        Some((_, NodeKeyStanding::Successor)) => check_revocations(view, user),
        _ => check(view, user),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use copepod_api::{EncodedObject, Key, Object, Revision, Timestamp, time::rfc3339};
    use copepod_identity::{CertificateAuthority, MASTERS_GROUP, kubeconfig, user_of_kubeconfig};
    use serde_json::json;

    use super::*;

    #[test]
    fn a_revocation_from_the_future_denies_earlier_files_and_not_those_that_follow_it() {
        let now = Timestamp::now();
        let month = Duration::from_secs(30 * 24 * 3600);
        let revocation = |name: &str, at: Timestamp| {
            let metadata = json!({"name": name, "uid": format!("uid-{name}"), "creationTimestamp": rfc3339(at)});
            let body = EncodedObject::encode(&json!({"metadata": metadata, "spec": {"adminKubeconfigs": true}}));
            Object::store(Key::new(REVOCATIONS, "", name), &body, Revision(1)).unwrap()
        };
        let authority = CertificateAuthority::create(now).unwrap();
        let admin = |after: &[String]| {
            let own = authority.issue_client_after(after, "admin", MASTERS_GROUP, now, month).unwrap();
            user_of_kubeconfig(&kubeconfig("c", "https://s", "", &own.certificate_pem, &own.key_pem)).unwrap()
        };
        let view = View::restore(Revision(1), now, [revocation("ahead", now + month)]);
        assert_eq!(revocation_of(&view, &admin(&[])).as_deref(), Some("ahead"));
        let successor = admin(&revocations_to_follow(&view));
        assert_eq!(revocation_of(&view, &successor), None);
        let view = View::restore(Revision(1), now, [revocation("ahead", now + month), revocation("next", now)]);
        assert_eq!(revocation_of(&view, &successor).as_deref(), Some("next"));
    }
}
