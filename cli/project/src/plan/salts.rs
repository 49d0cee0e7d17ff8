//! Finds the salts for the configuration hashes of a Compose project.
//!
//! An apply with another salt would restart the pods and repeat the migrations, so every user who may apply a project
//! has to arrive at the same salts.

use copepod_api::{json::set_field, resource::SECRETS};
use serde_json::{Value, json};

use crate::{
    Decided,
    compose::ProjectInput,
    facts::{ObjectAddress, ProjectFacts, together},
};

/// Returns the salt for Secrets that have none. `hidden` are the plurals that the user may not list. If they include
/// Secrets, this adds those of the projects to `live`, where they also show which variables change or would be lost.
pub fn prepare(
    projects: &[ProjectInput],
    live: &mut Vec<Value>,
    hidden: &[&str],
    facts: &ProjectFacts,
) -> Decided<Option<String>> {
    let mut unlisted = Vec::new();
    if hidden.contains(&"secrets") {
        for project in projects {
            let names = project.secret_names(live);
            let secrets = together(names.iter().map(|name| read_unlisted(&project.stored.namespace, name, facts)))?;
            unlisted.extend(secrets.into_iter().flatten());
        }
        live.extend_from_slice(&unlisted);
    }

    // Only its workload shows that a service still has the unsalted hash of 0.3.0, which must stay.
    let mut secrets = live.iter().filter(|object| object["kind"] == "Secret");
    if hidden.contains(&"deployments") && secrets.any(|secret| copepod_compose::salt_of(secret).is_none()) {
        return Ok(None);
    }

    // An apply that is repeated during a migration must produce the same objects, so that it joins the release.
    if let [project] = projects
        && let Some(migrating) = project.stored.history.as_ref().and_then(|history| history.migrating())
        && let Some(content) = facts.content(migrating)?
        && let Some(salt) = copepod_compose::pending_salt(&content.manifests, live)
    {
        return Ok(Some(salt.to_owned()));
    }

    // A user who may not read that release repeats it by reusing a salt of the project.
    let reused = unlisted.iter().find_map(copepod_compose::salt_of);
    Ok(Some(reused.unwrap_or(&facts.salt).to_owned()))
}

/// Returns a Secret without its labels, so that it is never deleted as obsolete.
fn read_unlisted(namespace: &str, name: &str, facts: &ProjectFacts) -> Decided<Option<Value>> {
    let address = ObjectAddress::in_v1(&SECRETS, namespace, name);
    let mut response = facts.objects.get(address.clone())?;

    // Applying requires only `patch`, whose response is the object too.
    if response.as_ref().is_err_and(|status| status.code() == 403) {
        response = facts.patched_objects.get(address)?;
    }

    let mut secret = match response {
        Err(status) if matches!(status.code(), 403 | 404) => return Ok(None),
        secret => secret.as_ref()?.clone(),
    };
    set_field(&mut secret, ["metadata", "labels"], json!({}));
    Ok(Some(secret))
}
