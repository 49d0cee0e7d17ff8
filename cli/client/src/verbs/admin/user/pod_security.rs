//! Chooses the Pod Security level of the namespaces in which a user may run pods.
//!
//! Without a level, a pod can be privileged or mount the node's files, so a role in one namespace gives root on the nodes.

use std::{collections::BTreeSet, io};

use clap::{Args, ValueEnum};
use k8s_openapi::api::{
    core::v1::Namespace,
    rbac::v1::{ClusterRole, Role},
};
use kube_core::params::{Patch, PatchParams};
use serde_json::{Value, json};

use crate::{
    connection::Client,
    consent,
    error::{CliError, CliResult, ErrorContext, if_found},
    os::limited_input,
    output::{list, text},
};

const ENFORCE_LABEL: &str = "pod-security.kubernetes.io/enforce";

/// The resources whose writers decide what a pod runs.
const POD_RESOURCES: &[&str] = &[
    "*",
    "pods",
    "pods/ephemeralcontainers",
    "replicationcontrollers",
    "deployments",
    "replicasets",
    "statefulsets",
    "daemonsets",
    "jobs",
    "cronjobs",
];

#[derive(Args)]
pub struct PodSecurityArgs {
    /// Set the namespace's Pod Security level. If the level is unset or `privileged`, anyone who can run pods in the
    /// namespace can become root on the nodes
    #[arg(long, value_enum, value_name = "LEVEL")]
    pod_security: Option<Level>,
}

impl PodSecurityArgs {
    /// Sets the requested level, and asks or warns about each other way in which the user can run unconfined pods. Fails
    /// if the `added` bindings open a namespace for which nobody chooses a level. Call this before the user gets access.
    pub async fn confine(
        &self,
        client: &Client,
        user: &str,
        namespace: Option<&str>,
        held: &[Value],
        added: &[Value],
    ) -> CliResult {
        let new = exposures(client, added).await;
        let old = exposures(client, held).await;
        let asks = consent::is_interactive() && self.pod_security.is_none();

        let mut chosen = Vec::new();
        for exposure in new.union(&old) {
            match exposure {
                Exposure::NoLevel(name) if self.pod_security.is_some() && namespace == Some(name) => (),
                Exposure::NoLevel(name) if asks && preview_baseline(client, user, name).await? => {
                    chosen.push((name, ask_for_level(name)?));
                }
                Exposure::NoLevel(name) if new.contains(exposure) => return Err(needs_level(user, name)),
                _ => warn(user, exposure),
            }
        }

        for (name, level) in chosen {
            set_level(client, name, level).await?;
        }
        self.apply(client, namespace).await
    }

    /// Sets the requested level, if there is one.
    pub async fn apply(&self, client: &Client, namespace: Option<&str>) -> CliResult {
        let Some(level) = self.pod_security else { return Ok(()) };
        let Some(namespace) = namespace else {
            return Err(CliError::new("--pod-security needs --namespace"));
        };
        set_level(client, namespace, level).await
    }
}

/// Warns about each way in which `bindings` let the user run unconfined pods.
pub async fn warn_if_unconfined(client: &Client, user: &str, bindings: &[Value]) {
    for exposure in exposures(client, bindings).await {
        warn(user, &exposure);
    }
}

/// The Pod Security Standards, from the weakest to the strictest.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd, ValueEnum)]
enum Level {
    Privileged,
    Baseline,
    Restricted,
}

impl Level {
    fn of(namespace: &Value) -> Option<Level> {
        Level::from_str(text(&namespace["metadata"]["labels"][ENFORCE_LABEL]), false).ok()
    }

    fn from_answer(answer: &str) -> Option<Level> {
        match answer.trim() {
            "" => Some(Level::Baseline),
            name => Level::from_str(name, true).ok(),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Level::Privileged => "privileged",
            Level::Baseline => "baseline",
            Level::Restricted => "restricted",
        }
    }

    fn patch(self) -> Value {
        json!({"metadata": {"labels": {ENFORCE_LABEL: self.name()}}})
    }
}

/// The reason why a user who may run pods is not confined.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Exposure {
    AllNamespaces,
    /// Pods in `kube-system` can mount the cluster's own Secrets at any level.
    SystemNamespace,
    NoLevel(String),
}

fn needs_level(user: &str, namespace: &str) -> CliError {
    CliError::new(format!(
        "{user} could become root on the nodes, because the namespace {namespace} has no Pod Security level"
    ))
    .hint(format!(
        "nothing was changed; pass -n {namespace} with --pod-security baseline, or with --pod-security privileged to \
         allow that"
    ))
}

fn warn(user: &str, exposure: &Exposure) {
    let reason = match exposure {
        Exposure::AllNamespaces => {
            "no Pod Security level confines a role in all namespaces; grant it per namespace instead".to_owned()
        }
        Exposure::SystemNamespace => {
            "no Pod Security level confines a role in kube-system; grant it in another namespace instead".to_owned()
        }
        Exposure::NoLevel(namespace) => format!(
            "the namespace {namespace} has no Pod Security level; \
             set one with `copepod user add {user} -n {namespace} --pod-security baseline`"
        ),
    };
    eprintln!("warning: {user} can become root on the nodes, because {reason}");
}

/// Returns the ways in which these bindings allow running unconfined pods. A failed lookup is only a warning, because
/// managing users does not require the permission to read namespaces.
async fn exposures(client: &Client, bindings: &[Value]) -> BTreeSet<Exposure> {
    let mut found = BTreeSet::new();
    for binding in bindings {
        let namespace = binding["metadata"]["namespace"].as_str();
        match exposure_of(client, namespace, &binding["roleRef"]).await {
            Ok(exposure) => found.extend(exposure),
            Err(error) => {
                let scope = namespace.unwrap_or("all namespaces");
                eprintln!("warning: cannot check the Pod Security level of {scope}: {}", error.message);
            }
        }
    }
    found
}

async fn exposure_of(client: &Client, namespace: Option<&str>, role_ref: &Value) -> CliResult<Option<Exposure>> {
    // An administrator of the whole cluster is meant to have full access.
    if namespace.is_none() && role_ref["name"] == "cluster-admin" {
        return Ok(None);
    }

    let roles = match namespace {
        Some(namespace) if role_ref["kind"] == "Role" => client.api::<Role>(namespace),
        _ => client.api::<ClusterRole>(None),
    };
    let Some(role) = if_found(roles.get(text(&role_ref["name"])).await?)? else { return Ok(None) };
    if !list(&role["rules"]).iter().any(allows_running_pods) {
        return Ok(None);
    }

    let Some(namespace) = namespace else { return Ok(Some(Exposure::AllNamespaces)) };
    if namespace == "kube-system" {
        return Ok(Some(Exposure::SystemNamespace));
    }
    let Some(stored) = if_found(client.api::<Namespace>(None).get(namespace).await?)? else { return Ok(None) };
    Ok(Level::of(&stored).is_none().then(|| Exposure::NoLevel(namespace.to_owned())))
}

fn allows_running_pods(rule: &Value) -> bool {
    contains_any(&rule["verbs"], &["*", "create", "update", "patch"])
        && contains_any(&rule["apiGroups"], &["*", "", "apps", "batch"])
        && contains_any(&rule["resources"], POD_RESOURCES)
}

fn contains_any(values: &Value, wanted: &[&str]) -> bool {
    list(values).iter().any(|value| wanted.contains(&text(value)))
}

/// Tries `baseline` in a dry run, whose warnings list the pods that violate it. Returns whether the caller may set it.
async fn preview_baseline(client: &Client, user: &str, namespace: &str) -> CliResult<bool> {
    eprintln!("{user} may run pods in the namespace {namespace}; checking its pods against the level baseline");
    let params = PatchParams { dry_run: true, ..PatchParams::default() };
    let patch = Patch::Merge(Level::Baseline.patch());
    Ok(client.api::<Namespace>(None).patch(namespace, &params, &patch).await?.is_ok())
}

fn ask_for_level(namespace: &str) -> CliResult<Level> {
    eprintln!("  baseline    refuses privileged pods, and the node's directories, ports and network");
    eprintln!("  restricted  also refuses containers that run as root");
    eprintln!("  privileged  refuses nothing, so the user can become root on the nodes");

    loop {
        eprint!("Pod Security level for all new pods in {namespace} [baseline]: ");
        let answer = limited_input::read_answer(io::stdin().lock()).context("standard input")?;
        if answer.is_empty() {
            return Err(CliError::new("no Pod Security level was chosen").hint("pass --pod-security LEVEL"));
        }

        match Level::from_answer(&answer) {
            Some(level) => return Ok(level),
            None => eprintln!("enter baseline, restricted or privileged"),
        }
    }
}

/// Sets or raises a level. Adding one user must not weaken the confinement of the others.
async fn set_level(client: &Client, namespace: &str, level: Level) -> CliResult {
    let namespaces = client.api::<Namespace>(None);
    let current = Level::of(&namespaces.get(namespace).await??);
    if let Some(stricter) = current.filter(|current| *current > level) {
        let message = format!("the namespace {namespace} has the stricter Pod Security level {}", stricter.name());
        return Err(CliError::new(message)
            .hint(format!("omit --pod-security, or change the namespace's label {ENFORCE_LABEL}")));
    }

    if current != Some(level) {
        namespaces.merge(namespace, &level.patch()).await??;
        eprintln!("the namespace {namespace} now has the Pod Security level {}", level.name());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_answer_is_baseline() {
        assert_eq!(Level::from_answer("\n"), Some(Level::Baseline));
        assert_eq!(Level::from_answer("Restricted\r\n"), Some(Level::Restricted));
        assert_eq!(Level::from_answer("no\n"), None);
    }

    #[test]
    fn a_role_is_judged_by_its_rules() {
        let cases = [
            ("create", "", "pods", true),
            ("patch", "apps", "deployments", true),
            ("*", "*", "*", true),
            ("list", "*", "*", false),
            ("create", "", "configmaps", false),
            ("*", "example.org", "*", false),
        ];
        for (verb, group, resource, expected) in cases {
            let rule = json!({"verbs": [verb], "apiGroups": [group], "resources": [resource]});
            assert_eq!(allows_running_pods(&rule), expected, "{rule}");
        }
    }
}
