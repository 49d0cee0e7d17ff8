//! Finds the project of a command without `-f` among the projects that a namespace has.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    compose::SERVICE_LABEL,
    json::{at, list_at, text, text_at},
    projects::{APPLIED_BY, ApplySetName, ObjectOwner},
    releases::{APPLY_SET, ReleaseHistory},
    resource::{CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, STATEFUL_SETS},
    transactions::ObjectPlace,
};
use copepod_compose::project_label;
use serde_json::Value;

use super::{
    ProjectBasis, ProjectClues, ProjectIdentity, ProjectUse,
    evidence::{PathEvidence, RepositoryEvidence, identifying},
};
use crate::{
    Decided, ProjectError,
    compose::stored::read_variables,
    facts::{ObjectAddress, ProjectFacts, together},
    paths::{SourcePath, in_repository, includes, is_path, is_pipe, split_source},
};

const NAME_HINT: &str = "specify the project, or one of its workloads";

/// A project, as its releases and its live objects show it.
#[derive(Default)]
struct Resident<'a> {
    history: Option<&'a ReleaseHistory>,
    /// The names that select its workloads: `web`, `deployment/web` and the Compose service.
    workloads: BTreeSet<String>,
    /// Whether it has a workload other than a Job.
    keeps_running: bool,
    is_compose: bool,
    /// The files and directories from which its objects were applied.
    paths: BTreeSet<String>,
}

type Residents<'a> = BTreeMap<String, Resident<'a>>;

/// How a project's files relate to the working directory. The closest relation comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Nearness {
    /// The directory has them.
    Here,
    /// They are in a subdirectory, within one repository.
    Below,
    /// They are elsewhere in the repository, or in a subdirectory outside Git.
    Around,
    /// Their path matches, but Git shows another repository, or a history that was rewritten.
    Doubtful,
}

/// Returns the namespace and the name of each project whose workloads all belong to other projects now.
pub fn moved_projects(namespaces: &BTreeSet<&str>, facts: &ProjectFacts) -> Decided<BTreeSet<(String, String)>> {
    let of_namespace = |namespace: &&str| {
        let Some(histories) = facts.histories(namespace)?.filter(|all| all.len() > 1) else { return Ok(Vec::new()) };
        let residents = residents(namespace, facts)?;
        let moved = histories.keys().filter(|project| !residents.contains_key(*project));
        Ok(moved.map(|project| ((*namespace).to_owned(), project.clone())).collect())
    };
    Ok(together(namespaces.iter().map(of_namespace))?.into_iter().flatten().collect())
}

/// A stored name, or that of the Compose file here, wins over a shown one and over the name of a workload.
pub(super) fn of_name(clues: &ProjectClues<'_>, facts: &ProjectFacts) -> Decided<Option<ProjectIdentity>> {
    let Some(name) = clues.name else { return Ok(None) };
    let label = project_label(name);
    let stated = Ok(Some(ProjectIdentity::new(label.clone(), ProjectBasis::Stated)));
    let is_here = clues.compose.is_some_and(|here| here.label() == label);
    if is_here || facts.histories(clues.namespace)?.is_some_and(|all| all.contains_key(&label)) {
        return stated;
    }

    let residents = residents(clues.namespace, facts)?;
    let is_meant = |resident: &Resident<'_>| {
        resident.workloads.contains(name) || resident.history.is_some_and(|history| history.shown_name() == name)
    };
    let meant: Vec<&String> = residents.iter().filter(|(_, it)| is_meant(it)).map(|(project, _)| project).collect();
    if meant.is_empty() || residents.contains_key(&label) {
        return stated;
    }

    // Variables can be stored before the first apply, so such a project may have nothing else.
    let has_variables = match read_variables(clues.namespace, &label, facts) {
        Err(error) if error.is_forbidden() => false,
        variables => !variables?.is_empty(),
    };
    match (clues.usage, &meant[..]) {
        (ProjectUse::SetVariables | ProjectUse::Existing, _) if has_variables => stated,
        (ProjectUse::SetVariables, _) => {
            let other = meant[0];
            let doubt = format!("{label} is a new project; for the workload of that name, pass --project-name {other}");
            Ok(Some(ProjectIdentity { project: label, basis: ProjectBasis::Stated, doubt: Some(doubt) }))
        }
        (_, [only]) => Ok(Some(ProjectIdentity::new((*only).clone(), ProjectBasis::Stated))),
        _ => {
            let names: Vec<&str> = meant.iter().map(|project| project.as_str()).collect();
            let error = ProjectError::new(format!("several projects have a workload {name}: {}", names.join(", ")));
            Err(error.hint("specify one of these projects, or the workload as TYPE/NAME").into())
        }
    }
}

pub(super) fn of_working_directory(clues: &ProjectClues<'_>, facts: &ProjectFacts) -> Decided<Option<ProjectIdentity>> {
    let [SourcePath::Directory(here)] = &clues.paths.paths[..] else { return Ok(None) };
    let residents = residents(clues.namespace, facts)?;

    let repository = clues.paths.directory.as_deref().filter(|_| in_repository(here).is_some());
    let evidence = RepositoryEvidence::read(repository, facts.histories(clues.namespace)?, facts)?;
    let nearness = |project: &String| residents[project].nearness(project, here, evidence.of(project));

    // Only Compose projects have variables, and a common label for their logs.
    let needs_compose = matches!(clues.usage, ProjectUse::SetVariables | ProjectUse::Existing);
    let mut ranks: BTreeMap<(bool, bool, u8), Vec<&String>> = BTreeMap::new();
    for (project, resident) in &residents {
        // A Secret or a Job that was applied beside an application does not take its place.
        let rank = match (nearness(project), resident.keeps_running) {
            (Some(Nearness::Here), true) => 0,
            (Some(Nearness::Below), true) => 1,
            (Some(Nearness::Here), false) if clues.usage == ProjectUse::Releases => 2,
            (Some(Nearness::Around | Nearness::Doubtful), true) if clues.usage != ProjectUse::Services => 3,
            _ => continue,
        };
        let is_doubtful = evidence.of(project) == PathEvidence::OtherRepository;
        ranks.entry((is_doubtful, needs_compose && !resident.is_compose, rank)).or_default().push(project);
    }

    let Some(((_, is_unsuitable, _), nearest)) = ranks.pop_first() else { return Ok(None) };

    // A Compose file that was named with -f records no path, so it may be in this directory too.
    let of_compose = Vec::from_iter(residents.iter().filter(|(_, resident)| is_unsuitable && resident.is_compose));
    if let [(project, Resident { paths, history: Some(history), .. })] = of_compose[..] {
        let is_in_git = history.live().is_some_and(|live| !live.spec.commit.is_empty());
        if evidence.of(project) == PathEvidence::Unknown && paths.is_empty() && (repository.is_some() || !is_in_git) {
            return Ok(Some(ProjectIdentity::new(project.clone(), ProjectBasis::Only)));
        }
    }

    // Files that are applied one by one are separate projects, and the last change may have been in another one.
    let changed_at = |project: &String| residents[project].history?.newest()?.metadata.creation_timestamp;
    let is_newer = |other: &&String| {
        clues.usage == ProjectUse::Releases
            && nearest.iter().all(|project| changed_at(other) > changed_at(project))
            && nearness(other) == Some(Nearness::Here)
            && residents[*other].history.and_then(ReleaseHistory::rollback_target).is_some()
    };
    let candidates = Vec::from_iter(nearest.iter().copied().chain(residents.keys().filter(is_newer)));

    match candidates[..] {
        [only] => Ok(Some(ProjectIdentity::new(only.clone(), ProjectBasis::RecordedPath))),
        _ if clues.usage == ProjectUse::Services => Ok(None),
        _ => Err(ambiguity("this checkout", &candidates, &residents).hint(NAME_HINT).into()),
    }
}

pub(super) fn of_namespace(clues: &ProjectClues<'_>, facts: &ProjectFacts) -> Decided<Option<ProjectIdentity>> {
    if matches!(clues.usage, ProjectUse::Apply { .. } | ProjectUse::Services) {
        return Ok(None);
    }

    let namespace = clues.namespace;
    let residents = residents(namespace, facts)?;

    // A project that was restored from a backup runs without a release.
    let candidates = residents.iter().filter(|(_, resident)| resident.history.is_some() || resident.keeps_running);
    let candidates = Vec::from_iter(candidates.map(|(project, _)| project));
    let has_releases = residents.values().any(|resident| resident.history.is_some());
    if has_releases && let [only] = candidates[..] {
        return Ok(Some(ProjectIdentity::new(only.clone(), ProjectBasis::Only)));
    }

    let error = if facts.limits.is_some() && facts.histories(namespace)?.is_none() {
        ProjectError::new(format!("there is no Compose file here, and you may not list the releases in {namespace}"))
    } else if !has_releases {
        ProjectError::new(format!("there is no Compose file here, and namespace {namespace} has no releases"))
    } else {
        ambiguity(&format!("namespace {namespace}"), &candidates, &residents)
    };
    Err(error
        .hint("run this in the directory of the project, name the project, or pass -n for another namespace")
        .into())
}

impl Resident<'_> {
    /// Adds the paths that an object records.
    fn add_paths(&mut self, object: &Value) {
        let annotations = at(object, "metadata.annotations");
        if let Some((_, source)) = text(&annotations[APPLIED_BY]).split_once(':') {
            self.paths.extend(split_source(source).into_iter().filter(|path| !is_pipe(path)));
        } else if let Some(set) = annotations[APPLY_SET].as_str().map(ApplySetName::parse) {
            // The objects of a Compose file never record their source, so a single word may come from `--set`.
            self.paths.extend((is_path(set) || !self.is_compose).then(|| set.0.to_owned()));
        }
    }

    fn nearness(&self, project: &str, here: &str, evidence: PathEvidence) -> Option<Nearness> {
        let is_clone = evidence == PathEvidence::SameRepository;
        let comparable = |path: &str| in_repository(path).filter(|_| is_clone).unwrap_or_else(|| path.to_owned());
        let own = comparable(here);
        let own = ApplySetName(&own);

        let of_path = |path: &String| {
            let path = comparable(path);
            let other = ApplySetName(&path);
            let is_below = other.path().starts_with(own.path());
            if includes(own, other) || includes(other, own) {
                Some(Nearness::Here)
            } else if in_repository(here).is_none() {
                is_below.then_some(Nearness::Around)
            } else if is_below {
                Some(Nearness::Below)
            } else {
                (own.path().iter().next() == other.path().iter().next()).then_some(Nearness::Around)
            }
        };

        // A project whose workloads were deleted records no path, but an apply would still give it this name.
        let by_name = (self.paths.is_empty() && project == ApplySetName(here).project()).then_some(Nearness::Here);
        let by_commit = is_clone.then_some(Nearness::Around);
        let nearest = self.paths.iter().filter_map(of_path).chain(by_name).chain(by_commit).min()?;
        Some(if evidence == PathEvidence::OtherRepository { Nearness::Doubtful } else { nearest })
    }
}

/// Returns the projects of a namespace, without those whose workloads have all moved to other projects.
fn residents<'a>(namespace: &str, facts: &'a ProjectFacts) -> Decided<Residents<'a>> {
    let resources = [DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS, CRON_JOBS, JOBS];
    let lists = together(resources.iter().map(|resource| facts.list(resource, namespace, None)));
    let histories = facts.histories(namespace)?.into_iter().flatten();

    let mut residents = Residents::new();
    let mut owners: BTreeMap<(&str, &str), String> = BTreeMap::new();
    for (resource, objects) in resources.iter().zip(lists?) {
        for object in objects.unwrap_or_default() {
            let is_run = *resource == JOBS && !list_at(object, "metadata.ownerReferences").is_empty();
            let Some(owner) = ObjectOwner::of_manifest(object).filter(|_| !is_run) else { continue };

            let name = text_at(object, "metadata.name");
            let resident = residents.entry(owner.project()).or_default();
            resident.workloads.extend([name.to_owned(), format!("{}/{name}", resource.plural.trim_end_matches('s'))]);
            resident.workloads.extend(at(object, "metadata.labels")[SERVICE_LABEL].as_str().map(str::to_owned));
            resident.keeps_running |= *resource != JOBS;
            resident.is_compose |= matches!(owner, ObjectOwner::Compose(_));
            resident.add_paths(object);
            owners.insert((&resource.plural, name), owner.project());
        }
    }

    // A project without a live workload shows its path in another object.
    let mut samples = Vec::new();
    for (project, history) in histories {
        let objects = history.live().or(history.newest()).map_or(&[][..], |release| &release.spec.objects);
        let members = identifying(objects, |member| &member.plural);
        if !residents.contains_key(project) {
            if !members.is_empty() && members.iter().all(|it| owners.contains_key(&(&*it.plural, &*it.name))) {
                continue;
            }
            samples.extend(members.first().map(|member| {
                (
                    project,
                    ObjectAddress { place: ObjectPlace::of(&member.key(namespace)), version: member.version.clone() },
                )
            }));
        }

        let resident = residents.entry(project.clone()).or_default();
        resident.history = Some(history);
        resident.is_compose |= members.iter().any(|it| !it.service.is_empty());
        resident.keeps_running |= members.iter().any(|it| it.plural != "jobs" && !it.images.is_empty());
    }

    let responses = facts.objects.get_all(samples.iter().map(|(_, address)| address.clone()))?;
    for ((project, _), response) in samples.iter().zip(responses) {
        if let (Ok(object), Some(resident)) = (response, residents.get_mut(*project))
            && ObjectOwner::of_manifest(object).is_some_and(|owner| owner.project() == **project)
        {
            resident.add_paths(object);
        }
    }
    Ok(residents)
}

fn ambiguity(place: &str, candidates: &[&String], residents: &Residents<'_>) -> ProjectError {
    let names =
        candidates.iter().map(|name| residents[*name].history.map_or(name.as_str(), ReleaseHistory::shown_name));
    ProjectError::new(format!("{place} has several projects: {}", Vec::from_iter(names).join(", ")))
}
