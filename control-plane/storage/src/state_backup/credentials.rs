//! Withdraws the access that a restored state grants, because any of it may have been withdrawn after the backup.
//!
//! ServiceAccounts and nodes keep their access, because applications need them.

use std::collections::BTreeSet;

use copepod_api::{
    EncodedObject, Key, Object, Op, Precondition, Timestamp,
    json::{list, text, text_at},
    k8s_openapi::api::rbac::v1::{ClusterRoleBinding, RoleBinding},
    object::typed::resource_of,
    resource::SECRETS,
    suspensions::{RESTORE_LABEL, REVOCATIONS, SUSPENDED_GROUP_PREFIX, is_from_restore, suspensions},
    time::rfc3339,
    uuid_v4,
};
use copepod_apiserver::USERS;
use copepod_store::{TxnError, View};
use serde_json::{Value, json};

use crate::restored_state::{amended, delete, put};

/// Returns the new state, and the users who are suspended in it.
pub(super) fn withdraw(view: View, now: Timestamp) -> Result<(View, Vec<String>), TxnError> {
    let mut people = people(&view);
    for revocation in view.objects(&REVOCATIONS, None).filter(|it| is_from_restore(it.value())) {
        people.remove(text_at(revocation.value(), "spec.user"));
    }
    let mut ops = Vec::from_iter(people.iter().map(|name| revocation("suspended", json!({"user": name}), now)));

    // This machine's clock may be behind that of the servers which issued the files.
    ops.push(revocation("admin", json!({"adminKubeconfigs": true}), now.max(view.at())));
    ops.extend(view.objects(&USERS, None).filter_map(|user| without_invitations(user)));
    let tokens = view.objects(&SECRETS, Some("kube-system")).filter(|secret| is_join_token(secret));
    ops.extend(tokens.map(|token| delete(token)));

    let view = amended(view, ops)?;
    let suspended = suspensions(view.objects(&REVOCATIONS, None).map(|it| it.value()));
    let suspended = suspended.into_keys().map(str::to_owned).collect();
    Ok((view, suspended))
}

/// Lists the Users, and the users and groups of role bindings, who may sign in with OIDC or a certificate.
fn people(view: &View) -> BTreeSet<String> {
    let mut people = BTreeSet::from_iter(view.objects(&USERS, None).map(|user| user.key.name().to_owned()));

    for resource in [resource_of::<RoleBinding>(), resource_of::<ClusterRoleBinding>()] {
        for subject in view.objects(&resource, None).flat_map(|binding| list(&binding.value()["subjects"])) {
            let name = text(&subject["name"]);
            match text(&subject["kind"]) {
                _ if name.starts_with("system:") => (),
                "User" => people.extend([name.to_owned()]),
                "Group" => people.extend([format!("{SUSPENDED_GROUP_PREFIX}{name}")]),
                _ => (),
            }
        }
    }

    // This is the user of every admin.kubeconfig, including the new one.
    people.remove("admin");
    people
}

fn revocation(prefix: &str, spec: Value, at: Timestamp) -> Op {
    let uid = uuid_v4(rand::random());
    let name = format!("{prefix}-{uid}");
    let metadata = json!({
        "name": name, "uid": uid, "generation": 1, "creationTimestamp": rfc3339(at), "labels": {RESTORE_LABEL: "true"},
    });
    let value = json!({"apiVersion": "copepod.io/v1", "kind": "Revocation", "metadata": metadata, "spec": spec});

    let key = Key::new(REVOCATIONS, "", name.as_str());
    Op::Put { key, body: EncodedObject::encode(&value), expect: Precondition::Absent }
}

fn without_invitations(user: &Object) -> Option<Op> {
    let mut value = user.value().clone();
    let credentials = value.pointer_mut("/spec/credentials")?.as_object_mut()?;
    credentials.retain(|_, credential| credential["invitation"] != true);

    (value != *user.value()).then(|| put(user, &value))
}

/// Servers find both kinds of token by these names.
fn is_join_token(secret: &Object) -> bool {
    ["join-token-", "bootstrap-token-"].iter().any(|prefix| secret.key.name().starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use copepod_api::{
        User,
        json::set_field,
        user_extras::{CERTIFICATE_ISSUED_AFTER, CERTIFICATE_NOT_BEFORE, CREDENTIAL_ID},
    };
    use copepod_apiserver::{revocation_of, revocations_to_follow};

    use super::*;

    const NOW: Timestamp = Timestamp::constant(1_800_000_000, 0);

    fn saved_state() -> View {
        let subjects = [
            ("User", "oidc:bob"),
            ("User", "revoked"),
            ("User", "admin"),
            ("User", "system:kube-scheduler"),
            ("Group", "developers"),
            ("Group", "system:nodes"),
            ("ServiceAccount", "web"),
        ];
        let subjects = subjects.map(|(kind, name)| json!({"kind": kind, "name": name}));
        let credentials = json!({"laptop": {"hash": "1"}, "unused": {"hash": "2", "invitation": true}});
        let objects = [
            (USERS, "", "ada", json!({"spec": {"credentials": credentials}})),
            (resource_of::<RoleBinding>(), "shop", "team", json!({"subjects": subjects})),
            (REVOCATIONS, "", "left", json!({"spec": {"user": "revoked"}})),
            (SECRETS, "kube-system", "join-token-0123456789", json!({})),
            (SECRETS, "kube-system", "bootstrap-token-abcdef", json!({})),
            (SECRETS, "shop", "join-token-of-an-application", json!({})),
        ];
        let ops = objects.map(|(resource, namespace, name, mut value)| {
            set_field(&mut value, ["metadata"], json!({"namespace": namespace, "name": name, "uid": name}));
            let key = Key::new(resource, namespace, name);
            Op::Put { key, body: EncodedObject::encode(&value), expect: Precondition::Absent }
        });
        amended(View::default(), ops.into()).unwrap()
    }

    fn member(name: &str, group: &str) -> User {
        let mut user = User { name: name.into(), ..User::default() };
        user.add_group(group);
        user
    }

    #[test]
    fn a_restore_suspends_people_and_deletes_unused_credentials() {
        let (view, suspended) = withdraw(saved_state(), NOW).unwrap();
        assert_eq!(suspended, ["ada", "group:developers", "oidc:bob"]);

        for (name, group, is_denied) in [
            ("ada", "none", true),
            ("oidc:bob", "none", true),
            ("oidc:eve", "developers", true),
            ("oidc:eve", "none", false),
            ("system:node:n1", "system:nodes", false),
            ("system:serviceaccount:shop:web", "system:serviceaccounts", false),
        ] {
            assert_eq!(revocation_of(&view, &member(name, group)).is_some(), is_denied, "{name} in {group}");
        }

        // A User is resumed by name, whatever its groups are.
        let mut added_later = member("carol", "developers");
        added_later.set_extra(CREDENTIAL_ID, vec!["UserToken=laptop".into()]);
        assert_eq!(revocation_of(&view, &added_later), None);

        let ada = view.object(&Key::new(USERS, "", "ada")).unwrap().value();
        assert_eq!(ada["spec"]["credentials"], json!({"laptop": {"hash": "1"}}));
        assert_eq!(Vec::from_iter(view.objects(&SECRETS, None).map(|it| it.key.namespace())), ["shop"]);
    }

    #[test]
    fn a_second_restore_revokes_the_admin_file_of_the_first() {
        let admin = |after: Vec<String>| {
            let mut user = member("admin", "system:masters");
            user.set_extra(CERTIFICATE_NOT_BEFORE, vec![NOW.as_second().to_string().into()]);
            user.set_extra(CERTIFICATE_ISSUED_AFTER, after.into_iter().map(Into::into).collect());
            user
        };
        let (first, suspended) = withdraw(saved_state(), NOW).unwrap();
        let of_first = admin(revocations_to_follow(&first));
        assert!(revocation_of(&first, &admin(Vec::new())).is_some());
        assert_eq!(revocation_of(&first, &of_first), None);

        let (second, still_suspended) = withdraw(first.clone(), NOW).unwrap();
        assert!(revocation_of(&second, &of_first).is_some());
        assert_eq!((still_suspended, second.count(&REVOCATIONS)), (suspended, first.count(&REVOCATIONS) + 1));
    }
}
