//! What a container runs: its image, command, health check and hooks.

use serde_json::{Value, json};

use super::{
    Pod, Project, dns_label,
    words::{CommandWord, split},
};
use crate::{
    Checked,
    tree::{YamlNode, YamlValue},
};

/// Docker's defaults.
const CHECK_SECONDS: u64 = 30;
const CHECK_RETRIES: u32 = 3;
const GRACE_SECONDS: u64 = 10;

pub(super) struct ComposeHealthCheck<'a> {
    command: Vec<CommandWord<'a>>,
    interval_seconds: u64,
    timeout_seconds: u64,
    retries: u32,
}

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
    if let Some(check) = probe(service)? {
        let command = pod.secret_values.exec_command(project, service.require("healthcheck")?, &check.command);
        container["readinessProbe"] = json!({
            "exec": {"command": command}, "periodSeconds": check.interval_seconds,
            "timeoutSeconds": check.timeout_seconds, "failureThreshold": check.retries,
        });
    }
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
    let grace = &mut pod.spec["terminationGracePeriodSeconds"];
    *grace = json!(service.seconds_at("stop_grace_period")?.or(Some(GRACE_SECONDS)).max(grace.as_u64()));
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
        (None, Some(_)) => (format!("{}-{}", project.model.name, service.key.to_lowercase()), "Never"),
        (None, None) => return Err(service.message("image is missing")),
    };
    if !image.bytes().all(|byte| byte.is_ascii_graphic()) || image.ends_with(':') || image.starts_with('/') {
        return Err(service.require("image")?.expected("an image name"));
    }
    super::build::add(project, service, &image)?;
    Ok(json!({"image": image, "imagePullPolicy": policy}))
}

/// After how many seconds Docker calls a container unhealthy that never passes its check.
pub(super) fn unhealthy_after(service: &YamlNode) -> Checked<Option<u64>> {
    // The port of a host name is probed instead.
    let of_port =
        service.peek("x-copepod").and_then(|it| it.peek("host")).map(|_| CHECK_SECONDS * u64::from(CHECK_RETRIES));
    let Some(check) = probe(service)? else { return Ok(of_port) };
    let start_period = service.seconds_at("healthcheck.start_period")?.unwrap_or(0);
    Ok(Some(start_period.saturating_add(check.interval_seconds.saturating_mul(check.retries.into()))))
}

/// A readiness probe and no liveness probe, as Compose does not restart unhealthy containers.
pub(super) fn probe(service: &YamlNode) -> Checked<Option<ComposeHealthCheck<'_>>> {
    let Some(check) = service.get("healthcheck") else { return Ok(None) };
    let test = check.texts("test")?;
    if check.flag("disable", false)? || test.first() == Some(&"NONE") {
        check.dismiss();
        return Ok(None);
    }
    let Some(written) = check.get("test") else { return Ok(None) };
    let items = check.items("test")?;
    let (shell, arguments): (&[&str], _) = match test[..] {
        [_] if written.children().is_empty() => (&["/bin/sh", "-c"], items),
        ["CMD-SHELL", _, ..] => (&["/bin/sh", "-c"], &items[1..]),
        ["CMD", _, ..] => (&[], &items[1..]),
        _ => return Err(written.message("the list must be NONE, or CMD or CMD-SHELL followed by the command")),
    };
    let mut command: Vec<_> = shell.iter().copied().map(CommandWord::literal).collect();
    for argument in arguments {
        command.push(CommandWord::of(argument)?);
    }

    // A container that has never passed is asked often, and its failures have no effect: as in a start period.
    check.seconds_at("start_period")?;
    check.seconds_at("start_interval")?;
    let seconds = |key| Ok(check.seconds_at(key)?.filter(|seconds| *seconds > 0).unwrap_or(CHECK_SECONDS));
    Ok(Some(ComposeHealthCheck {
        command,
        interval_seconds: seconds("interval")?,
        timeout_seconds: seconds("timeout")?,
        retries: check.number_at("retries")?.filter(|retries| *retries > 0).unwrap_or(CHECK_RETRIES),
    }))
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
