//! What a container runs: its image, command, init process and hooks.

use copepod_api::compose::lifecycle::INIT_ANNOTATION;
use serde_json::{Value, json};

use super::{
    Pod, Project, dns_label, grace_period, health, replacement, ulimits,
    words::{CommandWord, split},
};
use crate::{
    Checked,
    tree::{YamlNode, YamlValue},
};

pub(super) fn begin(project: &mut Project, pod: &mut Pod, service: &YamlNode) -> Checked {
    let mut container = image(project, service)?;
    container["name"] = json!(dns_label(&service.key));
    let (mut entrypoint, mut command) = (words(project, service, "entrypoint")?, words(project, service, "command")?);
    if has_empty_entrypoint(service)? {
        entrypoint = std::mem::take(&mut command);
    }
    for (field, words) in [("command", entrypoint), ("args", command)].into_iter().filter(|(_, it)| !it.is_empty()) {
        container[field] = words.iter().map(|word| pod.secret_values.argument(word)).collect();
    }
    if let Some(directory) = service.text_at("working_dir")? {
        container["workingDir"] = json!(directory);
    }
    for (key, field) in [("tty", "tty"), ("stdin_open", "stdin")] {
        if service.flag(key, false)? {
            container[field] = json!(true);
        }
    }
    if let Some(probe) = health::probe(project, pod, service)? {
        container["readinessProbe"] = probe;
    }
    add_init(project, pod, service)?;
    ulimits::add(project, pod, service)?;
    for (key, field) in [("post_start", "postStart"), ("pre_stop", "preStop")] {
        match service.items(key)? {
            [] => (),
            [hook] => {
                let words = words(project, hook, "command")?;
                let command = pod.secret_values.exec_command(project, hook, &words);
                container["lifecycle"][field] = json!({"exec": {"command": command}});
            }
            [_, second, ..] => {
                return Err(second
                    .message("a container supports only one hook of this type; combine the commands with `sh -c`"));
            }
        }
    }
    if let Some(signal) = service.text_at("stop_signal")? {
        container["lifecycle"]["stopSignal"] = json!(format!("SIG{}", signal.to_uppercase().trim_start_matches("SIG")));
        pod.spec["os"] = json!({"name": "linux"});
    }
    grace_period::add(pod, service)?;
    pod.container = container;
    Ok(())
}

/// An empty entrypoint removes that of the image.
pub(super) fn has_empty_entrypoint(service: &YamlNode) -> Checked<bool> {
    Ok(service.get("entrypoint").is_some() && service.texts("entrypoint")?.iter().all(|word| word.trim().is_empty()))
}

fn image(project: &mut Project, service: &YamlNode) -> Checked<Value> {
    let policy = match service.text_at("pull_policy")? {
        None | Some("missing" | "if_not_present") => "IfNotPresent",
        Some("never" | "build") => "Never",
        Some("always" | "refresh" | "daily" | "weekly") => "Always",
        Some(period) if period.starts_with("every_") => "Always",
        Some(_) => return Err(service.require("pull_policy")?.expected("always, never or missing")),
    };
    let (image, policy) = match (service.text_at("image")?, service.get("build")) {
        (Some(image), _) => (image.to_owned(), policy),
        // The name that `docker compose build` gives. What a registry has under it is something else.
        (None, Some(_)) => (project.image_of(service), "Never"),
        (None, None) => return Err(service.message("image is missing")),
    };
    if !image.bytes().all(|byte| byte.is_ascii_graphic()) || image.ends_with(':') || image.starts_with('/') {
        return Err(service.require("image")?.expected("an image name"));
    }
    super::build::add(project, service, &image)?;
    Ok(json!({"image": image, "imagePullPolicy": policy}))
}

fn add_init(project: &mut Project, pod: &mut Pod, service: &YamlNode) -> Checked {
    if service.flag("init", false)?
        && replacement::takes_effect(project, service, service.require("init")?, "this setting")
    {
        pod.annotate(INIT_ANNOTATION, &dns_label(&service.key));
    }
    Ok(())
}

fn words<'a>(project: &mut Project, parent: &'a YamlNode, key: &str) -> Checked<Vec<CommandWord<'a>>> {
    match parent.get(key) {
        Some(it @ YamlNode { value: YamlValue::Text(line), .. }) => {
            if let Some(space) = line.chars().find(|letter| letter.is_whitespace() && !letter.is_ascii()) {
                let code = u32::from(space);
                project.warn(
                    it,
                    format!(
                        "U+{code:04X} looks like a space but does not separate arguments; replace it with a normal \
                         space"
                    ),
                );
            }
            split(it)
        }
        _ => parent.items(key)?.iter().map(CommandWord::of).collect(),
    }
}
