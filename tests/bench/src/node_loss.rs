//! The rehearsal of every node's failure. It runs on one thread and does no I/O, so its time is CPU time.

use std::time::Instant;

use copepod_api::{
    Op, Patch, Precondition, Request, RequestAction, Timestamp, Txn, TypedResource, User,
    k8s_openapi::api::{
        apps::v1::Deployment,
        core::v1::{Namespace, Node},
    },
    resource::DEPLOYMENTS,
};
use copepod_forecast::{LossRehearsal, forecast};
use copepod_scheduler::MeasuredMemory;
use copepod_store::View;
use serde_json::{Value, json};

use crate::{figures::Figure, objects};

const N_NODES: usize = 30;
const N_DEPLOYMENTS: usize = 250;
const N_REPLICAS: usize = 4;

pub fn measure(tell: &mut dyn FnMut(Figure)) {
    let view = cluster();
    let measured: MeasuredMemory =
        view.objects(&DEPLOYMENTS, None).map(|it| (it.meta.uid.clone(), 100 << 20)).collect();

    let began = Instant::now();
    let losses = LossRehearsal::new(&view, &measured, Timestamp::now()).lose_each(&|| true);
    let took = began.elapsed();

    // The name has the counts of the result, so a rehearsal that skips work cannot pass for a fast one.
    let n_replaced: usize = losses.iter().flat_map(|loss| &loss.workloads).map(|it| it.replacements.len()).sum();
    let what = format!("node loss: rehearse {} nodes, replace {n_replaced} pods", losses.len());
    tell(Figure::new(what, took.as_secs_f64(), "s").at_most(1.0));
}

/// A cluster whose pods the real controllers and scheduler have created and placed.
fn cluster() -> View {
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "default"}});
    let mut requests = vec![create::<Namespace>("", "default", namespace)];
    requests.extend((0..N_NODES).flat_map(|number| node(&format!("n{number}"))));
    requests.extend((0..N_DEPLOYMENTS).map(|number| deployment(&format!("app{number}"))));

    let mut counter = 0_u64;
    let mut dice = || {
        counter += 1;
        counter.wrapping_mul(6_364_136_223_846_793_005)
    };
    let played =
        forecast(&View::default(), &requests, &MeasuredMemory::default(), &[], Timestamp::now(), &mut dice, &|| true);
    let changes = played.expect("the objects are valid").changes;

    let ops = changes
        .into_iter()
        .filter_map(|(key, (_, after))| Some(Op::Put { key, body: after?.body(), expect: Precondition::Any }));
    objects::apply(&View::default(), &Txn { ops: ops.collect() }).0
}

fn node(name: &str) -> [Request; 2] {
    let object = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}});
    let patch = Patch::Merge(json!({"status": {
        "allocatable": {"cpu": "8", "memory": "16Gi", "pods": "110"},
        "conditions": [{"type": "Ready", "status": "True"}],
    }}));

    let report = Request::of::<Node>(&User::system("admin"), "", name, "status", RequestAction::Patch { patch });
    [create::<Node>("", name, object), report]
}

fn deployment(name: &str) -> Request {
    let pod = json!({"containers": [{"name": "app", "image": "app:1"}]});
    let template = json!({"metadata": {"labels": {"app": name}}, "spec": pod});
    let object = json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": name, "namespace": "default"},
        "spec": {"replicas": N_REPLICAS, "selector": {"matchLabels": {"app": name}}, "template": template},
    });
    create::<Deployment>("default", name, object)
}

fn create<T: TypedResource>(namespace: &str, name: &str, object: Value) -> Request {
    Request::of::<T>(&User::system("admin"), namespace, name, "", RequestAction::Create { object })
}
