//! Sends a grant of access, with the Pod Security level that the user has chosen. The server confines the grant.

use clap::{Args, ValueEnum};
use copepod_api::{
    Gate,
    compose::networks::{BINDING_LEVEL_ANNOTATION, ENFORCED_LEVEL_LABEL},
    json::{at, set_field},
    request::{TxnPurpose, managers::GRANT_MANAGER},
    transactions::{ApplyRequest, ObjectPlace, TxnAction, TxnObject},
};
use k8s_openapi::api::core::v1::Namespace;
use serde_json::{Value, json};

use crate::{
    connection::Client,
    error::{CliError, CliResult},
    output::{plain, text},
};

#[derive(Args, Clone, Copy)]
pub struct PodSecurityArgs {
    /// Set the namespace's Pod Security level. With `privileged`, anyone who can run pods there can become root on the
    /// nodes [default: baseline, if the role can run pods and the namespace has no level]
    #[arg(long, value_enum, value_name = "LEVEL")]
    pod_security: Option<Level>,
}

impl PodSecurityArgs {
    pub fn is_given(self) -> bool {
        self.pod_security.is_some()
    }
}

/// The objects that a command writes to grant access.
pub struct RoleGrant<'a> {
    /// The name of the command, for the history.
    pub command: &'a str,
    pub namespace: Option<&'a str>,
    pub objects: Vec<TxnObject>,
    pub security: PodSecurityArgs,
    pub dry_run: bool,
}

impl RoleGrant<'_> {
    /// Writes the objects and the level in one transaction.
    pub async fn send(mut self, client: &Client) -> CliResult {
        match (self.security.pod_security, self.namespace) {
            (None, _) => (),
            (Some(level), Some(namespace)) => self.objects.extend(level_patch(client, namespace, level).await?),
            (Some(level), None) => self.allow_in_all_namespaces(level)?,
        }
        if self.objects.is_empty() {
            return Ok(());
        }

        let request = ApplyRequest {
            objects: self.objects,
            manager: GRANT_MANAGER.to_owned(),
            dry_run: self.dry_run,
            purpose: Some(TxnPurpose::Apply(self.command.into())),
            ..ApplyRequest::default()
        };
        let is_confined = self.security.is_given()
            || client.limits().await?.is_some_and(|limits| limits.level >= Gate::ConfinedGrants.level());

        let response = client.transact(&request).await??;
        for note in response.results.iter().flat_map(|result| &result.warnings) {
            eprintln!("{}", plain(note));
        }
        if !is_confined {
            eprintln!(
                "warning: the cluster's upgrade is not finalized, so its leader may not confine this grant; if the \
                 role can run pods, pass --pod-security baseline"
            );
        }
        Ok(())
    }

    fn allow_in_all_namespaces(&mut self, level: Level) -> CliResult {
        let mut is_stated = false;
        for object in self.objects.iter_mut().filter(|object| object.place.plural == "clusterrolebindings") {
            if let (TxnAction::Object(binding), Level::Privileged) = (&mut object.action, level) {
                set_field(binding, ["metadata", "annotations", BINDING_LEVEL_ANNOTATION], json!(level.name()));
                is_stated = true;
            }
        }

        if !is_stated {
            return Err(CliError::new(format!("--pod-security {} needs --namespace", level.name())));
        }
        Ok(())
    }
}

/// Returns an entry of a transaction, for a kind of the version `v1`.
pub fn step(group: &str, plural: &str, namespace: &str, name: &str, action: TxnAction) -> TxnObject {
    let place =
        ObjectPlace { group: group.into(), plural: plural.into(), namespace: namespace.into(), name: name.into() };
    TxnObject { place, version: "v1".to_owned(), action }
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
        Level::from_str(text(at(namespace, "metadata.labels").get(ENFORCED_LEVEL_LABEL)?), false).ok()
    }

    fn name(self) -> &'static str {
        match self {
            Level::Privileged => "privileged",
            Level::Baseline => "baseline",
            Level::Restricted => "restricted",
        }
    }
}

/// Returns the patch that sets or raises a level. Adding one user must not weaken the confinement of the others.
async fn level_patch(client: &Client, namespace: &str, level: Level) -> CliResult<Option<TxnObject>> {
    let current = Level::of(&client.api::<Namespace>(None).get(namespace).await??);
    if let Some(stricter) = current.filter(|current| *current > level) {
        let message = format!("the namespace {namespace} has the stricter Pod Security level {}", stricter.name());
        return Err(CliError::new(message)
            .hint(format!("omit --pod-security, or change the namespace's label {ENFORCED_LEVEL_LABEL}")));
    }

    let patch = json!({"metadata": {"labels": {ENFORCED_LEVEL_LABEL: level.name()}}});
    Ok((current != Some(level)).then(|| step("", "namespaces", "", namespace, TxnAction::MergePatch(patch))))
}
