//! Reports the image of each service and what its build puts into it, so that a client can compare two namespaces.

use std::collections::{BTreeMap, BTreeSet};

use super::{enabled_services, image_of, service_variables::env_file_key};
use crate::{
    Checked, ComposeHost, ComposeMessage, ComposeProject,
    load::{self, ComposeModel, placeholders::PlaceholderHost},
    tree::YamlNode,
};

/// The image of each enabled service, by the service's name.
pub type ImagesByService = BTreeMap<String, ServiceImage>;

#[derive(Clone, Debug, Default)]
pub struct ServiceImage {
    pub image: String,
    /// The values that decide the result of its build, including those of the builds in its `additional_contexts`.
    /// They may be secret. This is `None` for a service without `build`.
    pub build: Option<BTreeMap<BuildInput, String>>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BuildInput {
    pub service: String,
    /// The name of a build argument, or a key such as `build.target`.
    pub name: String,
    pub is_argument: bool,
}

/// Resolves the images of a project without converting it.
pub fn service_images(project: &ComposeProject, host: &dyn ComposeHost) -> Result<ImagesByService, ComposeMessage> {
    let model = load::load(project, host)?;

    let mut all = BTreeMap::new();
    for service in enabled_services(&model)? {
        let mut reader = InputReader { project, model: &model, host, seen: BTreeSet::new(), inputs: BTreeMap::new() };
        reader.read(service)?;

        let build = service.peek("build").map(|_| reader.inputs);
        all.insert(service.key.to_string(), ServiceImage { image: image_of(&model, service), build });
    }
    Ok(all)
}

/// Returns the services that have a `build` and no `image`, for a project whose stored variables are not known yet.
/// There are none if the files cannot be read without those.
pub fn services_without_image(project: &ComposeProject, host: &dyn ComposeHost) -> Vec<String> {
    let Ok(model) = load::load(project, &PlaceholderHost::new(host)) else { return Vec::new() };

    let mut services = enabled_services(&model).unwrap_or_default();
    services.retain(|service| service.peek("build").is_some() && service.peek("image").is_none());
    services.iter().map(|service| service.key.to_string()).collect()
}

struct InputReader<'a> {
    project: &'a ComposeProject<'a>,
    model: &'a ComposeModel,
    host: &'a dyn ComposeHost,
    seen: BTreeSet<String>,
    inputs: BTreeMap<BuildInput, String>,
}

impl<'a> InputReader<'a> {
    /// Labels, caches and secrets are left out, because they do not change what an image does.
    fn read(&mut self, service: &'a YamlNode) -> Checked {
        let Some(build) = service.peek("build") else { return Ok(()) };
        if !self.seen.insert(service.key.to_string()) {
            return Ok(());
        }

        for (name, value) in super::build::values(self.host, build, "args")? {
            self.inputs.insert(BuildInput { service: service.key.to_string(), name, is_argument: true }, value);
        }

        let context = self.place(build.get("context").unwrap_or(build), build.text_at("context")?.unwrap_or("."))?;
        self.add_setting(service, "build.context", context);
        for key in ["build.dockerfile", "build.dockerfile_inline", "build.target", "platform"] {
            if let Some(value) = service.text_at(key)? {
                self.add_setting(service, key, value.to_owned());
            }
        }

        for entry in build.entries("additional_contexts")? {
            let services = self.model.root.peek("services");
            let source = match entry.text()?.strip_prefix("service:").and_then(|name| services?.peek(name)) {
                Some(base) => self.read(base).map(|()| format!("service:{}", base.key))?,
                None => self.place(entry, entry.text()?)?,
            };
            self.add_setting(service, &format!("build.additional_contexts.{}", entry.key), source);
        }
        Ok(())
    }

    fn add_setting(&mut self, service: &YamlNode, name: &str, value: String) {
        let input = BuildInput { service: service.key.to_string(), name: name.to_owned(), is_argument: false };
        self.inputs.insert(input, value);
    }

    /// Returns a URL as it is, and a path in the form that it has in every checkout.
    fn place(&self, at: &YamlNode, text: &str) -> Checked<String> {
        if super::build::is_url(text) {
            return Ok(text.to_owned());
        }
        Ok(env_file_key(&self.project.directory, &at.resolve(text, self.host)?))
    }
}
