//! Makes one tree of the files of a project.

pub mod budget;
mod merge;
pub mod placeholders;
pub mod variables;
mod yaml;

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    rc::Rc,
};

use self::{budget::ExpansionBudget, variables::DotEnv};
use crate::{
    Checked, ComposeHost, ComposeMessage, ComposeProject, EnvFileUse,
    tree::{ComposeFile, YamlNode, YamlValue},
};

/// Values of a file, with aliases written out: a thousand variables for each of a hundred services, and as much again.
const VALUES_MAX: usize = 200_000;

/// How many files and services may include or extend each other in a row. More is a circle.
const CHAIN_MAX: usize = 16;

/// How often further files are read: files that include each other twice double that with each level.
const READS_MAX: usize = 1000;

const PROJECT_NAME: &str = "COMPOSE_PROJECT_NAME";

pub const SECTIONS: [&str; 5] = ["services", "networks", "volumes", "configs", "secrets"];

pub struct ComposeModel {
    pub name: String,
    pub directory: PathBuf,
    pub root: YamlNode,
    pub profiles: Vec<String>,
    pub warnings: Vec<ComposeMessage>,
}

/// Whether a text is a Compose file rather than manifests.
pub fn is_compose(text: &str) -> bool {
    // Manifests can be large, and are not parsed twice.
    if text.lines().any(|line| line.starts_with("kind:") || line.starts_with("apiVersion:")) {
        return false;
    }

    // The loader then reports why the text cannot be parsed.
    let Ok(documents) = yaml::parse(text, &Rc::default()) else {
        return text.lines().any(|line| line.starts_with("services:"));
    };
    documents.first().is_some_and(|root| {
        root.peek("kind").is_none() && SECTIONS.iter().chain(&["include"]).any(|key| root.peek(key).is_some())
    })
}

/// The files that `COMPOSE_FILE` names for a directory, in its `.env` or, if it has a Compose file, in the environment.
pub fn listed_files(
    directory: &Path,
    env_files: &[PathBuf],
    has_main_file: bool,
    host: &dyn ComposeHost,
) -> Vec<PathBuf> {
    let mut loader = Loader::new(host, directory);
    // A file that cannot be read is reported when the project is.
    let variables = loader.variables(&YamlNode::default(), directory, env_files).unwrap_or_default();
    let is_project = has_main_file || variables.contains_key("COMPOSE_FILE");
    let file = ComposeFile { variables, ..ComposeFile::default() };
    let usual = if cfg!(windows) { ";" } else { ":" };
    let separator =
        file.variable("COMPOSE_PATH_SEPARATOR", host).filter(|it| !it.is_empty()).unwrap_or(usual.to_owned());
    let listed = file.variable("COMPOSE_FILE", host).filter(|_| is_project).unwrap_or_default();
    listed.split(&separator).filter(|name| !name.is_empty()).map(|name| directory.join(name)).collect()
}

/// Returns the profiles of the command line, or else those of `COMPOSE_PROFILES`, or `None` if neither states any.
pub fn listed_profiles(project: &ComposeProject, host: &dyn ComposeHost) -> Option<Vec<String>> {
    let mut loader = Loader::new(host, &project.directory);
    // A file that cannot be read is reported when the project is.
    let variables = loader.variables(&YamlNode::default(), &project.directory, &project.env_files).unwrap_or_default();
    profiles(project, &variables, host)
}

fn profiles(
    project: &ComposeProject,
    variables: &BTreeMap<String, String>,
    host: &dyn ComposeHost,
) -> Option<Vec<String>> {
    let mut profiles = project.profiles.to_vec();
    if profiles.is_empty() {
        let listed = file_of(project, "", variables).variable("COMPOSE_PROFILES", host)?;
        profiles = listed.split(',').map(|it| it.trim().to_owned()).collect();
    }
    profiles.retain(|profile| !profile.is_empty());
    Some(profiles)
}

/// `None` if the files have a mistake that keeps it from being known.
pub fn project_name(project: &ComposeProject, host: &dyn ComposeHost) -> Option<String> {
    let mut loader = Loader::new(host, &project.directory);
    let variables = loader.variables(&YamlNode::default(), &project.directory, &project.env_files).ok()?;
    loader.name(project, &variables).ok().filter(|name| !name.is_empty())
}

/// Returns whether neither the command line, a variable nor a file specifies the project's name.
pub fn is_named_after_directory(project: &ComposeProject, host: &dyn ComposeHost) -> bool {
    let mut loader = Loader::new(host, &project.directory);
    let variables = loader.variables(&YamlNode::default(), &project.directory, &project.env_files);
    variables.is_ok_and(|variables| matches!(loader.specified_name(project, &variables), Ok(None)))
}

pub fn normalized_name(name: &str) -> String {
    let name: String =
        name.to_lowercase().chars().filter(|it| it.is_ascii_alphanumeric() || "-_".contains(*it)).collect();
    name.trim_start_matches(['-', '_']).to_owned()
}

fn file_of(project: &ComposeProject, name: &str, variables: &BTreeMap<String, String>) -> Rc<ComposeFile> {
    Rc::new(ComposeFile { name: name.to_owned(), directory: project.directory.clone(), variables: variables.clone() })
}

pub fn load(project: &ComposeProject, host: &dyn ComposeHost) -> Checked<ComposeModel> {
    let mut loader = Loader::new(host, &project.directory);
    let first = project.files.first().map_or("", |(name, _)| name);
    let mut root = YamlNode { file: file_of(project, first, &BTreeMap::new()), line: 1, ..YamlNode::default() };
    let mut variables = loader.variables(&root, &project.directory, &project.env_files)?;
    let profiles = profiles(project, &variables, host).unwrap_or_default();
    // The name is a variable for all other values, so it is found first.
    let name = loader.name(project, &variables)?;
    if name.is_empty() {
        return Err(root.message(
            "the project name must contain a letter from a to z or a digit; add `name: NAME`, or use --project-name",
        ));
    }
    variables.insert(PROJECT_NAME.to_owned(), name.clone());
    for (name, text) in &project.files {
        merge::merge(&mut root, loader.resolved(text, &file_of(project, name, &variables), 0)?);
    }
    merge::remove_reset(&mut root);

    if !loader.newly_unset.is_empty() {
        let names: Vec<&str> = loader.newly_unset.iter().map(String::as_str).collect();
        loader.warnings.push(ComposeMessage::new(first, 1, variables::unset_warning(&names)));
    }
    Ok(ComposeModel { name, directory: project.directory.clone(), root, profiles, warnings: loader.warnings })
}

/// Checks that the files of the command line are YAML.
pub fn check_syntax(project: &ComposeProject) -> Checked {
    for (name, text) in &project.files {
        yaml::parse(text, &file_of(project, name, &BTreeMap::new()))?;
    }
    Ok(())
}

/// The text of a file that a setting names. `usage` is `None` unless it has variables.
pub fn read_named(
    at: &YamlNode,
    path: &Path,
    is_required: bool,
    usage: Option<EnvFileUse>,
    host: &dyn ComposeHost,
) -> Checked<String> {
    match usage.map_or_else(|| host.text(path), |usage| host.env_file(path, usage)).map_err(|why| at.message(why))? {
        None if is_required => Err(at.message(format!("file {} not found", path.display()))),
        text => Ok(text.unwrap_or_default()),
    }
}

struct Loader<'a> {
    host: &'a dyn ComposeHost,
    top: &'a Path,
    warnings: Vec<ComposeMessage>,
    /// The variables without a value or a default, which get one warning together.
    newly_unset: BTreeSet<String>,
    n_reads: usize,
    budget: ExpansionBudget,
}

impl<'a> Loader<'a> {
    fn new(host: &'a dyn ComposeHost, top: &'a Path) -> Self {
        Loader {
            host,
            top,
            warnings: Vec::new(),
            newly_unset: BTreeSet::new(),
            n_reads: 0,
            budget: ExpansionBudget::default(),
        }
    }

    fn shown(&self, path: &Path) -> String {
        path.strip_prefix(self.top).unwrap_or(path).display().to_string()
    }

    fn name(&mut self, project: &ComposeProject, variables: &BTreeMap<String, String>) -> Checked<String> {
        let folder = project.directory.file_name().unwrap_or_default().to_string_lossy().into_owned();
        Ok(normalized_name(&self.specified_name(project, variables)?.unwrap_or(folder)))
    }

    fn specified_name(
        &mut self,
        project: &ComposeProject,
        variables: &BTreeMap<String, String>,
    ) -> Checked<Option<String>> {
        let mut name = None;
        for (file_name, text) in &project.files {
            let mut documents = yaml::parse(text, &file_of(project, file_name, variables))?;
            for mut named in documents.iter_mut().filter_map(|it| it.take("name")) {
                self.interpolate(&mut named)?;
                name = Some(named.text()?.to_owned());
                if !named.text()?.is_ascii() {
                    return Err(named.expected("the letters a to z, digits, - and _"));
                }
            }
        }
        let variable = file_of(project, "", variables).variable(PROJECT_NAME, self.host).filter(|it| !it.is_empty());
        Ok(project.name.map(str::to_owned).or(variable).or(name))
    }

    /// The variables of some files, or else of a directory's `.env`. Those that hold at `at` go first.
    fn variables(&mut self, at: &YamlNode, directory: &Path, files: &[PathBuf]) -> Checked<BTreeMap<String, String>> {
        let mut all = BTreeMap::new();
        let usual = [directory.join(".env")];
        for path in if files.is_empty() { &usual[..] } else { files } {
            let text = read_named(at, path, !files.is_empty(), Some(EnvFileUse::Interpolation), self.host)?;
            let file = DotEnv { name: &self.shown(path), text: &text, is_raw: false };
            self.warnings.extend(file.read_into(&mut all, &|name| at.file.variable(name, self.host))?);
        }
        all.extend(at.file.variables.clone());
        Ok(all)
    }

    fn interpolate(&mut self, setting: &mut YamlNode) -> Checked {
        if let YamlValue::Text(text) = &setting.value
            && text.contains('$')
        {
            let references = RefCell::new(BTreeMap::new());
            let result = variables::interpolate(text, &|name| {
                let value = setting.file.variable(name, self.host);
                references.borrow_mut().insert(name.to_owned(), value.clone());
                value
            });
            setting.references = references.into_inner();

            let result = result.map_err(|error| error.into_message(|why| setting.message(why)))?;
            self.budget.charge(result.text.len().saturating_sub(text.len())).map_err(|why| setting.message(why))?;
            let host = self.host;
            self.newly_unset.extend(result.unset.into_iter().filter(|name| host.is_newly_unset(name)));
            setting.value = YamlValue::Text(result.text.into());
            setting.is_interpolated = !result.substitutions.is_empty();
            setting.substitutions = result.substitutions;
            setting.optional = result.optional;
        }
        setting.children_mut().into_iter().flatten().try_for_each(|child| self.interpolate(child))
    }

    /// One file by itself.
    fn parsed(&mut self, text: &str, file: &Rc<ComposeFile>) -> Checked<YamlNode> {
        let mut root = YamlNode { file: file.clone(), line: 1, ..YamlNode::default() };
        for mut document in yaml::parse(text, file)? {
            if !document.is_map() {
                return Err(document.expected("a mapping with services"));
            }
            self.budget.charge_tree(&document)?;
            self.interpolate(&mut document)?;
            services(&mut document).try_for_each(merge::normalize)?;
            merge::merge(&mut root, document);
        }
        Ok(root)
    }

    /// One file with what it extends and includes.
    fn resolved(&mut self, text: &str, file: &Rc<ComposeFile>, depth: usize) -> Checked<YamlNode> {
        let written = self.parsed(text, file)?;
        let mut root = written.clone();
        services(&mut root).try_for_each(|service| self.extend(service, &written, 0))?;
        root.take("include");
        let mut all = root.with("", YamlValue::Null);
        for include in written.items("include")? {
            let mut included = self.included(include, depth)?;
            let mut names = services(&mut included).map(|service| service.key.clone());
            if let Some(twice) = names.find(|name| all.peek("services").is_some_and(|it| it.peek(name).is_some())) {
                return Err(include.message(format!("service {twice} is included twice")));
            }
            drop(names);
            merge::merge(&mut all, included);
        }
        merge::merge(&mut all, root);
        Ok(all)
    }

    fn read(&mut self, at: &YamlNode, path: &Path) -> Checked<String> {
        self.n_reads += 1;
        if self.n_reads > READS_MAX {
            return Err(at.message(format!("a project may use include and extends at most {READS_MAX} times")));
        }
        read_named(at, path, true, None, self.host)
    }

    fn extend(&mut self, service: &mut YamlNode, root: &YamlNode, depth: usize) -> Checked {
        let Some(extends) = service.take("extends") else { return Ok(()) };
        if depth == CHAIN_MAX {
            return Err(extends.message("services extend each other in a cycle"));
        }
        let mut other = None;
        if let Some(path) = extends.text_at("file")? {
            let path = extends.resolve(path, self.host)?;
            let (name, variables) = (self.shown(&path), extends.file.variables.clone());
            let text = self.read(&extends, &path)?;

            // Only one service of that file is kept, and it is counted below.
            let budget = self.budget.clone();
            other = Some(self.parsed(&text, &Rc::new(ComposeFile { name, directory: parent(&path), variables }))?);
            self.budget = budget;
        }
        let root = other.as_ref().unwrap_or(root);
        let name = extends.short_or("service")?.text()?;
        let base = root.peek("services").and_then(|services| services.peek(name));
        let base = base.ok_or_else(|| extends.message(format!("{} has no service {name}", root.file.name)))?;
        self.budget.charge_tree(base)?;
        let mut base = service.with(&service.key, base.value.clone());
        self.extend(&mut base, root, depth + 1)?;
        let own = std::mem::replace(service, base);
        merge::merge(service, own);
        Ok(())
    }

    fn included(&mut self, include: &YamlNode, depth: usize) -> Checked<YamlNode> {
        if depth == CHAIN_MAX {
            return Err(include.message("files include each other in a cycle"));
        }
        let host = self.host;
        let resolve =
            |paths: Vec<&str>| paths.iter().map(|path| include.resolve(path, host)).collect::<Checked<Vec<_>>>();
        let paths = resolve(if include.is_map() { include.texts("path")? } else { vec![include.text()?] })?;
        let first = paths.first().ok_or_else(|| include.message("path is missing"))?;
        let directory = resolve(include.texts("project_directory")?)?.pop().unwrap_or_else(|| parent(first));
        let variables = self.variables(include, &directory, &resolve(include.texts("env_file")?)?)?;
        let mut all = YamlNode::default();
        for path in &paths {
            let file =
                ComposeFile { name: self.shown(path), directory: directory.clone(), variables: variables.clone() };
            let text = self.read(include, path)?;
            merge::merge(&mut all, self.resolved(&text, &Rc::new(file), depth + 1)?);
        }
        Ok(all)
    }
}

fn services(root: &mut YamlNode) -> impl Iterator<Item = &mut YamlNode> {
    let sections = root.children_mut().into_iter().flatten();
    sections.filter(|section| &*section.key == "services").filter_map(YamlNode::children_mut).flatten()
}

fn parent(path: &Path) -> PathBuf {
    path.parent().unwrap_or(path).to_owned()
}
