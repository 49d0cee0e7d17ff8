//! Reads the `env_file` and `label_file` of services.
//!
//! Many services usually share one file, so it is parsed once. Its values may refer to a service's own variables and to
//! its earlier files, so a service reuses the result only if those are the same.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    rc::Rc,
};

use crate::{
    Checked, ComposeHost, ComposeMessage, EnvFileUse, env_file_entries,
    load::{budget::ExpansionBudget, read_named, variables::DotEnv},
    tree::YamlNode,
};

/// The last result for each file.
#[derive(Default)]
pub(super) struct EnvFileReader(RefCell<BTreeMap<FileEntry, Rc<ServiceEnvFile>>>);

/// One `env_file` or `label_file` of a service.
pub(super) struct ServiceEnvFile {
    pub path: PathBuf,
    pub values: BTreeMap<String, String>,
    /// The variables from outside the service's files that its values refer to.
    pub references: BTreeMap<String, Option<String>>,
    pub warnings: Vec<ComposeMessage>,
    n_bytes: usize,
    /// The service's file before this one.
    previous: Option<Rc<ServiceEnvFile>>,
    /// What the service has supplied for each variable that the file refers to.
    lookups: BTreeMap<String, Option<String>>,
}

/// A file as a service lists it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct FileEntry {
    path: PathBuf,
    name: String,
    has_variables: bool,
    is_required: bool,
    is_raw: bool,
}

impl EnvFileReader {
    /// Returns the files that a service lists under `key`, in order.
    pub fn read(&self, service: &YamlNode, key: &str, host: &dyn ComposeHost) -> Checked<Vec<Rc<ServiceEnvFile>>> {
        let mut budget = ExpansionBudget::default();

        let mut files: Vec<Rc<ServiceEnvFile>> = Vec::new();
        for item in service.items(key)? {
            let name = item.short_or("path")?.text()?;
            let entry = FileEntry {
                path: item.resolve(name, host)?,
                name: name.to_owned(),
                has_variables: key == "env_file",
                is_required: item.flag("required", true)?,
                is_raw: item.choice("format", &["raw"])?.is_some(),
            };
            let lookup = |name: &str| item.file.variable(name, host).or_else(|| written_value(service, name));

            let known = self.0.borrow().get(&entry).cloned().filter(|known| {
                known.previous.as_ref().map(Rc::as_ptr) == files.last().map(Rc::as_ptr)
                    && known.lookups.iter().all(|(name, value)| lookup(name) == *value)
            });
            let file = match known {
                Some(known) => known,
                None => Rc::new(entry.parse(item, &files, &lookup, host)?),
            };
            budget.charge(file.n_bytes).map_err(|why| item.message(why))?;

            self.0.borrow_mut().insert(entry, file.clone());
            files.push(file);
        }
        Ok(files)
    }
}

impl FileEntry {
    fn parse(
        &self,
        item: &YamlNode,
        earlier_files: &[Rc<ServiceEnvFile>],
        lookup: &dyn Fn(&str) -> Option<String>,
        host: &dyn ComposeHost,
    ) -> Checked<ServiceEnvFile> {
        let usage = self.has_variables.then_some(EnvFileUse::Service);
        let text = read_named(item, &self.path, self.is_required, usage, host)?;
        let stored = if self.has_variables { host.stored_variables(&self.path) } else { BTreeMap::new() };

        let mut earlier = BTreeMap::new();
        for file in earlier_files {
            earlier.extend(file.values.clone());
        }

        let lookups = RefCell::new(BTreeMap::new());
        let mut values = earlier.clone();
        let file = DotEnv { name: &self.name, text: &text, is_raw: self.is_raw };
        let warnings = file.read_into(&mut values, &|name| {
            let value = lookup(name);
            lookups.borrow_mut().insert(name.to_owned(), value.clone());
            stored.get(name).cloned().or(value)
        })?;
        let lookups = lookups.into_inner();

        let mut references = BTreeMap::new();
        for (name, value) in &lookups {
            let value = stored.get(name).or(value.as_ref());
            if value.is_some() || !values.contains_key(name) {
                references.insert(name.clone(), value.cloned());
            }
        }

        let own: BTreeSet<String> = env_file_entries(&text).into_iter().map(|(name, _)| name).collect();
        values.retain(|name, value| own.contains(name) || earlier.get(name) != Some(&*value));
        values.extend(stored);

        Ok(ServiceEnvFile {
            path: self.path.clone(),
            n_bytes: text.len().max(values.values().map(String::len).sum()),
            values,
            references,
            warnings,
            previous: earlier_files.last().cloned(),
            lookups,
        })
    }
}

fn written_value(service: &YamlNode, name: &str) -> Option<String> {
    let variable = service.peek("environment")?.peek(name).filter(|variable| !variable.is_null())?;
    variable.text().ok().map(str::to_owned)
}
