//! What a rollback does to variables, where the model does not say: defaults, migrations, local values and refusals.

use std::rc::Rc;

use copepod_api::{releases::ReleasePhase, resource::JOBS, transactions::ApplyRequest};
use copepod_project::{
    checkout::ProjectCheckout,
    compose::{ComposeOrigin, ProjectInput, recording::ProjectRecording, variables::edit::VariableEdit},
    paths::{SourcePath, SourcePaths},
    plan::{
        DeployIntent, plan,
        rollback::{RollbackPlan, default_target, keeping_variables, plan_rollback},
        variables::plan_variables,
    },
};
use serde_json::{Value, json};

use super::{
    client::{SimulatedClient, SimulatedDisk},
    node::SimulatedNode,
    server,
};
use crate::control_loops::{
    Cluster,
    releases::{cluster, project},
};

pub(super) struct Shop {
    pub cluster: Cluster,
    node: SimulatedNode,
    pub disk: SimulatedDisk,
}

impl Shop {
    pub fn new() -> Shop {
        Shop { cluster: cluster(), node: SimulatedNode::default(), disk: SimulatedDisk::default() }
    }

    /// Has releases 1 and 2 with the key `revoked`, and release 3 with the key `current`.
    fn after_rotation() -> Shop {
        let mut shop = Shop::new();
        shop.set("KEY", Some("revoked"));
        shop.apply(&web("web:1"), "");
        shop.apply(&web("web:2"), "");
        shop.set("KEY", Some("current"));
        shop
    }

    pub fn client(&self) -> SimulatedClient<'_> {
        SimulatedClient { view: &self.cluster.view, node: &self.node, disk: &self.disk, refresh: None }
    }

    pub fn send(&mut self, request: ApplyRequest) {
        let start = server::prepare(&self.cluster, request).unwrap();
        server::commit(&mut self.cluster, start);
        self.settle();
    }

    fn settle(&mut self) {
        for seconds in [0, 3] {
            self.cluster.advance_clock(seconds);
            self.cluster.settle_with(&mut |cluster| self.node.play(cluster));
        }
    }

    fn apply(&mut self, services: &Value, dot_env: &str) {
        let command = ProjectRecording {
            name: "shop".into(),
            directory: "/shop".into(),
            files: vec![("compose.yaml".into(), json!({"services": services}).to_string())],
            ..ProjectRecording::default()
        };
        let env_files = [(".env".to_owned(), dot_env.to_owned())].into();
        let machine = ProjectRecording { env_files, ..command.clone() };
        let input = ProjectInput::of_files(command, Rc::new(machine), ComposeOrigin::File);
        let paths = SourcePaths { paths: vec![SourcePath::File("/shop/compose.yaml".into())], ..Default::default() };
        let checkout = ProjectCheckout { paths, ..ProjectCheckout::of_compose(input) };

        let intent = DeployIntent { namespace: "default".into(), ..DeployIntent::default() };
        let plan = self.client().decide(|facts| plan(&intent, &checkout, facts)).unwrap();
        self.send(server::received(&plan));
    }

    pub fn set(&mut self, name: &str, value: Option<&str>) {
        let mut edit = VariableEdit::default();
        edit.variables.insert(name.to_owned(), value.map(str::to_owned));
        let plan = self.client().decide(|facts| plan_variables("default", "shop", &edit, None, facts)).unwrap();
        self.send(server::received(&plan));
    }

    fn restore_code(&mut self, number: u64) -> Result<(), String> {
        let history = self.cluster.history();
        let plan = self.client().decide(|facts| keeping_variables(history.get(number).unwrap(), facts))?;
        self.send(server::received(&plan));
        Ok(())
    }

    /// Rolls back as a user who accepts all hazards, and returns the plan.
    pub fn roll_back(&mut self, number: Option<u64>) -> RollbackPlan {
        let history = self.cluster.history();
        let target = number.map_or(default_target(&history, false), |number| history.get(number)).unwrap();
        let plan = self.client().decide(|facts| plan_rollback(target, false, facts)).unwrap();
        self.send(serde_json::from_value(json!(plan.request)).unwrap());
        plan
    }

    /// Returns the image and the key of the pod of `web`.
    fn served(&self) -> String {
        let (_, process) = self.node.pods(&self.cluster.view, "web").pop_first().unwrap();
        format!("{} {}", process.image.trim_end_matches(" build 0"), process.variables["KEY"])
    }

    fn jobs(&self) -> Vec<String> {
        self.cluster.view.objects(&JOBS, None).map(|job| job.key.name().to_owned()).collect()
    }
}

fn web(image: &str) -> Value {
    json!({"web": {"image": image, "environment": {"KEY": "${KEY}"}}})
}

#[test]
fn a_rollback_of_code_keeps_the_variables_and_one_of_variables_names_them() {
    for (number, served, line) in [
        (Some(1), "web:1 current", "variables that keep their current values: KEY"),
        (None, "web:2 revoked", "variables that are reverted: KEY"),
    ] {
        let mut shop = Shop::after_rotation();
        let plan = shop.roll_back(number);
        assert_eq!((shop.served(), plan.variable_lines()), (served.to_owned(), vec![line.to_owned()]));
        assert!(plan.hazards.is_empty());
    }
}

#[test]
fn repeated_rollbacks_pass_over_a_rotation() {
    let mut shop = Shop::after_rotation();
    shop.apply(&web("web:3"), "");
    for served in ["web:2 current", "web:1 current"] {
        assert!(shop.roll_back(None).hazards.is_empty());
        assert_eq!(shop.served(), served);
    }

    // This release has the live code, so only its variables can be meant.
    let plan = shop.roll_back(Some(1));
    assert_eq!(plan.hazards[0].id.as_str(), "loses-variable:default/shop/KEY");
    assert_eq!(shop.served(), "web:1 revoked");
}

#[test]
fn later_releases_continue_from_the_old_code_with_the_current_variables() {
    let mut shop = Shop::after_rotation();
    assert_eq!(shop.cluster.history().code_rollback_target().unwrap().spec.number, 1);
    shop.restore_code(1).unwrap();
    assert_eq!(shop.served(), "web:1 current");
    assert!(shop.cluster.history().rollback_target().is_none(), "a second rollback must not go forward");

    shop.set("KEY", Some("next"));
    assert_eq!(shop.served(), "web:1 next");

    let target = shop.cluster.history().rollback_target().unwrap().spec.number;
    shop.send(server::rollback_request("shop", target));
    assert_eq!(shop.served(), "web:1 current");
    assert_eq!(shop.cluster.history().live().unwrap().shown_origin(), "1 with the variables of 3");
}

#[test]
fn the_previous_code_outlasts_many_changes_of_variables() {
    let mut shop = Shop::after_rotation();
    for value in 1..=11 {
        shop.set("KEY", Some(&value.to_string()));
    }
    assert!(shop.cluster.history().get(3).is_none());

    shop.restore_code(1).unwrap();
    assert_eq!(shop.served(), "web:1 11");
}

#[test]
fn a_value_from_a_local_file_is_kept_unless_it_selects_the_image() {
    let mut shop = Shop::new();
    shop.apply(&web("web:${TAG}"), "TAG=1\nKEY=revoked");
    shop.apply(&web("web:${TAG}"), "TAG=2\nKEY=current");

    assert!(shop.roll_back(None).hazards.is_empty());
    assert_eq!(shop.served(), "web:1 current");
}

#[test]
fn no_migration_runs_when_the_variables_are_kept() {
    let services = |image: &str| {
        let mut services = web(image);
        services["migrate"] = services["web"].clone();
        services["web"]["depends_on"] = json!({"migrate": {"condition": "service_completed_successfully"}});
        services
    };
    let mut shop = Shop::new();
    for (image, dot_env) in [("web:1", "KEY=revoked"), ("web:2", "KEY=current")] {
        shop.apply(&services(image), dot_env);
        shop.cluster.migration_exits(0);
        shop.settle();
    }
    let jobs = shop.jobs();

    shop.restore_code(1).unwrap();
    assert_eq!(shop.served(), "web:1 current");
    assert_eq!(shop.cluster.history().newest().unwrap().status.phase, ReleasePhase::Succeeded);
    assert_eq!(shop.jobs(), jobs);

    shop.apply(&services("web:1"), "KEY=current");
    assert_eq!(shop.jobs(), jobs, "an apply of the restored code skips its migration too");
}

#[test]
fn keeping_the_variables_is_refused_without_a_source() {
    let mut shop = Shop::new();
    shop.cluster.release(project(1, 1)).unwrap();
    shop.cluster.migration_exits(0);
    let refusal = shop.restore_code(1).unwrap_err();
    assert!(refusal.contains("no recorded Compose file"), "{refusal}");
}

#[test]
fn a_stored_tag_returns_with_the_code() {
    let mut shop = Shop::new();
    shop.set("KEY", Some("old"));
    shop.set("TAG", Some("1"));
    shop.apply(&web("web:${TAG}"), "");
    shop.set("TAG", Some("2"));
    shop.set("KEY", Some("new"));

    assert!(shop.roll_back(Some(1)).hazards.is_empty());
    assert_eq!(shop.served(), "web:1 new");
}

#[test]
fn a_variable_that_the_old_code_needs_again_is_a_hazard() {
    let mut shop = Shop::new();
    shop.set("KEY", Some("old"));
    shop.apply(&web("web:1"), "");
    shop.apply(&json!({"web": {"image": "web:2"}}), "");
    shop.set("KEY", None);
    let refusal = shop.restore_code(1).unwrap_err();
    assert!(refusal.contains("needs KEY, which has no value now"), "{refusal}");

    let plan = shop.roll_back(Some(1));
    assert_eq!(plan.hazards[0].id.as_str(), "loses-variable:default/shop/KEY");
    assert_eq!(shop.served(), "web:1 old");
}
