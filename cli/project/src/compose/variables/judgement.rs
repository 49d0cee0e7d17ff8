//! Compares the variables that services run with to those that they would get.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::CollectMap;
use copepod_compose::{ResolvedSetting, ServiceVariables, SettingPlace, VariablesByService};
use serde::Serialize;
use serde_json::Value;

use super::{
    containers::containers,
    stored::{StoredVariables, VariableValues},
    tracked::TrackedSources,
};

/// The variables that a project runs with.
#[derive(Default)]
pub struct RunningVariables {
    /// The services in the source of the live release.
    pub released: VariablesByService,
    /// The other running services, of which only the Secret is known.
    pub unrecorded: BTreeMap<String, VariableValues>,
    /// The unrecorded services other than Jobs. A Job runs again only in an apply, which gives it the stored variables.
    pub long_running: BTreeSet<String>,
}

/// The result of [`judge`]. It contains no values.
#[derive(Debug, Default, PartialEq)]
pub struct VariableJudgement {
    /// What changes, by service and name.
    pub changes: BTreeMap<String, BTreeMap<String, VariableChange>>,
    /// The variables whose supplied value would be lost, each with its services.
    pub lost: BTreeMap<String, BTreeSet<String>>,
    /// Those of the lost variables that would get the value of a tracked file.
    pub fallbacks: BTreeSet<String>,
    /// The variables in image names whose value in the shell would be ignored.
    pub ignored_tags: BTreeSet<String>,
    /// The stored variables that reach no service.
    pub unused: BTreeSet<String>,
    /// The variables that builds use.
    pub of_builds: BTreeSet<String>,
    /// The variables that build secrets use.
    pub of_build_secrets: BTreeSet<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum VariableChange {
    Added,
    Changed,
    Removed,
}

/// Judges a release that would give the services `next`.
pub fn judge(
    running: &RunningVariables,
    next: &VariablesByService,
    stored: &StoredVariables,
    tracked: &TrackedSources,
    shell: &dyn Fn(&str) -> Option<String>,
) -> VariableJudgement {
    let mut judgement = VariableJudgement::default();
    let supplied = running.supplied_references();

    for (service, new) in next {
        if running.released.get(service) == Some(new) {
            continue;
        }

        let old = match (running.released.get(service), running.unrecorded.get(service)) {
            (Some(released), _) => released.clone(),
            (None, Some(secret)) => estimate(secret, new, tracked),
            (None, None) => ServiceVariables::default(),
        };

        let changes = changes(&old, new);
        if !changes.is_empty() && !running.is_empty() {
            judgement.changes.insert(service.clone(), changes);
        }

        let mut fallbacks = changed_references(&old, new);
        fallbacks.retain(|name| tracked.fallbacks.contains(name) && !stored.values.contains_key(name));
        judgement.fallbacks.extend(fallbacks.iter().cloned());

        let guarded = without_tracked_sources(old, stored, tracked);
        let mut lost = lost_references(&guarded, new, &supplied);
        lost.retain(|name| !tracked.references.contains(name));
        for name in lost.into_iter().chain(lost_from_files(&guarded, new)).chain(fallbacks) {
            judgement.lost.entry(name).or_default().insert(service.clone());
        }
    }

    for (name, value) in image_variables(next) {
        if shell(name).is_some_and(|wanted| wanted != value) {
            judgement.ignored_tags.insert(name.to_owned());
        }
    }

    let referenced: BTreeSet<&str> = next.values().flat_map(|service| references(service).into_keys()).collect();
    let mut unused = stored.names();
    unused.retain(|name| !(stored.values.contains_key(*name) && referenced.contains(name)));
    unused.retain(|name| !next.values().any(|service| reaches_by_file(stored, name, service)));
    judgement.of_builds = next.values().flat_map(|service| service.build_variables.iter().cloned()).collect();
    judgement.of_build_secrets = next.values().flat_map(|service| service.build_secrets.iter().cloned()).collect();
    let is_of_build = |name: &str| judgement.of_builds.contains(name) || judgement.of_build_secrets.contains(name);
    judgement.unused = unused.into_iter().filter(|name| !is_of_build(name)).map(str::to_owned).collect();
    judgement
}

/// Returns the variables that are part of an image name, with their values.
pub fn image_variables(services: &VariablesByService) -> BTreeMap<&str, &str> {
    let images = services.values().filter_map(|service| service.settings.get(&SettingPlace::Image));
    images.flat_map(set_references).collect_map()
}

impl VariableJudgement {
    /// Returns a line for each service, such as `variables of web: added A, B; removed C`.
    pub fn change_lines(&self) -> Vec<String> {
        use VariableChange::{Added, Changed, Removed};

        let mut lines = Vec::new();
        for (service, changes) in &self.changes {
            let mut parts = Vec::new();
            for (kind, verb) in [(Added, "added"), (Changed, "changed"), (Removed, "removed")] {
                let names: Vec<&str> =
                    changes.keys().map(String::as_str).filter(|name| changes[*name] == kind).collect();
                if !names.is_empty() {
                    parts.push(format!("{verb} {}", names.join(", ")));
                }
            }
            lines.push(format!("variables of {service}: {}", parts.join("; ")));
        }
        lines
    }
}

impl RunningVariables {
    /// Adds the project's other services, which `live` has, to those of the live release.
    pub fn new(released: VariablesByService, project: &str, live: &[Value]) -> RunningVariables {
        let others = containers(project, live, |service| !released.contains_key(service));

        let long_running = others.iter().filter(|(_, it)| !it.is_of_job).map(|(name, _)| name.clone()).collect();
        let unrecorded = others.into_iter().map(|(service, container)| (service, container.secret)).collect_map();
        RunningVariables { released, unrecorded, long_running }
    }

    pub fn is_empty(&self) -> bool {
        self.released.is_empty() && self.unrecorded.is_empty()
    }

    /// Returns the variables that the live release refers to, and that are not empty.
    fn supplied_references(&self) -> BTreeSet<&str> {
        let all = self.released.values().flat_map(references);
        all.filter(|(_, value)| !value.is_empty()).map(|(name, _)| name).collect()
    }

    /// Returns whether some service runs with this value under this name.
    pub fn has(&self, name: &str, value: &str) -> bool {
        let place = SettingPlace::Environment(name.to_owned());
        let mut released = self.released.values();
        let refers = |it: &ResolvedSetting| it.references.get(name).is_some_and(|own| own.as_deref() == Some(value));
        released.any(|it| value_at(it, &place) == Some(value) || it.settings.values().any(refers))
    }
}

/// Reconstructs a service from its Secret. Whatever a Secret cannot show counts as unchanged.
fn estimate(secret: &VariableValues, new: &ServiceVariables, tracked: &TrackedSources) -> ServiceVariables {
    // Any value may have come from an untracked file, if the service has one.
    let env_file = new.env_files.iter().find(|file| !tracked.files.contains(*file)).or(new.env_files.first());

    let mut old = new.clone();
    old.settings.retain(|place, setting| !matches!(place, SettingPlace::Environment(_)) || !is_supplied(setting));

    for (name, value) in secret {
        let references = [(name.clone(), Some(value.clone()))].into();
        let setting = ResolvedSetting {
            value: Some(value.clone()),
            references,
            env_file: env_file.cloned(),
            ..Default::default()
        };
        old.settings.insert(SettingPlace::Environment(name.clone()), setting);
    }
    old
}

/// Returns a service as if its values from tracked files were written in the Compose file, where they cannot be lost.
fn without_tracked_sources(
    mut service: ServiceVariables,
    stored: &StoredVariables,
    tracked: &TrackedSources,
) -> ServiceVariables {
    for (place, setting) in &mut service.settings {
        setting.references.retain(|name, _| !tracked.references.contains(name));

        if let (SettingPlace::Environment(name), Some(file)) = (place, &setting.env_file)
            && tracked.files.contains(file)
            && !stored.is_in_file(file, name)
        {
            setting.env_file = None;
        }
    }
    service
}

fn changes(old: &ServiceVariables, new: &ServiceVariables) -> BTreeMap<String, VariableChange> {
    let old_references = references(old);
    let new_references = references(new);

    let mut changes = BTreeMap::new();
    for (place, setting) in old.settings.iter().chain(&new.settings) {
        let Some(change) = compare(value_at(old, place), value_at(new, place)) else { continue };
        if let SettingPlace::Environment(name) = place {
            changes.insert(name.clone(), change);
            continue;
        }

        // PWD differs between checkouts, but paths within a project become the same objects.
        for name in setting.references.keys().map(String::as_str).filter(|name| *name != "PWD") {
            if let Some(change) = compare(old_references.get(name).copied(), new_references.get(name).copied()) {
                changes.entry(name.to_owned()).or_insert(change);
            }
        }
    }
    changes
}

fn compare(old: Option<&str>, new: Option<&str>) -> Option<VariableChange> {
    match (old, new) {
        _ if old == new => None,
        (None, _) => Some(VariableChange::Added),
        (_, None) => Some(VariableChange::Removed),
        _ => Some(VariableChange::Changed),
    }
}

/// Returns the variables that are missing where a value was supplied, so that a setting would get its default or nothing.
fn lost_references(old: &ServiceVariables, new: &ServiceVariables, supplied: &BTreeSet<&str>) -> Vec<String> {
    let mut lost = Vec::new();
    for (place, setting) in &new.settings {
        if value_at(old, place) == setting.value.as_deref() {
            continue;
        }

        // This also finds a reference that was renamed without its variable. Other places shift when a list grows.
        let falls_back = !matches!(place, SettingPlace::Other(_))
            && old.settings.get(place).is_some_and(has_value_to_lose)
            && !is_supplied(setting);
        let unset = setting.references.iter().filter(|(_, value)| value.is_none()).map(|(name, _)| name);
        lost.extend(unset.filter(|name| falls_back || supplied.contains(name.as_str())).cloned());
    }
    lost
}

/// Returns the variables that a service refers to, and whose value was not empty and changes.
fn changed_references(old: &ServiceVariables, new: &ServiceVariables) -> Vec<String> {
    let before = references(old);
    let mut changed = references(new);
    changed.retain(|name, value| before.get(name).is_some_and(|old| !old.is_empty() && *old != *value));
    changed.into_keys().map(str::to_owned).collect()
}

/// Returns the variables that an env file no longer supplies, unless the Compose file has dropped that env file.
fn lost_from_files(old: &ServiceVariables, new: &ServiceVariables) -> Vec<String> {
    let has_new_file = new.env_files.iter().any(|file| !old.env_files.contains(file));

    let mut lost = Vec::new();
    for (place, setting) in old.settings.iter().filter(|(_, setting)| has_value_to_lose(setting)) {
        let (SettingPlace::Environment(name), Some(file)) = (place, &setting.env_file) else { continue };
        let position = new.env_files.iter().position(|named| named == file);
        let earlier_files = &new.env_files[..position.unwrap_or(0)];

        let is_lost = match new.settings.get(place) {
            None => position.is_some() || has_new_file,
            Some(next) => {
                next.value != setting.value && next.env_file.as_ref().is_some_and(|it| earlier_files.contains(it))
            }
        };
        if is_lost {
            lost.push(name.clone());
        }
    }
    lost
}

pub(super) fn reaches(stored: &StoredVariables, name: &str, service: &ServiceVariables) -> bool {
    reaches_by_file(stored, name, service) || stored.values.contains_key(name) && references(service).contains_key(name)
}

fn reaches_by_file(stored: &StoredVariables, name: &str, service: &ServiceVariables) -> bool {
    let setting = service.settings.get(&SettingPlace::Environment(name.to_owned()));
    setting.and_then(|setting| setting.env_file.as_ref()).is_some_and(|file| stored.is_in_file(file, name))
}

fn is_supplied(setting: &ResolvedSetting) -> bool {
    setting.env_file.is_some() || set_references(setting).next().is_some()
}

/// An empty value cannot be lost, which lets people remove a value on purpose.
fn has_value_to_lose(setting: &ResolvedSetting) -> bool {
    setting.env_file.is_some() && setting.value.as_deref() != Some("")
        || set_references(setting).any(|(_, value)| !value.is_empty())
}

fn value_at<'a>(service: &'a ServiceVariables, place: &SettingPlace) -> Option<&'a str> {
    service.settings.get(place)?.value.as_deref()
}

/// Returns the variables that a service refers to, and that are set.
pub fn references(service: &ServiceVariables) -> BTreeMap<&str, &str> {
    service.settings.values().flat_map(set_references).collect_map()
}

fn set_references(setting: &ResolvedSetting) -> impl Iterator<Item = (&str, &str)> {
    setting.references.iter().filter_map(|(name, value)| Some((name.as_str(), value.as_deref()?)))
}
