//! Rejects annotations about rollouts that would have no effect: whoever sets one relies on it.

use copepod_api::{
    StatusResult,
    resource::DEPLOYMENTS,
    rollouts::{AUTO_ROLLBACK, MAX_UNREADY, MIN_UPTIME},
};
use serde_json::Value;

use super::{AdmissionPlugin, NONE, ObjectWrite};
use crate::{json::at, write_txn::WriteTxn};

pub const PLUGIN: AdmissionPlugin = AdmissionPlugin { validate, ..NONE };

const OWN: &str = "metadata.annotations";
const OF_TEMPLATE: &str = "spec.template.metadata.annotations";

fn validate(_: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, workload: &Value) -> StatusResult<()> {
    let kind = &write.entry.kind;
    if kind.group != "apps" || !["deployments", "statefulsets", "daemonsets"].contains(&&*kind.plural) {
        return Ok(());
    }
    for (key, proper) in [(AUTO_ROLLBACK, OWN), (MAX_UNREADY, OWN), (MIN_UPTIME, OF_TEMPLATE)] {
        for place in [OWN, OF_TEMPLATE] {
            let is_new = |value: &&str| write.old.is_none_or(|old| at(old, place)[key] != *value);
            let why = match at(workload, place)[key].as_str().filter(is_new) {
                None => continue,
                Some(_) if place != proper => format!("belongs in {proper}"),
                Some("false") if key == AUTO_ROLLBACK => continue,
                Some(_) if proper == OWN && !write.is_of(&DEPLOYMENTS) => "is supported only for Deployments".into(),
                Some("true") if key == AUTO_ROLLBACK => continue,
                Some(_) if key == AUTO_ROLLBACK => "must be \"true\" or \"false\"".into(),
                Some(value) if value.parse::<u32>().is_ok() => continue,
                Some(_) => "must be a number of seconds, such as \"30\"".into(),
            };
            return Err(write.forbidden(workload, format!("{place}: {key} {why}")));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::tests::fixture::{self, Fixture};

    #[test]
    fn automatic_rollback_is_true_or_false() {
        let mut cluster = Fixture::new();
        let mut web = fixture::deployment("web");
        web["metadata"]["annotations"] = json!({AUTO_ROLLBACK: "yes"});
        assert!(fixture::refusal(cluster.create("deployments", web.clone())).contains(r#"must be "true" or "false""#));

        web["metadata"]["annotations"] = json!({AUTO_ROLLBACK: "true"});
        cluster.create("deployments", web).unwrap();
    }
}
