//! The temporary pods through which `apply` sends files to PVCs.
//!
//! Each is like a service that uses the PVC: it has its image, its user and its nodes. It mounts all PVCs that have to
//! be on the same node, because each stays where its first pod runs.

use std::collections::BTreeSet;

use copepod_api::{
    compose::{
        AWAIT_ATTACH_ANNOTATION, HOST_PATHS_SUFFIX, PROJECT_LABEL, USER_ANNOTATION_PREFIX,
        file_transfer::RECEIVER_ANNOTATION, machine::MachineTie, pod_template,
    },
    json::{list_at, text_at},
};
use serde_json::{Value, json};

use super::{Project, dns_label, push};
use crate::ComposeSeed;

/// How long the pod lives if nobody deletes it.
const LIFETIME_SECONDS: u32 = 24 * 3600;

/// A mount of a PVC, with its container and pod template.
struct ClaimUser<'a> {
    template: &'a Value,
    container: &'a Value,
    mount: &'a Value,
}

impl ClaimUser<'_> {
    fn user_annotation(&self) -> String {
        format!("{USER_ANNOTATION_PREFIX}{}", text_at(self.container, "name"))
    }

    fn user_name(&self) -> Option<&str> {
        self.template["metadata"]["annotations"][self.user_annotation()].as_str()
    }

    /// Returns whether the service specifies a user other than root.
    fn has_user(&self) -> bool {
        self.container["securityContext"]["runAsUser"].as_u64() > Some(0)
            || self.user_name().is_some_and(|name| name != "root")
    }

    /// Returns the paths in the volume over which the container mounts something else.
    fn mount_points(&self) -> Vec<String> {
        let prefix = format!("{}/", text_at(self.mount, "mountPath").trim_end_matches('/'));
        let others = list_at(self.container, "volumeMounts").iter();
        others.filter_map(|other| text_at(other, "mountPath").strip_prefix(&prefix)).map(str::to_owned).collect()
    }
}

/// Adds to each seed what depends on the services that use it. The PVCs of each group have to be on one node.
pub(super) fn complete(project: &mut Project, claim_groups: &[BTreeSet<String>]) {
    let templates: Vec<&Value> = project.objects.values().map(|made| pod_template(&made.object)).collect();

    project.steps.seeds.retain_mut(|seed| {
        let users = users_of(&templates, &seed.claim);
        // Files are given to a service that writes to all of the volume, because its access matters most.
        let main = users
            .iter()
            .min_by_key(|it| (it.mount["readOnly"] == true, it.mount["subPath"].is_string(), !it.has_user()));
        let Some(main) = main else { return false };

        let group = claim_groups.iter().find(|group| group.contains(&seed.claim));
        let is_related = |claim: &str| claim == seed.claim || group.is_some_and(|group| group.contains(claim));
        let mut neighbours = templates.clone();
        neighbours.retain(|other| claims_of(other).any(is_related));

        let tied = neighbours.iter().find(|template| !MachineTie::of(template).is_empty());
        let tied_project = tied.and_then(|template| template["metadata"]["labels"][PROJECT_LABEL].as_str());
        seed.machine_record = tied_project.map(|name| format!("{name}{HOST_PATHS_SUFFIX}"));
        seed.has_user = main.has_user();
        seed.copy_target = copy_target(&users, main);
        seed.tracked = project.tracked.remove(&seed.claim).filter(|it| it.is_local).map(|it| it.seed);
        let spec = &main.template["spec"];
        seed.host_name = spec["hostnameOverride"].as_str().or(spec["hostname"].as_str()).map(str::to_owned);
        seed.sub_paths = users.iter().filter_map(|it| it.mount["subPath"].as_str()).map(str::to_owned).collect();
        seed.mount_points = users.iter().flat_map(ClaimUser::mount_points).collect();
        seed.pod = pod(seed, main, &neighbours);
        true
    });
}

/// Prefers a service that keeps running, because the container of a Job may have ended.
fn copy_target(users: &[ClaimUser], main: &ClaimUser) -> String {
    let running = users.iter().filter(|user| user.template["spec"]["restartPolicy"].is_null());
    let similar = running.filter(|user| user.mount["subPath"] == main.mount["subPath"]);
    let user = similar.min_by_key(|user| user.mount["readOnly"] == true).unwrap_or(main);
    format!("{}:{}", text_at(user.container, "name"), text_at(user.mount, "mountPath"))
}

fn users_of<'a>(templates: &[&'a Value], claim: &str) -> Vec<ClaimUser<'a>> {
    let mut users = Vec::new();
    for &template in templates {
        for container in list_at(template, "spec.containers").iter().chain(list_at(template, "spec.initContainers")) {
            let mounts = list_at(container, "volumeMounts").iter().filter(|mount| text_at(mount, "name") == claim);
            users.extend(mounts.map(|mount| ClaimUser { template, container, mount }));
        }
    }
    users
}

fn claims_of(template: &Value) -> impl Iterator<Item = &str> {
    list_at(template, "spec.volumes").iter().filter_map(|volume| volume["persistentVolumeClaim"]["claimName"].as_str())
}

fn pod(seed: &ComposeSeed, user: &ClaimUser, neighbours: &[&Value]) -> Value {
    let mut container = json!({"command": ["sleep", LIFETIME_SECONDS.to_string()]});
    for field in ["name", "image", "imagePullPolicy", "resources", "securityContext"] {
        container[field] = user.container[field].clone();
    }
    if let Some(image) = &seed.image {
        container["image"] = json!(image);
        container["imagePullPolicy"] = json!("IfNotPresent");
    }
    // The first pod has to choose a node with room for the service. Later ones have to fit beside the service.
    if !seed.is_new && container["resources"].is_object() {
        container["resources"] =
            json!({"limits": {"cpu": "100m", "memory": "64Mi"}, "requests": {"cpu": "1m", "memory": "1Mi"}});
    }

    let service = &user.template["spec"];
    let mut spec = json!({
        "restartPolicy": "Never", "terminationGracePeriodSeconds": 1, "automountServiceAccountToken": false,
        "activeDeadlineSeconds": LIFETIME_SECONDS,
        "nodeSelector": service["nodeSelector"], "securityContext": service["securityContext"],
        "affinity": {"nodeAffinity": service["affinity"]["nodeAffinity"]},
    });
    // Nodes allow network sysctls only for the pods of services, and this pod needs none.
    if let Some(context) = spec["securityContext"].as_object_mut() {
        context.remove("sysctls");
    }
    if !seed.is_new {
        spec["tolerations"] = json!([{"key": "node.kubernetes.io/unschedulable", "operator": "Exists"}]);
    }
    for claim in neighbours.iter().flat_map(|template| claims_of(template)) {
        push(&mut spec["volumes"], json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}}));
        push(&mut container["volumeMounts"], json!({"name": claim, "mountPath": format!("/seed/{claim}")}));
    }

    // The PVCs of a service get identical pods, so that one can serve them all.
    let mut metadata = json!({"name": dns_label(&format!("seed-{}", text_at(&spec["volumes"][0], "name")))});
    if let Some(name) = user.user_name() {
        metadata["annotations"][user.user_annotation()] = json!(name);
    }

    // Nobody attaches, so the command never starts, and the image does not have to contain it.
    metadata["annotations"][AWAIT_ATTACH_ANNOTATION] = container["name"].clone();
    metadata["annotations"][RECEIVER_ANNOTATION] = json!("true");

    spec["containers"] = json!([container]);
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
}
