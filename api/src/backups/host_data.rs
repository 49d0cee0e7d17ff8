//! The data that Compose services keep in paths of their nodes, which backups save like PVCs.
//!
//! No object stands for such a path, so it is derived from the workloads. Its node is that of the service's pods. A
//! service without pods, such as a stopped one, has it on the node that its project has recorded, or else on any node that
//! its constraints allow. Only that node can tell whether the path is a directory, a socket or a link to `/proc`.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Component, Path},
};

use k8s_openapi::api::core::v1::NodeSelectorTerm;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use sha2::{Digest, Sha256};

use super::ClaimSelector;
use crate::{
    Resource,
    compose::{
        HOST_PATHS_SUFFIX, PROJECT_LABEL, SERVICE_LABEL, data_paths, is_data_path,
        machine::{MachineTie, is_interchangeable, keys_overlap},
        networks::ENFORCED_LEVEL_LABEL,
        pod_template,
    },
    hex,
    json::{find_text, list_at, text, text_at},
    pod::node_affinity::matches_node_selector_term,
    resource::{CONFIG_MAPS, CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, NAMESPACES, NODES, PODS, STATEFUL_SETS},
};

/// On a BackupSchedule: `"true"` if it saves host paths, and `"false"` if it does not. Without it, nobody has chosen. It
/// is not in the spec, because clients of 0.5.0 would drop it there, which breaks the seal.
pub const HOST_PATHS_ANNOTATION: &str = "copepod.io/host-paths";

/// On a pod of a Compose service: the names of the `hostPath` volumes that need no backup, with commas.
pub const NO_BACKUP_ANNOTATION: &str = "compose.copepod.io/no-backup";

/// On `RESTORES_NAMESPACE`: a `NAMESPACE:PATH` on each line, for the host paths that the restored backup has. While such
/// a path is missing or empty, its pods wait for the restore.
pub const AWAITED_PATHS_ANNOTATION: &str = "copepod.io/awaited-host-paths";

/// The kinds that a Compose service can be.
pub const SERVICE_KINDS: [Resource; 5] = [DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS, CRON_JOBS, JOBS];

/// Paths that belong to the operating system or a container engine, although a path below one may have data.
const SYSTEM_PARENTS: &str = "/etc /usr /usr/local /usr/share /var /var/cache /var/lib /var/lib/docker \
    /var/lib/docker/volumes /var/tmp";

/// Paths that belong to them with everything below.
const SYSTEM_TREES: &str = "/bin /boot /etc/gshadow /etc/hostname /etc/hosts /etc/os-release /etc/resolv.conf \
    /etc/shadow /lib /lib64 /sbin /tmp/.X11-unix /usr/bin /usr/lib /usr/lib64 /usr/sbin /var/lib/containerd \
    /var/lib/docker/containers /var/lib/kubelet";

/// How much of a path its name in a backup shows. The name must be a valid value in a label selector.
const NAME_PATH_MAX: usize = 48;

/// Lists the objects of a resource, in one namespace or in all.
pub type ObjectLister<'a, E> = &'a dyn Fn(&Resource, Option<&str>) -> Result<Vec<Value>, E>;

/// One path of one node that services of a namespace write to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct HostData {
    pub namespace: String,
    /// Empty if no node can run its services.
    pub node: String,
    pub path: String,
    /// Whether its node has found a regular file there.
    pub is_file: bool,
    /// The project and the name of each service.
    pub services: BTreeSet<(String, String)>,
    /// The PVCs that those services mount.
    pub claims: BTreeSet<String>,
}

impl HostData {
    /// Returns those of a pod or pod template that backups save, as they would be on `node`.
    pub fn of_pod(pod: &Value, namespace: &str, node: &str) -> Vec<HostData> {
        let labels = &pod["metadata"]["labels"];
        let service = (text(&labels[PROJECT_LABEL]).to_owned(), text(&labels[SERVICE_LABEL]).to_owned());
        let volumes = list_at(pod, "spec.volumes");
        let claims = volumes.iter().filter_map(|volume| find_text(volume, "persistentVolumeClaim.claimName"));
        let claims: BTreeSet<String> = claims.map(str::to_owned).collect();

        let exempt = text(&pod["metadata"]["annotations"][NO_BACKUP_ANNOTATION]);
        let is_exempt = |path: &str| {
            let mut of_path = volumes.iter().filter(|volume| text_at(volume, "hostPath.path") == path);
            of_path.any(|volume| exempt.split(',').any(|name| volume["name"] == name))
        };

        let paths = data_paths(pod).into_iter().filter(|path| !is_exempt(path));
        let paths = paths.filter_map(normalized).filter(|path| may_be_saved(path));
        let data = |path| HostData {
            namespace: namespace.to_owned(),
            node: node.to_owned(),
            path,
            is_file: false,
            services: BTreeSet::from([service.clone()]),
            claims: claims.clone(),
        };
        paths.map(data).collect()
    }

    /// Returns all of a cluster, sorted by namespace, node and path.
    pub fn of_cluster<E>(list: ObjectLister<'_, E>) -> Result<Vec<HostData>, E> {
        let mut templates = BTreeMap::<String, Vec<Value>>::new();
        for resource in SERVICE_KINDS {
            // The Jobs of a CronJob may have an earlier template.
            let is_run =
                |job: &Value| list_at(job, "metadata.ownerReferences").iter().any(|it| it["kind"] == "CronJob");
            for workload in list(&resource, None)?.iter().filter(|workload| !is_run(workload)) {
                let (namespace, template) = (text_at(workload, "metadata.namespace"), pod_template(workload));
                if !HostData::of_pod(template, namespace, "").is_empty() {
                    templates.entry(namespace.to_owned()).or_default().push(template.clone());
                }
            }
        }
        if templates.is_empty() {
            return Ok(Vec::new());
        }

        // Pod Security refuses only pods, so a template must not make a backup read what its pods may not mount.
        for namespace in list(&NAMESPACES, None)? {
            if namespace["metadata"]["labels"].get(ENFORCED_LEVEL_LABEL).is_some_and(|level| level != "privileged") {
                templates.remove(text_at(&namespace, "metadata.name"));
            }
        }

        let nodes = list(&NODES, None)?;
        let mut found = BTreeMap::<(String, String, String), HostData>::new();
        for (namespace, templates) in &templates {
            let pods = list(&PODS, Some(namespace))?;
            let mut records = None;
            for template in templates {
                for data in HostData::of_pod(template, namespace, "") {
                    let mut places = data.nodes_of_pods(&pods);
                    if places.is_empty() {
                        if records.is_none() {
                            records = Some(list(&CONFIG_MAPS, Some(namespace))?);
                        }
                        places = data.nodes_without_pods(template, records.as_deref().unwrap_or_default(), &nodes);
                    }

                    for node in places {
                        let key = (namespace.clone(), node.clone(), data.path.clone());
                        found.entry(key).or_insert_with(|| HostData { node, ..data.clone() }).add_users_of(&data);
                    }
                }
            }
        }
        Ok(found.into_values().collect())
    }

    /// Returns its name in backups, such as `host_srv_media_3fa9c1`. No PVC has an underscore in its name.
    pub fn name(&self) -> String {
        let readable = self.path.replace(|letter: char| !letter.is_ascii_alphanumeric(), "_");
        format!("host{}_{}", &readable[..readable.len().min(NAME_PATH_MAX)], &self.uid()[..6])
    }

    /// Returns what stands for the UID of a PVC.
    pub fn uid(&self) -> String {
        hex(&Sha256::digest(format!("{}/{}:{}", self.namespace, self.node, self.path))[..16])
    }

    /// Returns the labels by which `--volumes` selects it.
    pub fn labels(&self) -> BTreeMap<String, String> {
        self.services.first().map(|(project, _)| (PROJECT_LABEL.to_owned(), project.clone())).into_iter().collect()
    }

    pub fn is_selected_by(&self, selector: &ClaimSelector) -> bool {
        let labels = self.labels();
        selector.matches(&self.namespace, &self.name(), labels.iter().map(|(key, value)| (&**key, &**value)))
    }

    /// Returns whether `other` is this path or one within it, for the same namespace and node.
    pub fn contains(&self, other: &HostData) -> bool {
        self.namespace == other.namespace && self.node == other.node && Path::new(&other.path).starts_with(&self.path)
    }

    pub fn add_users_of(&mut self, other: &HostData) {
        self.services.extend(other.services.iter().cloned());
        self.claims.extend(other.claims.iter().cloned());
    }

    /// Returns its line in `AWAITED_PATHS_ANNOTATION`.
    pub fn awaited_line(&self) -> String {
        format!("{}:{}", self.namespace, self.path)
    }

    /// Returns the entries for the record of a project that send the services of this path to `target`.
    pub fn record_entries(&self, project: &str, record: &Value, target: &str) -> Map<String, Value> {
        let writers = self.services.iter().filter(|(own, _)| own == project);
        let mut keys: Vec<String> =
            writers.map(|(_, service)| MachineTie::Path(&self.path).record_key(service)).collect();

        // A service that only reads the path follows too, and so do the other ties of all these services.
        let entries = record["data"].as_object().into_iter().flatten();
        let left: Vec<&String> = entries.filter(|(_, node)| **node == self.node).map(|(key, _)| key).collect();
        let service = |key: &str| key.split('.').next().unwrap_or_default().to_owned();
        let sharing = left.iter().filter(|key| keys.iter().any(|own| keys_overlap(own, key)));
        let services: BTreeSet<String> = sharing.map(|key| service(key)).collect();
        keys.extend(left.into_iter().filter(|key| services.contains(&service(key))).cloned());

        keys.into_iter().map(|key| (key, Value::from(target))).collect()
    }

    fn nodes_of_pods(&self, pods: &[Value]) -> BTreeSet<String> {
        let mounts_it = |pod: &&Value| {
            HostData::of_pod(pod, "", "").iter().any(|own| own.path == self.path && own.services == self.services)
        };
        let nodes = pods.iter().filter(mounts_it).map(|pod| text_at(pod, "spec.nodeName"));
        nodes.filter(|node| !node.is_empty()).map(str::to_owned).collect()
    }

    fn nodes_without_pods(&self, template: &Value, config_maps: &[Value], nodes: &[Value]) -> BTreeSet<String> {
        let required = "spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms";
        let terms: Vec<NodeSelectorTerm> =
            list_at(template, required).iter().filter_map(|term| NodeSelectorTerm::deserialize(term).ok()).collect();

        // The record does not apply to a service with constraints.
        let recorded = self.services.iter().filter(|_| terms.is_empty()).find_map(|(project, service)| {
            let record = config_maps.iter().find(|it| text_at(it, "metadata.name") == record_name(project))?;
            let own = MachineTie::Path(&self.path).record_key(service);
            let mut entries = record["data"].as_object()?.iter();
            let overlapping = entries.find(|(key, _)| keys_overlap(&own, key)).map(|(_, node)| node);
            record["data"].get(&own).or(overlapping)?.as_str()
        });
        if let Some(node) = recorded {
            return BTreeSet::from([node.to_owned()]);
        }

        let is_allowed = |node: &&Value| {
            let (name, labels) = (text_at(node, "metadata.name"), &node["metadata"]["labels"]);
            terms.is_empty()
                || terms.iter().any(|term| matches_node_selector_term(term, name, |key| labels[key].as_str()))
        };
        let mut allowed: BTreeSet<String> =
            nodes.iter().filter(is_allowed).map(|node| text_at(node, "metadata.name").to_owned()).collect();
        if allowed.is_empty() {
            allowed.insert(String::new());
        }
        allowed
    }
}

impl std::fmt::Display for HostData {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "the host path {} on node {}", self.path, self.node)
    }
}

/// Returns the name of the ConfigMap in which a project records the nodes of its paths.
pub fn record_name(project: &str) -> String {
    format!("{project}{HOST_PATHS_SUFFIX}").to_lowercase()
}

/// Returns whether a schedule saves host paths, or `None` if nobody has chosen.
pub fn saves_host_paths(schedule: &Value) -> Option<bool> {
    schedule["metadata"]["annotations"][HOST_PATHS_ANNOTATION].as_str()?.parse().ok()
}

/// Returns whether a backup may read, and a restore may replace, the files at a path without links, `.` or `..`.
pub fn may_be_saved(path: &str) -> bool {
    is_data_path(path)
        && !is_interchangeable(path)
        && !SYSTEM_PARENTS.split(' ').any(|parent| parent == path)
        && !SYSTEM_TREES.split(' ').any(|tree| Path::new(path).starts_with(tree))
}

/// Returns whether a container that mounts the path `mounted` uses files of the host path `saved`.
pub fn shares_files(mounted: &str, saved: &str) -> bool {
    Path::new(mounted).starts_with(saved) || Path::new(saved).starts_with(mounted) && may_be_saved(mounted)
}

/// Returns `None` for a path that nodes refuse to mount.
fn normalized(path: &str) -> Option<String> {
    let mut names = Vec::new();
    for part in Path::new(path).components() {
        match part {
            Component::Normal(name) => names.push(name.to_str()?),
            Component::ParentDir => return None,
            _ => (),
        }
    }
    path.starts_with('/').then(|| format!("/{}", names.join("/")))
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use serde_json::json;

    use super::*;

    fn template(service: &str, paths: &[&str]) -> Value {
        let mounts = Vec::from_iter(paths.iter().map(|path| json!({"name": path})));
        let volumes = Vec::from_iter(paths.iter().map(|path| json!({"name": path, "hostPath": {"path": path}})));
        json!({
            "metadata": {"labels": {PROJECT_LABEL: "shop", SERVICE_LABEL: service}},
            "spec": {"containers": [{"volumeMounts": mounts}], "volumes": volumes},
        })
    }

    fn paths_of(pod: &Value) -> Vec<String> {
        HostData::of_pod(pod, "d", "n1").into_iter().map(|data| data.path).collect()
    }

    /// Lists `NODE:PATH` for a cluster of two nodes, with a Deployment of this template and some other objects.
    fn found(template: &Value, others: &[(Resource, Value)]) -> Vec<String> {
        let mut objects = vec![(DEPLOYMENTS, json!({"metadata": {"namespace": "d"}, "spec": {"template": template}}))];
        objects.extend(["n1", "n2"].map(|name| (NODES, json!({"metadata": {"name": name, "labels": {"host": name}}}))));
        objects.extend_from_slice(others);

        let list = |resource: &Resource, _: Option<&str>| -> Result<Vec<Value>, Infallible> {
            Ok(objects.iter().filter(|(own, _)| own == resource).map(|(_, object)| object.clone()).collect())
        };
        HostData::of_cluster(&list).unwrap().iter().map(|data| format!("{}:{}", data.node, data.path)).collect()
    }

    #[test]
    fn only_writable_paths_with_data_are_saved() {
        let system = "/ // /etc /etc/ /etc/passwd /proc /sys/fs /dev/dri /var/run/docker.sock /srv/a.sock /usr /usr/bin/git \
                      /var/lib/docker /tmp /srv/../etc";
        assert_eq!(paths_of(&template("db", &Vec::from_iter(system.split(' ')))), [""; 0]);

        let data = ["/srv/media", "/etc/letsencrypt", "/var/lib/docker/volumes/db/_data", "/home", "/library"];
        assert_eq!(paths_of(&template("db", &data)), data);
        assert_eq!(paths_of(&template("db", &["/srv//./media/"])), ["/srv/media"]);

        let mut pod = template("db", &["/read", "/cache", "/data"]);
        pod["spec"]["containers"][0]["volumeMounts"][0]["readOnly"] = json!(true);
        pod["metadata"]["annotations"] = json!({NO_BACKUP_ANNOTATION: "other,/cache"});
        assert_eq!(paths_of(&pod), ["/data"]);
    }

    #[test]
    fn a_path_is_on_the_node_of_its_pods_or_of_its_record_or_of_its_constraints() {
        let free = template("db", &["/srv/db"]);
        let mut pod = free.clone();
        pod["spec"]["nodeName"] = json!("n2");
        let record = (CONFIG_MAPS, json!({"metadata": {"name": "shop.host-paths"}, "data": {"db._srv_db": "gone"}}));

        assert_eq!(found(&free, &[(PODS, pod), record.clone()]), ["n2:/srv/db"]);
        assert_eq!(found(&free, std::slice::from_ref(&record)), ["gone:/srv/db"]);
        assert_eq!(found(&free, &[]), ["n1:/srv/db", "n2:/srv/db"]);

        for (host, expected) in [("n2", "n2:/srv/db"), ("deleted", ":/srv/db")] {
            let terms = json!([{"matchExpressions": [{"key": "host", "operator": "In", "values": [host]}]}]);
            let mut pinned = free.clone();
            pinned["spec"]["affinity"] = json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}});
            assert_eq!(found(&pinned, std::slice::from_ref(&record)), [expected]);
        }
    }

    #[test]
    fn a_namespace_that_may_not_mount_host_paths_has_none() {
        for (level, n_found) in [("baseline", 0), ("privileged", 2)] {
            let namespace = json!({"metadata": {"name": "d", "labels": {ENFORCED_LEVEL_LABEL: level}}});
            assert_eq!(found(&template("db", &["/root"]), &[(NAMESPACES, namespace)]).len(), n_found, "{level}");
        }
    }

    #[test]
    fn similar_paths_have_different_names_that_a_selector_can_list() {
        let long = "/é".repeat(90);
        let all = HostData::of_pod(&template("db", &["/srv/a_b", "/srv/a/b", &long]), "d", "n1");
        for data in &all {
            let selector = ClaimSelector::parse(&format!("metadata.name={}", data.name()), None).unwrap();
            assert_eq!(Vec::from_iter(all.iter().filter(|it| it.is_selected_by(&selector))), [data]);
        }
    }

    #[test]
    fn the_services_of_a_restored_path_follow_it() {
        let data = &HostData::of_pod(&template("db", &["/srv/db"]), "d", "n1")[0];
        let record = json!({"data": {
            "db._srv_db": "n1", "db.ports": "n1", "reader._srv_db_dumps": "n1", "other._srv_other": "n1", "far._srv_db": "n3",
        }});
        let expected = json!({"db._srv_db": "n2", "db.ports": "n2", "reader._srv_db_dumps": "n2"});

        assert_eq!(json!(data.record_entries("shop", &record, "n2")), expected);
        assert_eq!(json!(data.record_entries("shop", &Value::Null, "n2")), json!({"db._srv_db": "n2"}));
    }
}
