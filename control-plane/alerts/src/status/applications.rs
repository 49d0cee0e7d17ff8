//! Groups workloads into applications: by the project of their release, or else by conventional labels.

use std::collections::BTreeMap;

use copepod_api::{
    CollectMap, Key,
    compose::PROJECT_LABEL,
    projects::ObjectOwner,
    releases::{RELEASES, Release, ReleaseHistory},
};
use copepod_problems::{AlertSeverity, ApplicationHealth, ApplicationOverview, StatusProblem};
use copepod_store::View;

use super::{StatusQuestion, entrances::Entrance, workloads::Workload};

const GROUPING_LABELS: [&str; 3] = [PROJECT_LABEL, "app.kubernetes.io/part-of", "app.kubernetes.io/instance"];

/// The namespace and the name of an application.
type ApplicationId = (String, String);

pub(super) fn all(
    question: &StatusQuestion<'_>,
    workloads: &[Workload<'_>],
    entrances: &[Entrance<'_>],
    problems: &[StatusProblem],
) -> Vec<ApplicationOverview> {
    let histories = histories(question);
    let mut owners = released_objects(question.view, &histories);
    let mut applications = BTreeMap::<ApplicationId, ApplicationOverview>::new();

    for workload in workloads {
        let id: &ApplicationId = owners.entry(workload.object.key.clone()).or_insert_with(|| id_by_labels(workload));
        let application = applications.entry(id.clone()).or_insert_with(|| ApplicationOverview {
            namespace: id.0.clone(),
            name: id.1.clone(),
            title: histories.get(id).and_then(ReleaseHistory::newest).map_or(String::new(), |it| it.spec.title.clone()),
            release: histories.get(id).and_then(ReleaseHistory::live).map(|live| live.spec.number),
            state: ApplicationHealth::Idle,
            ..ApplicationOverview::default()
        });
        add_workload(application, workload);
    }

    for workload in workloads {
        if let Some(replicas) = workload.stopped_replicas
            && let Some(application) = owners.get(&workload.object.key).and_then(|id| applications.get_mut(id))
            && application.pods.total > 0
        {
            application.pods.total += replicas;
            if application.state == ApplicationHealth::Ready {
                application.state = ApplicationHealth::Stopped;
            }
        }
    }

    for entrance in entrances {
        for workload in &entrance.workloads {
            let Some(id) = owners.get(workload).cloned() else { continue };
            if let (Some(application), Some(url)) = (applications.get_mut(&id), &entrance.url)
                && !application.urls.contains(url)
            {
                application.urls.push(url.clone());
                // `status` shows only the first, which should be the root of a site.
                application.urls.sort_by_key(|url| (!url.contains("://"), url.matches('/').count()));
            }
            owners.entry(entrance.object.key.clone()).or_insert(id);
        }
    }

    for problem in problems {
        let state = match problem.severity {
            AlertSeverity::Critical => ApplicationHealth::Critical,
            AlertSeverity::Warning => ApplicationHealth::Warning,
        };
        for object in problem.related.iter().map(|related| &related.object).chain([&problem.object]) {
            if let Some(application) = owners.get(&object.key()).and_then(|id| applications.get_mut(id)) {
                application.state = application.state.min(state);
            }
        }
    }

    let mut applications: Vec<ApplicationOverview> = applications.into_values().collect();
    applications.sort_by(|a, b| (&a.namespace, a.shown_name()).cmp(&(&b.namespace, b.shown_name())));
    applications.sort_by_key(|application| match application.state {
        // A partly stopped application is listed before the ready ones.
        ApplicationHealth::Stopped if application.pods.ready > 0 => ApplicationHealth::Starting,
        state => state,
    });
    applications
}

fn histories(question: &StatusQuestion<'_>) -> BTreeMap<ApplicationId, ReleaseHistory> {
    let mut projects = BTreeMap::<ApplicationId, Vec<Release>>::new();
    for release in question.objects(&RELEASES).into_iter().filter_map(Release::of) {
        projects.entry((release.metadata.namespace.clone(), release.spec.project.clone())).or_default().push(release);
    }

    projects.into_iter().map(|(id, releases)| (id, ReleaseHistory::new(releases))).collect_map()
}

/// Returns the project of each Release, and of each object in a current release.
fn released_objects(view: &View, histories: &BTreeMap<ApplicationId, ReleaseHistory>) -> BTreeMap<Key, ApplicationId> {
    let mut owners = BTreeMap::<Key, ApplicationId>::new();
    for (id, history) in histories {
        owners.extend(history.all().iter().map(|release| (release.key(), id.clone())));

        let current = history.live().into_iter().chain(history.newest());
        let keys = current.flat_map(|release| &release.spec.objects).map(|object| object.key(&id.0));
        for key in keys.filter(|key| key.namespace() == id.0) {
            // The project from which an object has moved lists it until its next release.
            if owners.get(&key).is_none_or(|other| other != id && records_project(view, &key, &id.1)) {
                owners.insert(key, id.clone());
            }
        }
    }
    owners
}

fn records_project(view: &View, key: &Key, project: &str) -> bool {
    view.object(key).and_then(|object| ObjectOwner::of(object)).is_some_and(|owner| owner.project() == project)
}

fn id_by_labels(workload: &Workload<'_>) -> ApplicationId {
    let name = GROUPING_LABELS.into_iter().find_map(|label| workload.object.meta.labels.get(label));
    (workload.subject.namespace.clone(), name.unwrap_or(&workload.subject.name).to_owned())
}

fn add_workload(application: &mut ApplicationOverview, workload: &Workload<'_>) {
    application.workloads.push(workload.subject.clone());
    application.pods.ready += workload.pods.ready;
    application.pods.total += workload.pods.total;

    if application.pods.ready < application.pods.total {
        application.state = ApplicationHealth::Starting;
    } else if application.pods.total > 0 {
        application.state = ApplicationHealth::Ready;
    } else if workload.is_stopped {
        application.state = ApplicationHealth::Stopped;
    }
}
