//! Selects the workloads of services or of a project, and orders them by `depends_on`.

use clap::Args;
use copepod_api::{
    Kind,
    compose::{self, ONE_OFF_LABEL, SERVICE_LABEL, pod_template},
    json::{self, at, list_at, text_at},
    projects::ObjectOwner,
};
use copepod_project::identity::{ProjectBasis, ProjectUse};
use serde_json::Value;

use crate::{
    cluster::targets,
    connection::{Client, rest_mapper},
    deploy,
    error::{CliError, CliResult},
};

pub const WORKLOAD_KINDS: [&str; 5] = ["Deployment", "StatefulSet", "DaemonSet", "CronJob", "Job"];

#[derive(Args)]
pub struct ServiceSelection {
    /// Compose services, or workloads as NAME or TYPE/NAME [default: all services of the project]
    #[arg(value_name = "SERVICE")]
    pub names: Vec<String>,
    /// Project, or one of its workloads [default: the project in the current directory]
    #[arg(long, short = 'p', value_name = "NAME")]
    project_name: Option<String>,
}

impl ServiceSelection {
    /// Returns the project of the flag or of the working directory.
    pub async fn project(&self, client: &Client, namespace: &str) -> CliResult<Option<String>> {
        let identity =
            deploy::find_project(client, namespace, self.project_name.as_deref(), ProjectUse::Services).await?;

        // Only a flag or a Compose file limits which workloads can be named.
        let applies = |basis: &ProjectBasis| self.names.is_empty() || !matches!(basis, ProjectBasis::RecordedPath);
        Ok(identity.filter(|identity| applies(&identity.basis)).map(|identity| identity.project))
    }

    pub async fn workloads(&self, client: &Client, namespace: &str) -> CliResult<Vec<ServiceWorkload>> {
        let project = self.project(client, namespace).await?;
        if self.names.is_empty() {
            return of_project(client, namespace, project).await;
        }

        let mut selected: Vec<ServiceWorkload> = Vec::new();
        for name in &self.names {
            let (kind, object) = targets::workload(client, namespace, name).await?;
            let workload = ServiceWorkload { kind, object };

            workload.check_project(name, project.as_deref(), namespace)?;
            if !selected.iter().any(|other| other.label() == workload.label()) {
                selected.push(workload);
            }
        }
        Ok(selected)
    }
}

#[derive(Clone)]
pub struct ServiceWorkload {
    pub kind: &'static Kind,
    pub object: Value,
}

impl ServiceWorkload {
    /// Lists the workloads of one namespace or of all, without one-off commands and the runs of cron jobs.
    pub async fn all<'n>(client: &Client, namespace: impl Into<Option<&'n str>>) -> CliResult<Vec<ServiceWorkload>> {
        let namespace = namespace.into();
        let mut all = Vec::new();
        for kind in rest_mapper::built_in().filter(|kind| WORKLOAD_KINDS.contains(&&*kind.name)) {
            for mut object in client.api_of(kind, namespace).all().await? {
                let is_run = kind.name == "Job" && !list_at(&object, "metadata.ownerReferences").is_empty();
                if !is_run && at(&object, "metadata.labels").get(ONE_OFF_LABEL).is_none() {
                    json::set(&mut object, "kind", &*kind.name);
                    all.push(ServiceWorkload { kind, object });
                }
            }
        }

        all.sort_by_cached_key(|workload| (workload.project(), workload.service().to_owned()));
        Ok(all)
    }

    pub fn name(&self) -> &str {
        text_at(&self.object, "metadata.name")
    }

    pub fn label(&self) -> String {
        targets::label(self.kind, self.name())
    }

    pub fn service(&self) -> &str {
        at(&self.object, "metadata.labels")[SERVICE_LABEL].as_str().unwrap_or(self.name())
    }

    pub fn project(&self) -> Option<String> {
        ObjectOwner::of_manifest(&self.object).map(|owner| owner.project())
    }

    /// Refuses a workload that `name` has found in another project. Many projects have a `db`, and a forgotten -n must
    /// not select another one's.
    pub fn check_project(&self, name: &str, project: Option<&str>, namespace: &str) -> CliResult {
        match project {
            Some(project) if !name.contains('/') && self.project().as_deref() != Some(project) => {
                Err(CliError::new(format!("{name} in namespace {namespace} is not part of project {project}"))
                    .hint(format!("pass -n for another namespace, or specify it as {}", self.label())))
            }
            _ => Ok(()),
        }
    }

    /// Returns whether it is meant to have pods all the time, unlike a Job or a CronJob.
    pub fn keeps_running(&self) -> bool {
        self.kind.group == "apps"
    }

    /// Returns the condition with which this service depends on another one, if it does.
    pub fn condition_on(&self, other: &ServiceWorkload) -> Option<&str> {
        let found = compose::dependencies(pod_template(&self.object)).find(|(name, _)| *name == other.service());
        found.filter(|_| self.project() == other.project()).map(|(_, condition)| condition)
    }
}

/// Adds those of `all` that the selected services depend on, directly or not.
pub fn with_dependencies(mut selected: Vec<ServiceWorkload>, mut all: Vec<ServiceWorkload>) -> Vec<ServiceWorkload> {
    all.retain(|workload| !selected.iter().any(|other| other.label() == workload.label()));
    while let Some(index) = all.iter().position(|other| selected.iter().any(|it| it.condition_on(other).is_some())) {
        selected.push(all.remove(index));
    }
    selected
}

/// Groups services so that each depends only on earlier groups. A cycle ends up in the last group.
pub fn start_order(workloads: &[ServiceWorkload]) -> Vec<Vec<&ServiceWorkload>> {
    let mut left: Vec<&ServiceWorkload> = workloads.iter().collect();
    let mut groups = Vec::new();
    while !left.is_empty() {
        let (free, waiting): (Vec<_>, Vec<_>) =
            left.iter().copied().partition(|workload| left.iter().all(|other| workload.condition_on(other).is_none()));
        if free.is_empty() {
            groups.push(waiting);
            break;
        }

        groups.push(free);
        left = waiting;
    }
    groups
}

async fn of_project(client: &Client, namespace: &str, project: Option<String>) -> CliResult<Vec<ServiceWorkload>> {
    let Some(project) = project else {
        return Err(CliError::new(
            "there is no Compose file here, and no single project was applied from this directory",
        )
        .hint("specify services, or pass --project-name; `copepod ps` lists both"));
    };

    let mut workloads = ServiceWorkload::all(client, namespace).await?;
    workloads.retain(|workload| workload.project().as_ref() == Some(&project));
    if workloads.is_empty() {
        return Err(CliError::new(format!("project {project} has no services in namespace {namespace}"))
            .hint("apply it first, or pass -n for another namespace"));
    }
    Ok(workloads)
}

#[cfg(test)]
mod tests {
    use copepod_api::compose::DEPENDS_ON;
    use serde_json::json;

    use super::*;

    fn service((name, depends_on): (&str, &str)) -> ServiceWorkload {
        let template = json!({"metadata": {"annotations": {DEPENDS_ON: depends_on}}});
        let object = json!({"metadata": {"name": name}, "spec": {"template": template}});
        ServiceWorkload { kind: rest_mapper::built_in_named("deployments").unwrap(), object }
    }

    fn order(workloads: &[ServiceWorkload]) -> Vec<Vec<&str>> {
        start_order(workloads).into_iter().map(|group| group.into_iter().map(ServiceWorkload::name).collect()).collect()
    }

    #[test]
    fn dependencies_start_first_and_a_cycle_starts_together() {
        let all = [("web", "api"), ("api", "db=service_healthy"), ("db", ""), ("a", "b"), ("b", "a")].map(service);
        assert_eq!(order(&all), [vec!["db"], vec!["api"], vec!["web"], vec!["a", "b"]]);
        assert_eq!(order(&with_dependencies(all[..1].to_vec(), all.to_vec())), [["db"], ["api"], ["web"]]);
    }
}
