//! A workload keeps the image that its user wrote, and its pods run the digest that a release has chosen.

use copepod_api::{
    compose::pod_template,
    config_copies::ROLL_ON_CHANGE,
    pulled_images, pushed_images,
    resource::{CRON_JOBS, REPLICA_SETS},
    template_pins,
    transactions::ApplyRequest,
};
use copepod_releases::transaction::TxnWrites;

use super::{
    late_pins::{digest, edit_template, image, only_pod, pin},
    *,
};

const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

fn template() -> Value {
    json!({"metadata": {"labels": {"app": "db"}}, "spec": {"containers": [{"name": "c", "image": "shop"}]}})
}

fn long_running() -> Value {
    json!({
        "metadata": {"annotations": {ROLL_ON_CHANGE: "true"}},
        "spec": {"selector": {"matchLabels": {"app": "db"}}, "template": template()},
    })
}

fn of_each_kind() -> [Request; 3] {
    [
        apply::<Deployment>("db", long_running()),
        apply::<StatefulSet>("db", long_running()),
        apply::<DaemonSet>("db", long_running()),
    ]
}

fn manifest_of(request: &Request) -> Value {
    let RequestAction::Patch { patch: Patch::Apply(manifest) } = &request.action else { panic!("not an apply") };
    manifest.clone()
}

/// Releases objects while `shop` resolves to this version, or to nothing.
fn release(cluster: &mut Cluster, resolved: Option<char>, requests: Vec<Request>) {
    let digests = resolved.iter().map(|it| ("docker.io/library/shop:latest".to_owned(), digest(*it))).collect();
    let order = ReleaseOrder { namespace: "default".into(), project: "shop".into(), digests, ..Default::default() };
    cluster.begin(ReleaseDraft::of_apply(&cluster.view, order, requests).unwrap()).unwrap();
}

fn stored(cluster: &Cluster, request: &Request) -> Value {
    cluster.view.object(&request.target.key()).unwrap().to_value()
}

fn written_image(cluster: &Cluster, request: &Request) -> Value {
    pod_template(&stored(cluster, request))["spec"]["containers"][0]["image"].clone()
}

fn by_kubectl(mut request: Request) -> Request {
    request.options.field_manager = "kubectl".to_owned();
    request.options.purpose = None;
    request
}

fn delete(cluster: &mut Cluster, keys: impl IntoIterator<Item = Key>) {
    for key in keys {
        let mut request =
            Request::of::<Pod>(&Cluster::admin(), "", "", "", RequestAction::Delete { options: Default::default() });
        request.target = copepod_api::RequestTarget {
            resource: key.resource,
            version: "v1".into(),
            namespace: key.name.namespace,
            name: key.name.name,
            subresource: "".into(),
        };
        cluster.submit(&[request]);
    }
    cluster.wait(2);
    cluster.wait(2);
}

#[test]
fn kubectl_changes_nothing_by_applying_the_same_manifest() {
    for workload in of_each_kind() {
        let mut cluster = cluster();
        for version in ['1', '2'] {
            release(&mut cluster, Some(version), vec![workload.clone()]);
            assert_eq!((written_image(&cluster, &workload), image(&cluster)), (json!("shop"), json!(pin(version))));

            let before = stored(&cluster, &workload);
            cluster.submit(&[by_kubectl(workload.clone())]);
            assert_eq!(stored(&cluster, &workload)["spec"], before["spec"]);
        }

        cluster.roll_back();
        assert_eq!((written_image(&cluster, &workload), image(&cluster)), (json!("shop"), json!(pin('1'))));
    }
}

#[test]
fn stored_inline_pins_are_converted_without_a_restart() {
    for workload in of_each_kind() {
        // A write without a purpose stores the pin as it is written.
        let mut inline = workload.clone();
        inline.options.purpose = None;
        let RequestAction::Patch { patch: Patch::Apply(manifest) } = &mut inline.action else { panic!("not an apply") };
        manifest["spec"]["template"]["spec"]["containers"][0]["image"] = json!(pin('1'));

        let mut cluster = cluster();
        cluster.submit(&[inline]);
        cluster.wait(2);
        cluster.wait(2);
        assert_eq!(written_image(&cluster, &workload), pin('1'));
        let pod = only_pod(&cluster).meta.uid.clone();

        release(&mut cluster, Some('1'), vec![workload.clone()]);

        assert_eq!(written_image(&cluster, &workload), "shop");
        assert_eq!(only_pod(&cluster).meta.uid, pod);
        assert!(cluster.view.count(&REPLICA_SETS) <= 1);
        assert_eq!(cluster.history().live().unwrap().status.changed, [""; 0]);

        cluster.delete_pods();
        assert_eq!(image(&cluster), pin('1'));
    }
}

#[test]
fn a_tag_that_is_set_again_by_hand_has_no_pin() {
    let mut cluster = cluster();
    release(&mut cluster, Some('1'), vec![apply::<Deployment>("db", long_running())]);

    for tag in ["shop:fix", "shop"] {
        edit_template(&mut cluster, &json!({"spec": {"containers": [{"name": "c", "image": tag}]}}));
        assert_eq!(image(&cluster), tag);
    }
}

#[test]
fn a_pin_that_a_restart_moves_is_stored_as_an_annotation() {
    let mut cluster = cluster();
    let workload = apply::<Deployment>("db", long_running());
    release(&mut cluster, Some('1'), vec![workload.clone()]);

    edit_template(&mut cluster, &json!({"spec": {"containers": [{"name": "c", "image": pin('2')}]}}));
    release(&mut cluster, None, vec![workload.clone()]);

    assert_eq!((written_image(&cluster, &workload), image(&cluster)), (json!("shop"), json!(pin('2'))));
}

/// Returns the image that runs after an exported manifest is applied, and the number of warnings.
fn apply_export(cluster: &mut Cluster, name: &str, pin: &str, is_annotated: bool) -> (Value, usize) {
    let mut manifest = manifest_of(&apply::<Deployment>(name, long_running()));
    manifest["spec"]["template"]["spec"]["containers"][0]["image"] = json!(pin);
    if is_annotated {
        template_pins::annotate(&mut manifest["spec"]["template"]);
    }

    let object = json!({
        "group": "apps", "version": "v1", "plural": "deployments", "namespace": "default", "name": name,
        "object": manifest,
    });
    let txn: ApplyRequest = serde_json::from_value(json!({"manager": "copepod", "objects": [object]})).unwrap();
    let writes = TxnWrites::of(txn, &ada(), &cluster.view, &|_| true).unwrap();
    let key = writes.requests[0].target.key();

    release(cluster, None, writes.requests);
    let running: String = template_pins::running_images(cluster.view.object(&key).unwrap().value()).collect();
    (json!(running), writes.foreign.len())
}

#[test]
fn an_exported_manifest_keeps_its_pin_unless_its_tag_may_have_been_edited() {
    let retagged = pulled_images::pinned("shop:next", &digest('1')).unwrap();
    let unpushed = pushed_images::pinned("shop:built", &digest('3')).unwrap();

    for name in ["db", "renamed"] {
        for (exported, is_annotated, expected, n_warnings) in [
            (&pin('1'), false, &*pin('1'), 0),
            (&pin('2'), true, &*pin('2'), 0),
            (&retagged, true, &*retagged, 0),
            (&retagged, false, "shop:next", 1),
            (&unpushed, true, &*unpushed, 0),
            (&unpushed, false, "shop:built", 1),
        ] {
            let mut cluster = cluster();
            release(&mut cluster, Some('1'), vec![apply::<Deployment>("db", long_running())]);

            let outcome = apply_export(&mut cluster, name, exported, is_annotated);
            assert_eq!(outcome, (json!(expected), n_warnings), "{name} {exported} {is_annotated}");
        }
    }
}

#[test]
fn an_apply_records_only_the_users_manifest_for_kubectl() {
    let mut cluster = cluster();
    let workload = apply::<Deployment>("db", long_running());
    let mut created = manifest_of(&workload);
    created["metadata"]["annotations"][LAST_APPLIED] = json!(manifest_of(&workload).to_string());
    let mut creation =
        Request::of::<Deployment>(&ada(), "default", "db", "", RequestAction::Create { object: created });
    creation.options.field_manager = "kubectl-client-side-apply".to_owned();
    cluster.submit(&[creation]);

    // The pin is no edit of the image that kubectl has applied.
    let mut pinned = long_running();
    pinned["spec"]["template"]["spec"]["containers"][0]["image"] = json!(pin('1'));
    let mut environment = TxnEnv { now: cluster.now, dice: &mut || 7 };
    let trial = transact(&cluster.view, &[apply::<Deployment>("db", pinned)], &mut environment).unwrap();
    assert_eq!(trial.replies[0].warnings, [""; 0]);

    let mut marked = long_running();
    marked["metadata"]["annotations"][copepod_api::releases::APPLY_SET] = json!("default/shop");
    release(&mut cluster, Some('1'), vec![apply::<Deployment>("db", marked)]);

    let record = &stored(&cluster, &workload)["metadata"]["annotations"][LAST_APPLIED];
    let mut written = manifest_of(&workload);
    written["metadata"]["namespace"] = json!("default");
    assert_eq!(serde_json::from_str::<Value>(record.as_str().unwrap()).unwrap(), written);
}

#[test]
fn a_cron_job_is_pinned_unless_it_always_pulls() {
    for (policy, expected) in [("Always", "shop".to_owned()), ("IfNotPresent", pin('1'))] {
        let mut template = template();
        template["spec"]["restartPolicy"] = json!("Never");
        template["spec"]["containers"][0]["imagePullPolicy"] = json!(policy);
        let spec = json!({"schedule": "* * * * *", "jobTemplate": {"spec": {"template": template}}});

        // A stored CronJob may have a late pin.
        let mut cluster = cluster();
        let late_pin = json!({"annotations": {pulled_images::late_pin_key("c"): pin('9')}});
        let cron_job = apply::<CronJob>("report", json!({"metadata": late_pin, "spec": spec}));
        release(&mut cluster, Some('1'), vec![cron_job.clone()]);
        cluster.wait(60);
        cluster.wait(2);

        assert_eq!(cluster.view.count(&CRON_JOBS), 1);
        assert_eq!((written_image(&cluster, &cron_job), image(&cluster)), (json!("shop"), json!(expected)));
    }
}

#[test]
fn a_cron_job_that_shares_its_tag_runs_the_image_of_the_live_release() {
    let labels = json!({PROJECT_LABEL: "shop"});
    let containers = json!([{"name": "c", "image": "shop:latest"}, {"name": "tool", "image": "tool"}]);
    let job = json!({"spec": {"template": {"spec": {"restartPolicy": "Never", "containers": containers}}}});
    let spec = json!({"schedule": "* * * * *", "jobTemplate": job});
    let cron_job = apply::<CronJob>("report", json!({"metadata": {"labels": labels}, "spec": spec}));
    let project = |version: char| {
        let web = deployment("web", "shop", &format!("migrate={COMPLETED}"));
        let settings = apply::<ConfigMap>("settings", json!({"data": {"v": "1"}}));
        let migration = migration_job(&format!("migrate-{version}"), "shop");
        vec![settings, migration, deployment("db", "db:1", ""), web, cron_job.clone()]
    };

    let assert_next_run = |cluster: &mut Cluster, version: char| {
        cluster.wait(60);
        cluster.wait(2);
        let runs = cluster.view.objects(&PODS, None).filter(|pod| pod.key.name().starts_with("report-"));
        let containers = &runs.max_by_key(|pod| pod.key.clone()).unwrap().value()["spec"]["containers"];
        assert_eq!(containers[0]["image"], pulled_images::pinned("shop:latest", &digest(version)).unwrap());
        assert_eq!(containers[1]["image"], "tool");
    };

    let mut cluster = cluster();
    release(&mut cluster, Some('1'), project('1'));
    cluster.migration_exits(0);
    assert_next_run(&mut cluster, '1');

    release(&mut cluster, Some('2'), project('2'));
    assert_next_run(&mut cluster, '1');
    cluster.migration_exits(0);
    assert_next_run(&mut cluster, '2');

    cluster.roll_back();
    assert_next_run(&mut cluster, '1');
    assert!(!template_pins::is_annotated(pod_template(&stored(&cluster, &cron_job))));
}

#[test]
fn a_release_has_the_commit_at_which_its_image_was_pushed() {
    let image = "docker.io/library/shop:latest";
    let name = pushed_images::key_of("default", image).unwrap().name().to_owned();

    // The last record is about an image that the tag had earlier.
    for (recorded, commit, expected) in [('1', "aaaa", "aaaa"), ('1', "", ""), ('9', "aaaa", "bbbb")] {
        let mut cluster = cluster();
        let annotations = json!({pushed_images::PUSHED_FROM: format!("{}:{commit}", digest(recorded))});
        let object = json!({
            "apiVersion": "copepod.io/v1", "kind": "PushedImage", "metadata": {"name": name, "annotations": annotations},
            "spec": {"image": image, "manifest": digest('1')},
        });
        let mut push = Request::of::<Pod>(&Cluster::admin(), "default", &name, "", RequestAction::Create { object });
        push.target.resource = pushed_images::PUSHED_IMAGES;
        cluster.submit(&[push]);

        let (namespace, project) = ("default".to_owned(), "shop".to_owned());
        let order = ReleaseOrder { namespace, project, commit: "bbbb".into(), ..Default::default() };
        let requests = vec![apply::<Deployment>("db", long_running())];
        cluster.begin(ReleaseDraft::of_apply(&cluster.view, order, requests).unwrap()).unwrap();

        assert_eq!(cluster.history().live().unwrap().spec.code_commit(), expected);
    }
}

#[test]
fn the_pins_of_a_deleted_project_last_as_long_as_its_claims() {
    let storage = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let claim = apply::<PersistentVolumeClaim>("data", json!({"spec": storage}));
    let mut database = long_running();
    database["spec"]["template"]["spec"]["volumes"] =
        json!([{"name": "d", "persistentVolumeClaim": {"claimName": "data"}}]);
    database["spec"]["strategy"] = json!({"type": "Recreate"});
    let database = apply::<Deployment>("db", database);

    for (keeps_data, expected) in [(true, pin('2')), (false, "shop".to_owned())] {
        let mut cluster = cluster();
        for version in ['1', '2'] {
            release(&mut cluster, Some(version), vec![claim.clone(), database.clone()]);
        }

        let mut deleted: Vec<Key> = cluster.view.objects(&RELEASES, None).map(|it| it.key.clone()).collect();
        deleted.push(database.target.key());
        deleted.extend((!keeps_data).then(|| claim.target.key()));
        delete(&mut cluster, deleted);
        assert_eq!(cluster.view.count(&PODS), 0);

        // The files have moved, and so are another project.
        let order = ReleaseOrder { namespace: "default".into(), project: "moved".into(), ..Default::default() };
        let draft = ReleaseDraft::of_apply(&cluster.view, order, vec![claim.clone(), database.clone()]);
        cluster.begin(draft.unwrap()).unwrap();
        assert_eq!(image(&cluster), expected);
    }
}

#[test]
fn a_claim_that_no_workload_mounts_chooses_no_digest() {
    let mut cluster = cluster();
    let storage = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let metadata = json!({"annotations": {"copepod.io/image-pins": format!("db={}", pin('6'))}});
    cluster.submit(&[apply::<PersistentVolumeClaim>("other", json!({"metadata": metadata, "spec": storage}))]);

    release(&mut cluster, None, vec![apply::<Deployment>("db", long_running())]);
    assert_eq!(image(&cluster), "shop");
}

/// Returns a PVC, and a Deployment that mounts it.
fn with_claim(name: &str, image: &str, claim: &str) -> Vec<Request> {
    let storage = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let mut workload = long_running();
    let template = &mut workload["spec"]["template"];
    template["metadata"]["labels"]["app"] = json!(name);
    template["spec"]["containers"][0]["image"] = json!(image);
    template["spec"]["volumes"] = json!([{"name": "d", "persistentVolumeClaim": {"claimName": claim}}]);
    workload["spec"]["selector"]["matchLabels"]["app"] = json!(name);
    vec![apply::<PersistentVolumeClaim>(claim, json!({"spec": storage})), apply::<Deployment>(name, workload)]
}

fn release_as(cluster: &mut Cluster, project: &str, version: char, requests: Vec<Request>) {
    let digests = [("docker.io/library/shop:latest".to_owned(), digest(version))].into();
    let order = ReleaseOrder { namespace: "default".into(), project: project.into(), digests, ..Default::default() };
    cluster.begin(ReleaseDraft::of_apply(&cluster.view, order, requests).unwrap()).unwrap();
}

fn delete_project(cluster: &mut Cluster, project: &str) {
    let history = copepod_releases::history(&cluster.view, "default", project);
    let workloads = history.live().unwrap().spec.objects.iter().filter(|member| !member.images.is_empty());
    delete(cluster, history.all().iter().map(|release| release.key()).chain(workloads.map(|it| it.key("default"))));
}

fn running_image(cluster: &Cluster, name: &str) -> String {
    template_pins::running_images(cluster.view.object(&Key::new(DEPLOYMENTS, "default", name)).unwrap().value())
        .collect()
}

#[test]
fn the_record_on_a_databases_own_claim_chooses_its_digest() {
    let database = with_claim("db", "shop", "db");
    let both = [with_claim("admin", "admin:1", "admin"), database.clone()].concat();

    // The update happens under another project's name, and while the other PVC is not mounted.
    let mut cluster = cluster();
    for (project, version, requests) in [("a", '1', both.clone()), ("moved", '2', database)] {
        release_as(&mut cluster, project, version, requests);
        delete_project(&mut cluster, project);
    }

    // A new workload with the same tag follows the database.
    release(&mut cluster, None, [with_claim("dump", "shop", "dumps"), both].concat());
    assert_eq!([running_image(&cluster, "db"), running_image(&cluster, "dump")], [pin('2'), pin('2')]);

    delete_project(&mut cluster, "shop");
    release(&mut cluster, None, with_claim("renamed", "shop", "db"));
    assert_eq!(running_image(&cluster, "renamed"), pin('2'));
}

#[test]
fn projects_that_share_a_claim_keep_their_own_digests() {
    let mut cluster = cluster();
    release_as(&mut cluster, "backup", '1', with_claim("backup", "shop", "data"));
    release_as(&mut cluster, "shop", '2', with_claim("db", "shop", "data"));
    delete_project(&mut cluster, "shop");
    release_as(&mut cluster, "backup", '3', with_claim("backup", "shop", "data"));

    release(&mut cluster, None, with_claim("db", "shop", "data"));
    assert_eq!([running_image(&cluster, "backup"), running_image(&cluster, "db")], [pin('3'), pin('2')]);
}

#[test]
fn a_cron_job_is_pinned_according_to_the_pull_policy_that_it_ends_up_with() {
    let cron_job = |image: &str, policy: Option<&str>| {
        let mut template = template();
        template["spec"]["restartPolicy"] = json!("Never");
        template["spec"]["containers"][0] = json!({"name": "c", "image": image, "imagePullPolicy": policy});
        let mut object = json!({"spec": {"schedule": "0 3 1 1 *", "jobTemplate": {"spec": {"template": template}}}});
        copepod_api::json::drop_nulls(&mut object);
        apply::<CronJob>("report", object)
    };

    for (first, policy, expected) in [
        (cron_job("shop", Some("IfNotPresent")), "Always", "shop".to_owned()),
        (cron_job("shop:1", None), "IfNotPresent", pin('1')),
    ] {
        let mut cluster = cluster();
        release(&mut cluster, Some('1'), vec![first.clone()]);
        release(&mut cluster, Some('1'), vec![cron_job("shop", None)]);

        let stored = stored(&cluster, &first);
        assert_eq!(pod_template(&stored)["spec"]["containers"][0]["imagePullPolicy"], policy);
        assert_eq!(template_pins::running_images(&stored).collect::<String>(), expected);
    }
}
