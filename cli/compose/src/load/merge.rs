//! Lays one file over another, or a service over the one that it extends.

use std::collections::BTreeMap;

use crate::{
    Checked,
    tree::{MergeTag, YamlNode, YamlValue},
};

/// Mappings that may be written as lists of `NAME=value`, or of names.
const MAPPINGS: &[&str] =
    &["additional_contexts", "annotations", "args", "depends_on", "environment", "labels", "networks", "sysctls"];

/// Lists that may be written as their one item.
const LISTS: &[&str] = &["dns", "dns_search", "env_file", "label_file", "tmpfs"];

/// Lists that make sense only as a whole.
const COMMANDS: &[&str] = &["command", "entrypoint", "test"];

/// Gives the keys of a service one form each, so that they can be merged.
pub fn normalize(service: &mut YamlNode) -> Checked {
    for setting in service.children_mut().into_iter().flatten() {
        let key = &*setting.key;
        match &setting.value {
            YamlValue::List(items) if MAPPINGS.contains(&key) => {
                let mut entries = BTreeMap::new();
                for item in items {
                    let text = item.text().map_err(|_| item.expected("NAME=value or a name"))?;
                    let (name, value) = match text.split_once('=') {
                        Some((name, value)) => (name, YamlValue::Text(value.into())),
                        None => (text, YamlValue::Null),
                    };
                    entries.insert(name, item.with(name, value));
                }
                setting.value = YamlValue::Map(entries.into_values().collect());
            }
            YamlValue::Text(_) if LISTS.contains(&key) => setting.value = YamlValue::List(vec![setting.clone()]),
            YamlValue::Map(hosts) if key == "extra_hosts" => {
                let mut items = Vec::new();
                for host in hosts {
                    for address in if host.children().is_empty() { std::slice::from_ref(host) } else { host.children() }
                    {
                        items.push(
                            address.with(key, YamlValue::Text(format!("{}={}", host.key, address.text()?).into())),
                        );
                    }
                }
                setting.value = YamlValue::List(items);
            }
            YamlValue::Text(_) if key == "build" => {
                setting.value = YamlValue::Map(vec![setting.with("context", setting.value.clone())]);
            }
            YamlValue::Map(_) if key == "deploy" || key == "build" => normalize(setting)?,
            _ => (),
        }
    }
    Ok(())
}

pub fn merge(base: &mut YamlNode, mut over: YamlNode) {
    if over.merge != MergeTag::Merge || base.merge == MergeTag::Reset {
        return *base = over;
    }
    let is_command = COMMANDS.contains(&&*over.key);
    match (&mut base.value, &mut over.value) {
        (YamlValue::Map(entries), YamlValue::Map(more)) => {
            for entry in more.drain(..) {
                match entries.iter_mut().find(|known| known.key == entry.key) {
                    Some(known) => merge(known, entry),
                    None => entries.push(entry),
                }
            }
        }
        (YamlValue::List(items), YamlValue::List(more)) if !is_command => {
            let replaced: Vec<String> = more.iter().filter_map(|item| identity(&over.key, item)).collect();
            items.retain(|item| identity(&over.key, item).is_none_or(|it| !replaced.contains(&it)));
            items.append(more);
        }
        (YamlValue::Map(_) | YamlValue::List(_), YamlValue::Null) if !is_command => (),
        _ => *base = over,
    }
}

/// What two items of a list must not share: mostly their text, and of mounts the path in the container.
fn identity(list: &str, item: &YamlNode) -> Option<String> {
    let text = match list {
        "volumes" if !item.is_map() => item.text().ok()?.split(':').take(2).last()?,
        "devices" if !item.is_map() => item.text().ok()?.rsplit(':').find(|part| part.contains('/'))?,
        "volumes" | "devices" | "configs" | "secrets" => {
            item.peek("target").or(item.peek("source")).unwrap_or(item).text().ok()?
        }
        _ => item.text().ok()?,
    };
    Some(text.trim_end_matches('/').to_owned())
}

/// Removes what has the tag `!reset`, once all files are merged.
pub fn remove_reset(setting: &mut YamlNode) {
    if let Some(children) = setting.children_mut() {
        children.retain(|child| child.merge != MergeTag::Reset);
        children.iter_mut().for_each(remove_reset);
    }
}
