//! Guards the content that came from somebody else's untracked files: secrets, configs, read-only copies and env files.
//!
//! Git orders the versions of a tracked file, but nothing shows which of two untracked files is the newer one. So the
//! source of a release records who has deployed the present content, and only they replace it without a hazard.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{hazards::Hazard, join_first, releases::ReleaseCause};
use copepod_compose::{ComposeSteps, SettingPlace, VariablesByService, env_file_entries};

use crate::{
    compose::{
        ProjectInput,
        recording::{ProjectRecording, SenderMarks},
        released_services,
        stored::StoredProject,
        variables::judgement::references,
    },
    senders::{ContentSender, Deployer, release_marks},
};

/// The maximum number of files or variables that a hazard lists.
const LISTED_MAX: usize = 5;

/// The content of one untracked file, or of one variable in such a file.
struct UntrackedContent {
    /// The name that it has in every checkout.
    id: String,
    /// The path that the Compose file specifies, and the file or variable within it, if any.
    source: String,
    name: String,
    /// This is `None` if nothing runs in its place.
    is_unchanged: Option<bool>,
}

/// Compares untracked content with the recorded senders.
struct SenderReview {
    sender: ContentSender,
    /// The marks for content that has none recorded.
    unrecorded: BTreeSet<u32>,
    /// By source: the names whose content is somebody else's, and would be replaced.
    replaced: BTreeMap<String, BTreeSet<String>>,
}

/// Records the senders in `source`, which is what the apply has read, and returns its hazards.
pub(super) fn review(
    deployer: &Deployer,
    project: &ProjectInput,
    steps: &ComposeSteps,
    source: &mut ProjectRecording,
) -> Vec<Hazard> {
    let Some(directory) = project.directory() else { return Vec::new() };
    let stored = &project.stored;
    let sender = deployer.in_directory(directory);
    let mut review = SenderReview { sender, unrecorded: unrecorded_marks(stored), replaced: BTreeMap::new() };

    let released = stored.recording.as_ref();
    source.file_senders = review.judge(files(project, steps, source), released.map(|it| &it.file_senders));
    source.variable_senders = review.judge(variables(stored, source), released.map(|it| &it.variable_senders));

    let subject = |path: &str| format!("{}/{}/{path}", stored.namespace, stored.name);
    review.replaced.iter().map(|(path, names)| review.sender.hazard(subject(path), &describe(path, names))).collect()
}

impl SenderReview {
    /// Notes what is replaced, and returns the senders after the apply.
    fn judge(&mut self, contents: Vec<UntrackedContent>, recorded: Option<&SenderMarks>) -> SenderMarks {
        let mut next = SenderMarks::new();
        for UntrackedContent { id, source, name, is_unchanged } in contents {
            let previous = recorded.and_then(|marks| marks.get(&id)).unwrap_or(&self.unrecorded);
            let is_own = previous.iter().any(|mark| self.sender.is_own(*mark));
            if is_unchanged == Some(false) && !is_own {
                self.replaced.entry(source).or_default().insert(name);
            }

            // Everybody who has deployed the same content may replace it.
            let mut marks = if is_unchanged == Some(true) { previous.clone() } else { BTreeSet::new() };
            marks.extend(self.sender.marks());
            next.insert(id, marks);
        }
        next
    }
}

/// Attributes content to the apply that the live release stems from. This covers the releases of 0.5.0, and content
/// that came from a shell or a tracked file.
fn unrecorded_marks(stored: &StoredProject) -> BTreeSet<u32> {
    let (Some(history), Some(live)) = (&stored.history, stored.live()) else { return BTreeSet::new() };
    let applied = history.all().iter().find(|release| {
        let is_apply = release.spec.cause == ReleaseCause::Apply && release.status.rolled_out_at.is_some();
        is_apply && release.spec.number <= live.origin()
    });

    let directory = stored.recording.as_ref().map_or("", |recording| recording.directory.as_str());
    applied.map_or_else(BTreeSet::new, |release| release_marks(&release.spec.user, directory))
}

fn files(project: &ProjectInput, steps: &ComposeSteps, read: &ProjectRecording) -> Vec<UntrackedContent> {
    let mut contents = Vec::new();
    for (id, file) in &steps.copied_files {
        let path = if file.name.is_empty() { file.source.clone() } else { file.source.join(&file.name) };
        if !project.machine().is_tracked(&path) && !copepod_compose::is_placeholder(&file.name) {
            let source = read.file_key(&read.key(&file.source));
            let (name, is_unchanged) = (file.name.clone(), file.is_unchanged);
            contents.push(UntrackedContent { id: id.clone(), source, name, is_unchanged });
        }
    }
    contents
}

/// Returns the variables that services get from untracked files. `read` has no entries that stored variables replace.
fn variables(stored: &StoredProject, read: &ProjectRecording) -> Vec<UntrackedContent> {
    let mut local = BTreeSet::new();
    for (path, text) in read.env_files.iter().filter(|(path, _)| !read.tracked.contains(*path)) {
        local.extend(env_file_entries(text).into_iter().map(|(name, _)| (read.file_key(path), name)));
    }
    if local.is_empty() {
        return Vec::new();
    }

    let applied =
        StoredProject { recording: Some(read.clone()), released_variables: stored.variables.clone(), ..stored.clone() };
    let [running, next] = [stored, &applied].map(|project| values(&released_services(project, false)));

    let file_values = read.file_values();
    let mut contents = Vec::new();
    for (place, value) in &next {
        let (env_file, name) = place;
        let is_elsewhere = read.environment.contains_key(name) || stored.variables.values.contains_key(name);
        let file = match env_file {
            Some(file) => Some(file.clone()),
            None if is_elsewhere => None,
            None => file_values.get(name).map(|(path, _)| read.file_key(path)),
        };
        let Some(source) = file.filter(|file| local.contains(&(file.clone(), name.clone()))) else { continue };

        let id = format!("{}/{name}", env_file.as_deref().unwrap_or_default());
        let is_unchanged = running.get(place).filter(|old| !old.is_empty()).map(|old| old == value);
        contents.push(UntrackedContent { id, source, name: name.clone(), is_unchanged });
    }
    contents
}

/// Returns the values that services get, by env file and name. A value that fills `${NAME}` has no env file.
fn values(services: &VariablesByService) -> BTreeMap<(Option<String>, String), String> {
    let mut values: BTreeMap<(Option<&String>, &str), &str> = BTreeMap::new();
    for service in services.values() {
        for (name, value) in references(service) {
            values.insert((None, name), value);
        }
        for (place, setting) in &service.settings {
            if let (SettingPlace::Environment(name), Some(file), Some(value)) =
                (place, &setting.env_file, &setting.value)
            {
                values.insert((Some(file), name), value);
            }
        }
    }
    values.into_iter().map(|((file, name), value)| ((file.cloned(), name.to_owned()), value.to_owned())).collect()
}

/// Returns a text such as `signing.key` or `.env (DB_PASSWORD, TOKEN)`.
fn describe(path: &str, names: &BTreeSet<String>) -> String {
    let path = if path.is_empty() { "." } else { path };
    let listed = join_first(&Vec::from_iter(names.iter().map(String::as_str)), LISTED_MAX);
    if listed.is_empty() { path.to_owned() } else { format!("{path} ({listed})") }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// Returns the source of a project whose service has `web.env` and `${KEY}`.
    fn source(dot_env: &str, web_env: &str) -> ProjectRecording {
        let text = "services: {web: {image: web, env_file: web.env, environment: {URL: 'db:${KEY}'}}}";
        ProjectRecording {
            name: "shop".into(),
            directory: "/shop".into(),
            files: vec![("compose.yaml".into(), text.into())],
            env_files: [(".env".into(), dot_env.into()), ("web.env".into(), web_env.into())].into(),
            ..ProjectRecording::default()
        }
    }

    /// Applies a source as a user, and returns what it replaces of other people.
    fn apply(stored: &mut StoredProject, user: &str, mut read: ProjectRecording) -> String {
        let sender = Deployer { user: user.into(), ..Deployer::default() }.in_directory(Path::new("/shop"));
        let mut review = SenderReview { sender, unrecorded: BTreeSet::new(), replaced: BTreeMap::new() };

        let recorded = stored.recording.as_ref().map(|it| &it.variable_senders);
        read.variable_senders = review.judge(variables(stored, &read), recorded);
        stored.recording = Some(read);
        Vec::from_iter(review.replaced.iter().map(|(path, names)| describe(path, names))).join(" ")
    }

    #[test]
    fn only_those_who_have_deployed_a_value_replace_it() {
        let mut stored = StoredProject { name: "shop".into(), ..StoredProject::default() };
        for (user, dot_env, web_env, expected) in [
            ("ann", "KEY=1", "A=1", ""),
            ("bob", "KEY=1", "A=1\nB=1", ""),
            ("ann", "KEY=2", "A=2\nB=1", ""),
            ("bob", "KEY=1", "A=1\nB=2", ".env (KEY) web.env (A)"),
            ("ann", "KEY=1", "A=1\nB=1", "web.env (B)"),
        ] {
            assert_eq!(apply(&mut stored, user, source(dot_env, web_env)), expected, "{user} {dot_env} {web_env}");
        }
    }

    #[test]
    fn the_shell_and_tracked_files_replace_any_value() {
        let mut stored = StoredProject { name: "shop".into(), ..StoredProject::default() };
        apply(&mut stored, "ann", source("KEY=1", "A=1"));

        let mut read = source("KEY=2", "A=2");
        read.environment.insert("KEY".into(), "3".into());
        read.tracked.insert("web.env".into());
        assert_eq!(apply(&mut stored, "bob", read), "");
        assert_eq!(apply(&mut stored, "ann", source("KEY=1", "A=2")), ".env (KEY)");
    }
}
