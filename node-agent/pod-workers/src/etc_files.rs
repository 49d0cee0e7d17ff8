//! The files that every container gets: `/etc/hosts`, `/etc/resolv.conf`, `/etc/hostname` and the termination log.

use std::{
    fs,
    io::{self, Read, Write},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use copepod_api::compose::{SERVICE_LABEL, machine::HOST_GATEWAY_ANNOTATION};
use copepod_host::{NodeInfo, pod_ref};
use copepod_interfaces::PodRef;
use copepod_pods::spec;
use k8s_openapi::api::core::v1::Pod;

/// The longest hostname that the kernel accepts, and also the longest DNS label.
const HOSTNAME_MAX: usize = 63;

/// How much of a termination message is read. That is more than is reported, so that no secret value is cut in two.
const MESSAGE_MAX_BYTES: u64 = 64 << 10;

/// Containers can write to their `/etc/hosts`, and make it of any size.
const HOSTS_READ_MAX_BYTES: u64 = 1 << 20;

/// The hostname of a pod. `zone` is the cluster's domain.
pub fn hostname(pod: &Pod, node: &str, zone: &str) -> String {
    let spec = pod.spec.as_ref();
    if let Some(name) = spec.and_then(|spec| spec.hostname_override.as_deref()).filter(|name| !name.is_empty()) {
        return name.into();
    }
    if spec::is_host_network(pod) {
        return node.into();
    }
    let name = spec.and_then(|spec| spec.hostname.as_deref()).filter(|name| !name.is_empty());
    let name = name.or(pod.metadata.name.as_deref()).unwrap_or_default();
    let short: String = name.chars().take(HOSTNAME_MAX).collect();
    let short = short.trim_end_matches(['-', '.']).to_owned();
    match domain(pod, zone) {
        Some(domain) if spec.is_some_and(|spec| spec.set_hostname_as_fqdn == Some(true)) => format!("{short}.{domain}"),
        _ => short,
    }
}

/// The DNS domain of a pod with a subdomain. A `hostnameOverride` is the whole name.
fn domain(pod: &Pod, zone: &str) -> Option<String> {
    let spec = pod.spec.as_ref().filter(|spec| spec.hostname_override.as_deref().is_none_or(str::is_empty))?;
    let subdomain = spec.subdomain.as_deref().filter(|subdomain| !subdomain.is_empty())?;
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    Some(format!("{subdomain}.{namespace}.svc.{zone}"))
}

pub fn etc_dir(node: &NodeInfo, pod: &PodRef) -> PathBuf {
    node.pod_dir(&pod.uid).join("etc")
}

/// The termination log of one run of a container.
pub fn termination_log(node: &NodeInfo, pod: &PodRef, container: &str, attempt: u32) -> PathBuf {
    etc_dir(node, pod).join(format!("termination-log.{container}.{attempt}"))
}

pub fn write(node: &NodeInfo, pod: &Pod, ips: &[String], resolv_conf: &str) -> io::Result<()> {
    let dir = etc_dir(node, &pod_ref(pod));
    fs::create_dir_all(&dir)?;
    let hostname = hostname(pod, &node.name, &node.domain);
    let mut hosts = hosts(pod, ips, &hostname, &node.domain);
    hosts.extend(host_gateway(pod, &node.host_ips));
    make(&dir.join("hosts"), &hosts, 0o644)?;
    make(&dir.join("resolv.conf"), resolv_conf, 0o644)?;
    make(&dir.join("hostname"), &format!("{hostname}\n"), 0o644)
}

/// Adds further names of the pod's addresses to its `/etc/hosts`, unless that has them.
pub fn add_own_names(node: &NodeInfo, pod: &Pod, ips: &[String], names: &[String]) -> io::Result<()> {
    let names: Vec<&str> = names.iter().map(String::as_str).filter(|name| !has_extra_host(pod, name)).collect();
    if names.is_empty() || spec::is_host_network(pod) {
        return Ok(());
    }
    let lines: String = ips.iter().map(|ip| format!("\n{ip}\t{}\n", names.join("\t"))).collect();
    let mut file = fs::File::options().read(true).append(true).open(etc_dir(node, &pod_ref(pod)).join("hosts"))?;
    let mut present = Vec::new();
    (&file).take(HOSTS_READ_MAX_BYTES).read_to_end(&mut present)?;
    if String::from_utf8_lossy(&present).contains(&lines) { Ok(()) } else { file.write_all(lines.as_bytes()) }
}

/// Writes a file with this mode, independent of the umask. An existing file keeps its blocks, which a full disk would
/// not give back.
fn make(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    let mut file = fs::File::options().write(true).create(true).truncate(false).open(path)?;
    file.set_permissions(fs::Permissions::from_mode(mode))?;
    file.write_all(text.as_bytes())?;
    file.set_len(text.len() as u64)
}

fn hosts(pod: &Pod, ips: &[String], hostname: &str, zone: &str) -> String {
    let mut text = String::new();
    if spec::is_host_network(pod) {
        text.push_str("# Kubernetes-managed hosts file (host network).\n");
        text.push_str(&fs::read_to_string("/etc/hosts").unwrap_or_default());
    } else {
        text.push_str(concat!(
            "# Kubernetes-managed hosts file.\n",
            "127.0.0.1\tlocalhost\n",
            "::1\tlocalhost ip6-localhost ip6-loopback\n",
            "fe00::0\tip6-localnet\n",
            "fe00::0\tip6-mcastprefix\n",
            "fe00::1\tip6-allnodes\n",
            "fe00::2\tip6-allrouters\n",
        ));
        let short = hostname.split('.').next().unwrap_or(hostname);
        for ip in ips.iter().filter(|_| !has_extra_host(pod, hostname)) {
            match domain(pod, zone) {
                Some(domain) => text.push_str(&format!("{ip}\t{short}.{domain}\t{short}\n")),
                None => text.push_str(&format!("{ip}\t{hostname}\n")),
            }
        }
    }
    let aliases = pod.spec.iter().flat_map(|spec| spec.host_aliases.iter().flatten());
    for (index, alias) in aliases.enumerate() {
        if index == 0 {
            text.push_str("\n# Entries added by HostAliases.\n");
        }
        text.push_str(&format!("{}\t{}\n", alias.ip, alias.hostnames.as_deref().unwrap_or_default().join("\t")));
    }
    text
}

/// Returns whether a Compose service has a name in `extra_hosts`, which Docker prefers to the container's own names.
fn has_extra_host(pod: &Pod, name: &str) -> bool {
    let is_of_service = pod.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(SERVICE_LABEL));
    let aliases = pod.spec.iter().flat_map(|spec| spec.host_aliases.iter().flatten());
    is_of_service && aliases.flat_map(|alias| alias.hostnames.iter().flatten()).any(|alias| alias == name)
}

/// Returns the entry of `/etc/hosts` for the names that a Compose service gives its node.
fn host_gateway(pod: &Pod, host_ips: &[String]) -> Option<String> {
    let listed = pod.metadata.annotations.as_ref()?.get(HOST_GATEWAY_ANNOTATION)?;
    let names: Vec<&str> = listed.split(',').filter(|name| name.bytes().all(|byte| byte.is_ascii_graphic())).collect();

    // Every pod has IPv4, but not every pod has IPv6.
    let address = host_ips.iter().find(|address| !address.contains(':')).or(host_ips.first())?;
    Some(format!("\n{address}\t{}\n", names.join("\t")))
}

/// Creates the termination log of a container.
pub fn make_termination_log(node: &NodeInfo, pod: &PodRef, container: &str, attempt: u32) -> io::Result<PathBuf> {
    let path = termination_log(node, pod, container, attempt);
    // Any user of the container may write to it.
    make(&path, "", 0o666)?;
    Ok(path)
}

pub fn termination_message(node: &NodeInfo, pod: &PodRef, container: &str, attempt: u32) -> String {
    let Ok(file) = fs::File::open(termination_log(node, pod, container, attempt)) else { return String::new() };
    let mut bytes = Vec::new();
    if file.take(MESSAGE_MAX_BYTES).read_to_end(&mut bytes).is_err() {
        return String::new();
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod(spec: serde_json::Value) -> Pod {
        serde_json::from_value(json!({"metadata": {"name": "web-0", "namespace": "d", "uid": "u"}, "spec": spec}))
            .unwrap()
    }

    #[test]
    fn a_pod_knows_its_own_name_and_its_aliases() {
        let pod = pod(
            json!({"containers": [], "subdomain": "web", "hostAliases": [{"ip": "1.2.3.4", "hostnames": ["a", "b"]}]}),
        );
        let text = hosts(&pod, &["10.0.0.5".into()], &hostname(&pod, "n1", "c.test"), "c.test");
        assert!(text.contains("10.0.0.5\tweb-0.web.d.svc.c.test\tweb-0\n"), "{text}");
        assert!(text.ends_with("# Entries added by HostAliases.\n1.2.3.4\ta\tb\n"), "{text}");
    }

    #[test]
    fn an_overridden_host_name_gets_no_domain() {
        let pod = pod(json!({"containers": [], "subdomain": "web", "hostnameOverride": "mine"}));
        let text = hosts(&pod, &["10.0.0.5".into()], &hostname(&pod, "n1", "c.test"), "c.test");
        assert!(text.contains("10.0.0.5\tmine\n"), "{text}");
    }

    #[test]
    fn host_names_are_cut_to_what_the_kernel_takes() {
        let mut pod = pod(json!({"containers": []}));
        pod.metadata.name = Some(format!("{}-{}", "a".repeat(62), "b".repeat(10)));
        assert_eq!(hostname(&pod, "n1", "c.test"), "a".repeat(62));
        pod.spec.as_mut().unwrap().host_network = Some(true);
        assert_eq!(hostname(&pod, "n1", "c.test"), "n1");
    }
}
