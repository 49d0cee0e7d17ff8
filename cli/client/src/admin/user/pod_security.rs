//! Chooses the Pod Security level of the namespaces in which a user may run pods.
//!
//! Without a level, a pod can be privileged or mount the node's files, so a role in one namespace gives root on the nodes.

use std::{
    collections::BTreeSet,
    io::{self, IsTerminal},
};

use clap::{Args, ValueEnum};
use k8s_openapi::api::{
    core::v1::Namespace,
    rbac::v1::{ClusterRole, Role},
};
use kube_core::params::{Patch, PatchParams};
use serde_json::{Value, json};

use crate::{
    client::Client,
    error::{CliError, CliResult, ErrorContext},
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
    /// Set the namespace's Pod Security level; with none or `privileged`, whoever runs pods there can become root on the nodes
    #[arg(long, value_enum, value_name = "LEVEL")]
    pod_security: Option<Level>,
}

impl PodSecurityArgs {
    /// Sets the requested level. Then asks or warns about each namespace without a level in which `bindings` let the user
    /// run pods. Call this before the user gets access.
    pub async fn confine(&self, client: &Client, user: &str, namespace: Option<&str>, bindings: &[Value]) -> CliResult {
        self.apply(client, namespace).await?;

        let is_interactive = io::stdin().is_terminal() && io::stderr().is_terminal();
        for namespace in unconfined_namespaces(client, bindings).await {
            if is_interactive && self.pod_security.is_none() && preview_baseline(client, user, &namespace).await? {
                set_level(client, &namespace, ask_for_level(&namespace)?).await?;
            } else {
                warn(user, &namespace);
            }
        }
        Ok(())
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

/// Warns about each namespace without a level in which `bindings` let the user run pods.
pub async fn warn_if_unconfined(client: &Client, user: &str, bindings: &[Value]) {
    for namespace in unconfined_namespaces(client, bindings).await {
        warn(user, &namespace);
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

fn warn(user: &str, namespace: &str) {
    eprintln!(
        "warning: {user} can become root on the nodes, because the namespace {namespace} has no Pod Security level; \
         set one with `copepod user add {user} -n {namespace} --pod-security baseline`"
    );
}

/// Returns the namespaces without a level in which these bindings allow running pods. A failed lookup is only a warning,
/// because managing users does not require the permission to read namespaces.
async fn unconfined_namespaces(client: &Client, bindings: &[Value]) -> BTreeSet<String> {
    let mut unconfined = BTreeSet::new();
    for binding in bindings {
        let Some(namespace) = binding["metadata"]["namespace"].as_str() else { continue };
        match is_unconfined(client, namespace, &binding["roleRef"]).await {
            Ok(true) => {
                unconfined.insert(namespace.to_owned());
            }
            Ok(false) => {}
            Err(error) => eprintln!("warning: cannot check the Pod Security level of {namespace}: {}", error.message),
        }
    }
    unconfined
}

async fn is_unconfined(client: &Client, namespace: &str, role_ref: &Value) -> CliResult<bool> {
    let roles =
        if role_ref["kind"] == "Role" { client.api::<Role>(namespace) } else { client.api::<ClusterRole>(None) };
    let role = match roles.get(text(&role_ref["name"])).await? {
        Err(status) if status.code() == 404 => return Ok(false),
        role => role?,
    };
    if !list(&role["rules"]).iter().any(allows_running_pods) {
        return Ok(false);
    }

    match client.api::<Namespace>(None).get(namespace).await? {
        Err(status) if status.code() == 404 => Ok(false),
        stored => Ok(Level::of(&stored?).is_none()),
    }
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
        let mut answer = String::new();
        if io::stdin().read_line(&mut answer).context("standard input")? == 0 {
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
