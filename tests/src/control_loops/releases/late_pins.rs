//! Workloads that run under a bare tag get pinned without a restart, and kubectl can still update them.

use copepod_api::{
    k8s_openapi::api::admissionregistration::v1::{
        MutatingAdmissionPolicy, MutatingAdmissionPolicyBinding, ValidatingAdmissionPolicy,
        ValidatingAdmissionPolicyBinding,
    },
    k8s_openapi::api::core::v1::Node,
    pulled_images,
    pushed_images::PUSHED_IMAGES,
};

use super::*;

pub(super) fn digest(version: char) -> String {
    format!("sha256:{}", version.to_string().repeat(64))
}

pub(super) fn pin(version: char) -> String {
    pulled_images::pinned("shop", &digest(version)).unwrap()
}

pub(super) fn only_pod(cluster: &Cluster) -> Arc<Object> {
    assert_eq!(cluster.view.count(&PODS), 1);
    cluster.view.objects(&PODS, None).next().unwrap().clone()
}

pub(super) fn image(cluster: &Cluster) -> Value {
    only_pod(cluster).value()["spec"]["containers"][0]["image"].clone()
}

pub(super) fn report_digest(cluster: &mut Cluster, version: char) {
    let container = json!({
        "name": "c", "image": "shop", "imageID": format!("docker.io/library/shop@{}", digest(version)), "ready": true,
        "restartCount": 0, "state": {"running": {"startedAt": cluster.now}},
    });
    cluster.set_pod_status("db", "", json!({"containerStatuses": [container]}));
}

/// Returns whether that has made a release.
fn release(cluster: &mut Cluster, resolved: Option<char>) -> bool {
    let digests = resolved.iter().map(|it| ("docker.io/library/shop:latest".to_owned(), digest(*it))).collect();
    let order = ReleaseOrder { namespace: "default".into(), project: "shop".into(), digests, ..Default::default() };
    cluster.begin(ReleaseDraft::of_apply(&cluster.view, order, vec![deployment("db", "shop", "")]).unwrap()).unwrap()
}

pub(super) fn edit_template(cluster: &mut Cluster, template: &Value) {
    let patch = json!({"spec": {"template": template}});
    cluster.submit(&[Request::merge::<Deployment>(&Cluster::admin(), "default", "db", patch)]);
    cluster.wait(2);
    cluster.wait(2);
}

#[test]
fn a_bare_tag_is_pinned_to_what_runs_and_a_rollback_returns_to_that() {
    let mut cluster = cluster();
    release(&mut cluster, None);
    let first = only_pod(&cluster).key.clone();
    report_digest(&mut cluster, '1');

    assert!(!release(&mut cluster, None) && !release(&mut cluster, Some('1')));
    assert_eq!(only_pod(&cluster).key, first);
    assert_eq!(only_pod(&cluster).meta.annotations.get("image.copepod.io/c"), Some(&*pin('1')));

    cluster.delete_pods();
    assert_eq!(image(&cluster), pin('1'));

    release(&mut cluster, Some('2'));
    assert_eq!(image(&cluster), pin('2'));
    let kept: Vec<_> = cluster.view.objects(&PUSHED_IMAGES, None).map(|it| &it.value()["spec"]["manifest"]).collect();
    assert_eq!(kept, [&json!(digest('2'))]);

    cluster.roll_back();
    assert_eq!(image(&cluster), pin('1'));
}

/// Makes the node list these images. The last one has the tag.
fn store_images(cluster: &mut Cluster, versions: &str) {
    let mut names: Vec<_> = versions.chars().map(|it| vec![format!("docker.io/library/shop@{}", digest(it))]).collect();
    names.last_mut().unwrap().push("docker.io/library/shop:latest".to_owned());

    let images: Vec<Value> = names.iter().map(|names| json!({"names": names, "sizeBytes": 1})).collect();
    let action = RequestAction::Patch { patch: Patch::Merge(json!({"status": {"images": images}})) };
    cluster.submit(&[Request::of::<Node>(&Cluster::admin(), "", "n1", "status", action)]);
}

#[test]
fn a_rollback_uses_the_current_image_only_if_the_observed_one_is_gone() {
    for (stored, is_in_registry, expected) in [("12", false, '1'), ("2", true, '1'), ("2", false, '2')] {
        let mut cluster = cluster();
        release(&mut cluster, None);
        report_digest(&mut cluster, '1');
        release(&mut cluster, Some('2'));
        store_images(&mut cluster, stored);

        let draft = ReleaseDraft::of_rollback(&cluster.view, &cluster.history(), 1, &ada()).unwrap();
        let gone = if is_in_registry { Vec::new() } else { draft.unlisted.clone() };
        let draft = draft.without_digests(&cluster.view, &gone).unwrap();
        assert_eq!(draft.warnings.concat().contains(&digest('1')), expected == '2');

        cluster.begin(draft).unwrap();
        assert_eq!(image(&cluster), pin(expected), "{stored} {is_in_registry}");
    }
}

#[test]
fn a_container_that_has_ended_pins_no_image_that_was_replaced() {
    for (stored, expected) in [("12", pin('1')), ("2", "shop".to_owned())] {
        let mut cluster = cluster();
        release(&mut cluster, None);
        store_images(&mut cluster, stored);

        let container = json!({
            "name": "c", "image": "shop", "imageID": format!("docker.io/library/shop@{}", digest('1')), "ready": false,
            "restartCount": 0, "state": {"terminated": {"exitCode": 0}},
        });
        // The controller is woken by a change of the phase.
        cluster.set_pod_status("db", "", json!({"phase": "Pending", "containerStatuses": [container]}));
        cluster.delete_pods();
        assert_eq!(image(&cluster), expected);
    }
}

#[test]
fn kubectl_restarts_with_the_tag_and_sets_images_without_pins() {
    let mut cluster = cluster();
    release(&mut cluster, Some('1'));

    for (version, time) in [('2', "2030-01-01T00:00:00Z"), ('3', "2030-01-02T00:00:00+02:00")] {
        edit_template(&mut cluster, &json!({"metadata": {"annotations": {pulled_images::RESTARTED_AT: time}}}));
        assert_eq!(image(&cluster), "shop");
        report_digest(&mut cluster, version);
        cluster.delete_pods();
        assert_eq!(image(&cluster), pin(version));
    }

    edit_template(&mut cluster, &json!({"spec": {"containers": [{"name": "c", "image": "shop:fix"}]}}));
    report_digest(&mut cluster, '4');
    cluster.delete_pods();
    assert_eq!(image(&cluster), "shop:fix");

    release(&mut cluster, None);
    assert_eq!(image(&cluster), pin('1'));

    let retagged = pulled_images::pinned("shop:next", &digest('1'));
    edit_template(&mut cluster, &json!({"spec": {"containers": [{"name": "c", "image": retagged}]}}));
    assert_eq!(image(&cluster), "shop:next");
}

fn admission_object<T: copepod_api::k8s_openapi::Resource>(cluster: &mut Cluster, spec: &Value) {
    let object = json!({"apiVersion": T::API_VERSION, "kind": T::KIND, "metadata": {"name": "images"}, "spec": spec});
    cluster.create::<T>("", object);
}

fn constraints(resource: &str, operations: &[&str]) -> Value {
    let rule = json!({"apiGroups": ["*"], "apiVersions": ["v1"], "operations": operations, "resources": [resource]});
    json!({"resourceRules": [rule]})
}

fn cluster_that_requires(constraints: &Value, expression: &str) -> Cluster {
    let mut cluster = cluster();
    let validation = json!({"expression": expression, "message": "bad image"});
    let policy = json!({"matchConstraints": constraints, "validations": [validation]});
    let binding = json!({"policyName": "images", "validationActions": ["Deny"]});

    admission_object::<ValidatingAdmissionPolicy>(&mut cluster, &policy);
    admission_object::<ValidatingAdmissionPolicyBinding>(&mut cluster, &binding);
    cluster
}

#[test]
fn a_list_of_exact_tags_admits_a_release_without_its_pins() {
    let expression = "object.spec.template.spec.containers.all(c, c.image == 'shop')";
    let mut cluster = cluster_that_requires(&constraints("deployments", &["CREATE", "UPDATE"]), expression);

    for version in ['1', '2'] {
        release(&mut cluster, Some(version));
        assert_eq!(image(&cluster), "shop");
    }
}

#[test]
fn a_list_of_exact_tags_admits_the_replacement_of_a_pod_from_before_its_pin() {
    let expression = "object.spec.containers.all(c, c.image == 'shop')";
    let mut cluster = cluster_that_requires(&constraints("pods", &["CREATE"]), expression);
    release(&mut cluster, None);
    report_digest(&mut cluster, '1');
    cluster.delete_pods();

    assert_eq!(image(&cluster), "shop");
    assert!(only_pod(&cluster).meta.annotations.get("copepod.io/pin-refused").unwrap().contains("bad image"));
}

#[test]
fn a_mutating_policy_sees_the_tag_and_a_mirror_keeps_the_pin() {
    let replaced = ("object.spec.containers[0].image == 'shop' ? 'safe:1' : 'missed:1'", "safe:1".to_owned());
    let mirrored = ("'mirror.test/' + object.spec.containers[0].image", format!("mirror.test/{}", pin('1')));

    for (value, expected) in [replaced, mirrored] {
        let mut cluster = cluster();
        let expression = format!("[JSONPatch{{op: 'replace', path: '/spec/containers/0/image', value: {value}}}]");
        let policy = json!({
            "matchConstraints": constraints("pods", &["CREATE"]), "reinvocationPolicy": "Never",
            "mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": expression}}],
        });
        admission_object::<MutatingAdmissionPolicy>(&mut cluster, &policy);
        admission_object::<MutatingAdmissionPolicyBinding>(&mut cluster, &json!({"policyName": "images"}));

        release(&mut cluster, Some('1'));
        assert_eq!(image(&cluster), expected);
    }
}

#[test]
fn a_policy_sees_the_tag_of_a_pin_and_the_digest_of_a_late_pin() {
    let expression =
        "object.spec.template.spec.containers.all(c, !c.image.endsWith(':latest') && !c.image.endsWith('666'))";
    let mut cluster = cluster_that_requires(&constraints("deployments", &["CREATE", "UPDATE"]), expression);

    let latest = pulled_images::pinned("shop:latest", &digest('1')).unwrap();
    assert!(cluster.refusal(deployment("db", &latest, "")).contains("bad image"));
    assert_eq!(cluster.refusal(deployment("db", &pin('1'), "")), "");

    release(&mut cluster, None);
    let late_pin = json!({"metadata": {"annotations": {"image.copepod.io/c": pin('6')}}});
    let mut annotated = json!({"spec": {"containers": [{"name": "c", "image": pin('6')}]}});
    copepod_api::template_pins::annotate(&mut annotated);
    let in_template = json!({"spec": {"template": {"metadata": annotated["metadata"]}}});
    for patch in [in_template, json!({"spec": {"template": late_pin}}), late_pin] {
        assert!(cluster.refusal(Request::merge::<Deployment>(&ada(), "default", "db", patch)).contains("bad image"));
    }
}

#[test]
fn a_policy_sees_only_the_pin_of_a_pushed_image() {
    let expression = "object.spec.template.spec.containers.all(c, c.image.contains('@'))";
    let cluster = cluster_that_requires(&constraints("deployments", &["CREATE"]), expression);

    let pushed = copepod_api::pushed_images::pinned("shop", &digest('1')).unwrap();
    assert_eq!(cluster.refusal(deployment("db", &pushed, "")), "");
}
