//! Limits and reservations of a container.

use serde_json::json;

use super::Pod;
use crate::{Checked, tree::YamlNode};

pub(super) fn add(pod: &mut Pod, service: &YamlNode) -> Checked {
    let amount = |keys: &[&str], parse: fn(&YamlNode) -> Checked<u64>| {
        let amounts = keys.iter().filter_map(|key| service.get(key)).map(parse).collect::<Checked<Vec<_>>>()?;
        // Zero means no limit.
        Ok(amounts.into_iter().find(|amount| *amount > 0))
    };
    let cpu = |keys| Ok(amount(keys, millicores)?.map(|milli| format!("{milli}m")));
    let memory = |keys| Ok(amount(keys, |it| bytes(it, it.text()?))?.map(quantity));
    let amounts = [
        ("cpu", cpu(&["deploy.resources.limits.cpus", "cpus"])?, cpu(&["deploy.resources.reservations.cpus"])?),
        (
            "memory",
            memory(&["deploy.resources.limits.memory", "mem_limit"])?,
            memory(&["deploy.resources.reservations.memory", "mem_reservation"])?,
        ),
    ];
    for (name, limit, request) in amounts.into_iter().filter(|(_, limit, request)| limit.is_some() || request.is_some())
    {
        // Without a request, all of the limit would be reserved.
        pod.container["resources"]["requests"][name] = json!(request.as_deref().unwrap_or("0"));
        if let Some(limit) = limit {
            pod.container["resources"]["limits"][name] = json!(limit);
        }
    }
    Ok(())
}

fn millicores(setting: &YamlNode) -> Checked<u64> {
    let cores = setting.text()?.parse::<f64>().ok().filter(|cores| cores.is_finite() && *cores >= 0.0);
    Ok((cores.ok_or_else(|| setting.expected("a number of CPUs such as 0.5"))? * 1000.0).round() as u64)
}

/// Docker's units are powers of 1024, however they are spelt.
pub(super) fn bytes(at: &YamlNode, text: &str) -> Checked<u64> {
    let text = text.to_ascii_lowercase();
    let (number, unit) = text.split_at(text.find(|it: char| !it.is_ascii_digit() && it != '.').unwrap_or(text.len()));
    let unit = unit.trim_start().trim_end_matches('b').trim_end_matches('i');
    match (number.parse::<f64>(), ["", "k", "m", "g", "t"].iter().position(|known| *known == unit)) {
        (Ok(number), Some(power)) => Ok((number * (1_u64 << (10 * power)) as f64) as u64),
        _ => Err(at.expected("a size such as 512m or 1.5g")),
    }
}

pub(super) fn quantity(bytes: u64) -> String {
    let unit = [(30, "Gi"), (20, "Mi"), (10, "Ki")].into_iter().find(|(bits, _)| bytes.trailing_zeros() >= *bits);
    unit.map_or(bytes.to_string(), |(bits, unit)| format!("{}{unit}", bytes >> bits))
}
