//! Whether a user who authenticated earlier still has access.
//!
//! An operation that outlasts its request, such as a release, stores its user. RBAC alone would accept that name and
//! those groups forever, so the operation calls [`current_user`] before each step.

use std::sync::Arc;

use copepod_api::{
    Key, Object, Resource, Status, StatusResult, Timestamp, User, resource::SERVICE_ACCOUNTS,
    user_extras::CREDENTIAL_ID,
};
use copepod_store::View;
use serde_json::Value;

pub use crate::subject::USER_TOKEN_PREFIX;
use crate::{SERVICE_ACCOUNT_PREFIX, revocations::check_revocations};

pub const USERS: Resource = Resource::known("copepod.io", "users");

/// Returns a stored user with their current groups. Fails if the user is revoked, removed or past their end date.
pub fn current_user(view: &View, stored: &User, now: Timestamp) -> StatusResult<User> {
    check_revocations(view, stored)?;

    // An impersonated ServiceAccount has no UID, and does not have to exist.
    let account = stored.name.strip_prefix(SERVICE_ACCOUNT_PREFIX).and_then(|account| account.split_once(':'));
    if let Some((namespace, name)) = account
        && stored.uid.is_some()
        && find_owner(view, &Key::new(SERVICE_ACCOUNTS, namespace, name), stored).is_none()
    {
        return Err(unauthorized(format!("the ServiceAccount {namespace}/{name} was deleted")));
    }

    let credential_id = stored.extra.get(CREDENTIAL_ID).and_then(|values| values.first());
    match credential_id.and_then(|id| id.strip_prefix(USER_TOKEN_PREFIX)) {
        Some(token_id) => current_token_user(view, stored, token_id, now),
        None => Ok(stored.clone()),
    }
}

/// Returns whether the spec of a User, or one of its credentials, is past its end date. An invalid date counts as past.
pub fn has_expired(holder: &Value, now: Timestamp) -> bool {
    let Some(end) = holder["expires"].as_str() else { return false };
    !end.parse::<Timestamp>().is_ok_and(|end| now < end)
}

/// Returns the groups that the spec of a User grants.
pub fn groups_of(spec: &Value) -> Arc<[Arc<str>]> {
    let groups = spec["groups"].as_array().into_iter().flatten().filter_map(Value::as_str);
    groups.filter(|group| !group.starts_with("system:")).chain(["system:authenticated"]).map(Arc::from).collect()
}

fn current_token_user(view: &View, stored: &User, token_id: &str, now: Timestamp) -> StatusResult<User> {
    let name = &*stored.name;
    let owner = find_owner(view, &Key::new(USERS, "", name), stored);
    let Some(owner) = owner.filter(|owner| !owner.meta.is_terminating()) else {
        return Err(unauthorized(format!("the user {name} was removed")));
    };

    let spec = &owner.value()["spec"];
    if has_expired(spec, now) {
        return Err(unauthorized(format!("the access of {name} has expired")));
    }

    let credential = &spec["credentials"][token_id];
    if credential.is_null() || has_expired(credential, now) {
        return Err(unauthorized(format!("the token of {name} has expired or was removed")));
    }
    Ok(User { groups: groups_of(spec), ..stored.clone() })
}

/// Finds the User or ServiceAccount of a stored user. A later object with the same name does not count.
fn find_owner<'a>(view: &'a View, key: &Key, stored: &User) -> Option<&'a Arc<Object>> {
    view.object(key).filter(|owner| stored.uid.as_deref().is_none_or(|uid| owner.meta.uid == uid))
}

fn unauthorized(message: String) -> Status {
    Status::new(401, "Unauthorized", message)
}

#[cfg(test)]
mod tests {
    use copepod_api::{EncodedObject, Revision};
    use serde_json::json;

    use super::*;
    use crate::node_keys::REVOCATIONS;

    const PAST: &str = "2027-01-01T00:00:00Z";
    const NOW: &str = "2027-01-02T00:00:00Z";
    const FUTURE: &str = "2027-01-03T00:00:00Z";

    /// Checks a stored user in a cluster that has one object.
    fn check(stored: &User, key: Key, uid: &str, spec: Value) -> StatusResult<User> {
        let now: Timestamp = NOW.parse().unwrap();
        let body = EncodedObject::encode(&json!({"metadata": {"name": key.name(), "uid": uid}, "spec": spec}));
        let view = View::restore(Revision(1), now, [Object::store(key, &body, Revision(1)).unwrap()]);
        current_user(&view, stored, now)
    }

    fn ada() -> User {
        let mut user = User { name: "ada".into(), uid: Some("1".into()), ..User::default() };
        user.add_group("developers");
        user.set_extra(CREDENTIAL_ID, vec!["UserToken=laptop".into()]);
        user
    }

    #[test]
    fn a_stored_user_gets_the_current_groups() {
        let spec = json!({"expires": FUTURE, "groups": ["guests", "system:masters"], "credentials": {"laptop": {}}});
        let user = check(&ada(), Key::new(USERS, "", "ada"), "1", spec).unwrap();
        assert_eq!(user.groups.join(","), "guests,system:authenticated");
    }

    #[test]
    fn a_stored_user_expires_with_its_owner() {
        let cases = [
            (USERS, "bob", "1", json!({"credentials": {"laptop": {}}}), "the user ada was removed"),
            (USERS, "ada", "2", json!({"credentials": {"laptop": {}}}), "the user ada was removed"),
            (USERS, "ada", "1", json!({"expires": PAST, "credentials": {"laptop": {}}}), "the access of ada"),
            (USERS, "ada", "1", json!({"credentials": {"phone": {}}}), "the token of ada"),
            (USERS, "ada", "1", json!({"credentials": {"laptop": {"expires": PAST}}}), "the token of ada"),
            (REVOCATIONS, "left", "1", json!({"user": "ada"}), "denied by revocation/left"),
        ];
        for (resource, name, uid, spec, expected) in cases {
            let refusal = check(&ada(), Key::new(resource, "", name), uid, spec).unwrap_err();
            assert!(refusal.message().contains(expected), "{}", refusal.message());
        }
    }

    #[test]
    fn a_service_account_is_identified_by_its_uid() {
        let user = User { name: "system:serviceaccount:shop:ci".into(), uid: Some("1".into()), ..User::default() };
        let key = Key::new(SERVICE_ACCOUNTS, "shop", "ci");
        assert!(check(&user, key.clone(), "1", json!({})).is_ok());
        assert!(check(&user, key, "2", json!({})).is_err());
    }
}
