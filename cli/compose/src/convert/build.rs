//! `build`: the arguments that Docker, Podman and Buildah all take.

use std::path::Path;

use copepod_api::pushed_images;

use super::{Project, placement};
use crate::{Checked, ComposeBuild, tree::YamlNode};

pub(super) fn add(project: &mut Project, service: &YamlNode, image: &str) -> Checked {
    let Some(build) = service.get("build") else { return Ok(()) };
    if !project.options.builds {
        build.dismiss();
        let pushed = pushed_images::key_of("", image).and_then(|key| project.live("PushedImage", key.name()));
        if pushed.is_none() {
            project.steps.unpushed_images.insert(image.to_owned());
        }
        return Ok(());
    }
    let host = project.host;
    let place = |at: &YamlNode, text: &str| match text.contains("://") || text.starts_with("git@") {
        true => Ok(text.to_owned()),
        false => at.resolve(text, host).map(|path| path.display().to_string()),
    };
    let context = place(build.get("context").unwrap_or(build), build.text_at("context")?.unwrap_or("."))?;
    let mut arguments = Vec::new();
    let input = build.text_at("dockerfile_inline")?.map(str::to_owned);
    match (build.text_at("dockerfile")?, &input) {
        (Some(_), Some(_)) => return Err(build.message("dockerfile and dockerfile_inline exclude each other")),
        (Some(file), None) if Path::new(&context).has_root() && !Path::new(file).has_root() => {
            arguments.push(format!("--file={context}/{file}"));
        }
        (Some(file), None) => arguments.push(format!("--file={file}")),
        (None, Some(_)) => arguments.push("--file=-".to_owned()),
        (None, None) => (),
    }
    for (key, flag) in [("args", "build-arg"), ("labels", "label")] {
        for entry in build.entries(key)? {
            let value =
                if entry.is_null() { entry.file.variable(&entry.key, host) } else { Some(entry.text()?.into()) };
            arguments.extend(value.map(|value| format!("--{flag}={}={value}", entry.key)));
        }
    }
    for entry in build.entries("additional_contexts")? {
        if entry.text()?.starts_with("service:") {
            return Err(entry.message(
                "another service cannot be a context; write `FROM` with that service's `image` in the Dockerfile, and \
                 put that service first, because images are built in the order of the file",
            ));
        }
        arguments.push(format!("--build-context={}={}", entry.key, place(entry, entry.text()?)?));
    }
    for key in ["target", "network"] {
        arguments.extend(build.text_at(key)?.map(|value| format!("--{key}={value}")));
    }
    for (key, flag) in [("no_cache", "--no-cache"), ("pull", "--pull")] {
        arguments.extend(build.flag(key, false)?.then(|| flag.to_owned()));
    }
    arguments.extend(build.texts("ssh")?.iter().map(|agent| format!("--ssh={agent}")));
    for item in build.items("secrets")? {
        let name = item.short_or("source")?.text()?;
        let (id, secret) = (item.text_at("target")?.unwrap_or(name), project.definition("secrets", name, item)?);
        arguments.push(match (secret.get("file"), secret.text_at("environment")?) {
            (Some(file), _) => format!("--secret=id={id},src={}", place(file, file.text()?)?),
            (None, Some(variable)) => format!("--secret=id={id},env={variable}"),
            (None, None) => return Err(secret.message("a secret for a build requires file or environment")),
        });
    }
    arguments.extend(["--".to_owned(), context]);
    let architecture = placement::architecture(service)?.map(str::to_owned);
    let wanted = ComposeBuild { image: image.to_owned(), arguments, input, architecture };
    match project.steps.builds.iter().find(|other| other.image == image) {
        Some(other) if *other != wanted => {
            return Err(build.message(format!("another service builds {image} differently")));
        }
        Some(_) => (),
        None => project.steps.builds.push(wanted),
    }
    Ok(())
}
