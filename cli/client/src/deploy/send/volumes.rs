//! Names the volumes whose files a command deletes, before it does so.

use http::Method;
use serde::Serialize;
use serde_json::{Value, json};

use super::MANAGER;
use crate::{
    connection::Client,
    output::{counted, list, with_progress},
};

/// Kinds whose deletion commonly deletes files. Without a forecast, only these get a warning.
pub const DATA_HOLDERS: [&str; 4] = ["namespaces", "persistentvolumeclaims", "persistentvolumes", "statefulsets"];

/// The server's forecast, or why there is none.
pub struct DeletedVolumes(Result<Value, String>);

impl DeletedVolumes {
    pub fn none() -> DeletedVolumes {
        DeletedVolumes(Ok(json!({"volumes": []})))
    }

    /// For objects in the form of a transaction.
    pub async fn of_objects(client: &Client, objects: &[Value]) -> DeletedVolumes {
        let holds_data = objects.iter().any(|object| DATA_HOLDERS.iter().any(|plural| object["plural"] == *plural));
        DeletedVolumes::of(client, &json!({"manager": MANAGER, "objects": objects}), holds_data).await
    }

    /// A failure does not stop the command; with `is_likely`, it is reported.
    pub async fn of(client: &Client, txn: &impl Serialize, is_likely: bool) -> DeletedVolumes {
        let txn = match serde_json::to_string(txn) {
            Ok(txn) => txn,
            Err(error) => return DeletedVolumes(Err(error.to_string())),
        };
        let asked = client.send(Method::POST, "/copepod/v1/deleted-volumes", "application/json", txn.into());
        let why = match with_progress(|| "checking which volumes this deletes".to_owned(), asked).await {
            Ok(Ok(forecast)) => return DeletedVolumes(Ok(forecast)),
            // The command itself is about to be refused.
            Ok(Err(status)) if ["NoMemberLeft", "OtherProject"].contains(&status.reason()) => {
                return DeletedVolumes::none();
            }
            Ok(Err(status)) if [404, 405].contains(&status.code()) => "this server has no such forecast".to_owned(),
            Ok(Err(status)) => status.message().to_owned(),
            Err(error) => error.message,
        };
        if is_likely { DeletedVolumes(Err(why)) } else { DeletedVolumes::none() }
    }

    /// For `-o json`; null if it is not known.
    pub fn to_json(&self) -> Value {
        self.0.clone().unwrap_or_default()
    }

    /// For a command that is about to delete them. Standard output stays as scripts know it.
    pub fn warn(&self) {
        self.lines("will").iter().chain(&self.doubt()).for_each(|line| eprintln!("warning: {line}"));
        if self.0.iter().flat_map(|forecast| list(&forecast["volumes"])).any(|volume| volume["isKept"] == true) {
            eprintln!("nodes keep the files of local volumes for a day if they have room; see `copepod volume list`");
        }
    }

    /// For a plan or a dry run.
    pub fn print(&self) {
        self.lines("would").iter().for_each(|line| println!("{line}"));
        self.doubt().iter().for_each(|line| eprintln!("warning: {line}"));
    }

    fn lines(&self, verb: &str) -> Vec<String> {
        let Ok(forecast) = &self.0 else { return Vec::new() };
        let line = |volume: &Value| {
            let text = |field: &str| volume[field].as_str();
            let pv = format!("PV {}", text("name").unwrap_or_default());
            let claim = text("namespace").zip(text("claim")).map(|(namespace, name)| format!("PVC {namespace}/{name}"));
            let facts = [claim, Some(pv), text("size").map(str::to_owned), text("node").map(|it| format!("node {it}"))];
            let facts: Vec<String> = facts.into_iter().flatten().collect();
            let when = match text("waitsFor") {
                Some("pods") => " once no pod uses the PVC",
                Some(_) => " once the PVC is deleted",
                None => "",
            };
            format!("the files of {} {verb} be deleted{when} ({})", facts[0], facts[1..].join(", "))
        };
        let hidden = forecast["hidden"].as_u64().filter(|n| *n > 0).map(|n| {
            let volumes = counted(n, "volume");
            format!("the files of {volumes} that you have no permission to read {verb} be deleted")
        });
        let mut lines: Vec<String> = list(&forecast["volumes"]).iter().map(line).collect();
        lines.sort();
        lines.extend(hidden);
        lines
    }

    fn doubt(&self) -> Option<String> {
        match &self.0 {
            Ok(forecast) if forecast["settled"] == false => Some(
                "the forecast reached its limit; this may delete the files of volumes that are not listed".to_owned(),
            ),
            Ok(_) => None,
            Err(why) => Some(format!(
                "cannot list the volumes that this deletes: {why}; a deleted PVC loses its files unless its PV has the \
                 reclaim policy Retain"
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_are_named_by_their_claims_and_doubts_are_not_hidden() {
        let forecast = DeletedVolumes(Ok(json!({"settled": false, "hidden": 2, "volumes": [
            {"name": "v", "namespace": "shop", "claim": "data", "size": "1Gi", "node": "n1", "waitsFor": "pods"},
            {"name": "w", "namespace": null, "claim": null, "size": "2Gi", "node": null, "waitsFor": null},
        ]})));
        let lines = [
            "the files of PV w will be deleted (2Gi)",
            "the files of PVC shop/data will be deleted once no pod uses the PVC (PV v, 1Gi, node n1)",
            "the files of 2 volumes that you have no permission to read will be deleted",
        ];
        assert_eq!(forecast.lines("will"), lines);
        assert!(forecast.doubt().is_some() && DeletedVolumes(Err("refused".into())).doubt().is_some());
        assert_eq!(DeletedVolumes::none().doubt(), None);
    }
}
