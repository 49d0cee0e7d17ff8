//! Confines the roles that Copepod's commands and console grant, in the transaction that grants them.
//!
//! A role that can run pods gives its namespace the Pod Security level `baseline`, unless it has a level. The decision
//! follows the last request, so the order of a transaction's objects does not matter. Kubernetes clients are not affected.

use std::collections::{BTreeMap, BTreeSet};

use copepod_access::{
    CLUSTER_ROLE_BINDINGS, CLUSTER_ROLES, GrantExposure, PodGrant, ROLE_BINDINGS, ROLES, identities::USERS,
};
use copepod_api::{
    Key, RefusalCause, Request, RequestAction, Status, StatusResult, User, WriteResponse,
    compose::networks::{BINDING_LEVEL_ANNOTATION, ENFORCED_LEVEL_LABEL},
    request::{
        TxnPurpose,
        managers::{CLI_MANAGER, GRANT_MANAGER},
    },
    resource::NAMESPACES,
};
use copepod_store::View;
use serde_json::Value;

use super::{level_changes, store_update};
use crate::{
    Catalog,
    json::{at, list_at, map_at, text},
    stored_objects::LiveObject,
    write_txn::WriteTxn,
};

/// Sets the levels that the requests call for, or refuses them. `before` is the view without their changes.
pub fn confine(
    txn: &mut WriteTxn<'_>,
    before: &View,
    requests: &[Request],
    replies: &mut [WriteResponse],
) -> StatusResult<()> {
    for request in requests.iter().filter(|it| it.options.purpose.is_some() && it.target.resource == NAMESPACES) {
        let name = &*request.target.name;
        if let Some(kept) = kept_level(before, &txn.view, name) {
            store_namespace(txn, name, &kept)?;
            if let Some(reply) = replies.last_mut() {
                reply.warnings.push(format!("the namespace {name} keeps its Pod Security level, because it has users"));
            }
        }
    }

    let writes = requests.iter().zip(replies.iter()).filter(|(request, _)| may_grant(request));
    let written: Vec<Key> = writes.filter_map(|(_, reply)| Some(reply.object.as_ref()?.key.clone())).collect();
    if written.iter().all(|key| key.resource == NAMESPACES && level(before, key.name()) == level(&txn.view, key.name()))
    {
        return Ok(());
    }

    let is_command = requests.iter().any(|request| request.options.field_manager == GRANT_MANAGER);
    for (name, level) in levels_to_set(before, &txn.view, &written, is_command)? {
        let key = Key::new(NAMESPACES, "", name.as_str());
        let Some(live) = txn.view.object(&key) else { continue };

        let obstacles = level_changes::obstacles(&txn.view, &name, &level);
        if !obstacles.is_empty() {
            return Err(violated(&name, &level, &obstacles, is_command));
        }

        let confined = level_changes::confined(before, &txn.view, live, &level);
        store_namespace(txn, &name, &confined)?;

        // A user who patches the label needs no confirmation.
        if let Some(reply) = replies.last_mut().filter(|_| is_command || !written.contains(&key)) {
            reply.warnings.push(format!("the namespace {name} gets the Pod Security level {level}"));
        }
    }
    Ok(())
}

fn store_namespace(txn: &mut WriteTxn<'_>, name: &str, new: &Value) -> StatusResult<()> {
    let catalog = Catalog::of(&txn.view);
    let entry = catalog.entry(&NAMESPACES, "v1").ok_or_else(Status::no_such_path)?;
    let live = txn.get(&NAMESPACES, "", name).cloned().ok_or_else(|| Status::not_found(&NAMESPACES, name))?;
    store_update(txn, entry, &LiveObject::whole(live), new).map(drop)
}

/// Returns the namespace with its previous level, if an apply or an undo has dropped that while people still have roles.
fn kept_level(before: &View, after: &View, name: &str) -> Option<Value> {
    if level(before, name)? == "privileged" || level(after, name).is_some() || !has_people(&PodGrant::all(after), name)
    {
        return None;
    }

    let key = Key::new(NAMESPACES, "", name);
    Some(level_changes::with_confinement_of(before.object(&key)?, after.object(&key)?))
}

fn has_people(grants: &BTreeSet<PodGrant>, namespace: &str) -> bool {
    grants.iter().any(|grant| grant.is_for_people() && grant.binding.namespace() == namespace)
}

/// A rollback or an undo restores what was there, and must not be blocked in an emergency.
fn may_grant(request: &Request) -> bool {
    request.options.field_manager.starts_with(CLI_MANAGER)
        && matches!(request.options.purpose, None | Some(TxnPurpose::Apply(_)))
        && !matches!(request.action, RequestAction::Delete { .. })
        && [NAMESPACES, USERS, ROLES, CLUSTER_ROLES, ROLE_BINDINGS, CLUSTER_ROLE_BINDINGS]
            .contains(&request.target.resource)
}

fn level<'v>(view: &'v View, namespace: &str) -> Option<&'v str> {
    view.object(&Key::new(NAMESPACES, "", namespace))?.meta.labels.get(ENFORCED_LEVEL_LABEL)
}

/// Returns the namespaces that are being confined, with their levels. `is_command` is true for commands such as
/// `user add`, and false for manifests and edits, of which only the new grants to people count.
fn levels_to_set(
    before: &View,
    after: &View,
    written: &[Key],
    is_command: bool,
) -> StatusResult<BTreeMap<String, String>> {
    let (old, all) = (PodGrant::all(before), PodGrant::all(after));
    let users: Vec<User> = written.iter().filter_map(|key| admitted_user(before, after, key)).collect();
    let is_granted = |grant: &&PodGrant| {
        is_command && written.contains(&grant.binding)
            || grant.is_for_people() && !old.contains(*grant)
            || users.iter().any(|user| grant.applies_to(user))
    };

    let mut levels = BTreeMap::new();
    for grant in all.iter().filter(is_granted) {
        match grant.exposure(after) {
            None => (),
            Some(GrantExposure::NoLevel) => {
                levels.insert(grant.binding.namespace().to_owned(), "baseline".to_owned());
            }
            Some(exposure) => {
                return Err(not_confinable(grant, exposure, written.contains(&grant.binding), is_command));
            }
        }
    }

    // A level that the user chooses for a grant, now or afterwards, must not break the namespace either.
    for name in written.iter().filter(|key| key.resource == NAMESPACES).map(Key::name) {
        let previous = level(before, name);
        let Some(chosen) = level(after, name).filter(|it| *it != "privileged" && Some(*it) != previous) else {
            continue;
        };

        if is_command || previous.is_none() && has_people(&old, name) {
            levels.insert(name.to_owned(), chosen.to_owned());
        }
    }
    Ok(levels)
}

/// Returns the User at this key if it has gained a credential or a group.
fn admitted_user(before: &View, after: &View, key: &Key) -> Option<User> {
    let new = after.object(key).filter(|_| key.resource == USERS)?.to_value();
    let old = before.object(key).map(|user| user.to_value()).unwrap_or_default();

    let groups = list_at(&new, "spec.groups");
    let has_gained = groups.iter().any(|group| !list_at(&old, "spec.groups").contains(group))
        || map_at(&new, "spec.credentials").any(|(id, _)| at(&old, "spec.credentials").get(id).is_none());

    let groups = groups.iter().map(|group| text(group).into()).collect();
    has_gained.then(|| User { name: key.name().into(), groups, ..User::default() })
}

fn not_confinable(grant: &PodGrant, exposure: GrantExposure, is_written: bool, is_command: bool) -> Status {
    let allow = if is_written && is_command {
        "pass --pod-security privileged".to_owned()
    } else if is_written && exposure == GrantExposure::AllNamespaces {
        format!("give the binding the annotation {BINDING_LEVEL_ANNOTATION}: privileged")
    } else {
        format!("run `{}`", grant.command_to_allow())
    };

    refusal(format!(
        "{} could become root on the nodes through the binding {}, because {exposure}. Grant edit or admin in the \
         application's namespace instead, or {allow} to allow that",
        grant.subject(),
        grant.binding.name()
    ))
}

fn violated(namespace: &str, level: &str, obstacles: &[String], is_command: bool) -> Status {
    let allow = if is_command {
        format!("pass `-n {namespace} --pod-security privileged`")
    } else {
        format!("give the namespace the label {ENFORCED_LEVEL_LABEL}=privileged")
    };

    refusal(format!(
        "the namespace {namespace} needs the Pod Security level {level} to confine its users, but these workloads \
         violate it:\n{}\nFix them, or move them to another namespace. To let the users become root on the nodes \
         instead, {allow}",
        obstacles.join("\n")
    ))
}

fn refusal(message: String) -> Status {
    Status::new(403, "Forbidden", message).caused_by(RefusalCause::PodSecurity)
}
