//! Admission of the verb CONNECT; its object is built from the options in the query.

use copepod_api::{StatusResult, Timestamp, User};
use copepod_registry::{ConnectRequest, TxnEnv, admit_connect};
use serde_json::{Value, json};

use crate::{
    frontend::ApiFrontend,
    requests::{query::Query, request_info::RequestInfo},
};

/// Calls the admission webhooks for a connection; returns their warnings.
pub async fn ask(front: &ApiFrontend, user: &User, info: &RequestInfo, query: &Query) -> StatusResult<Vec<String>> {
    let target = info.target();
    let options = options(info, query)?;
    let connection = ConnectRequest { entry: &info.entry, user, target: &target, options: &options };
    let decide = |answers| {
        // Admission of a connection needs no random numbers.
        let mut env = TxnEnv { now: Timestamp::now(), dice: &mut || 0 };
        std::future::ready(admit_connect(&front.store.view(), &connection, &mut env, answers))
    };
    front.webhooks.decide_with_webhooks(|| front.store.view(), decide).await
}

/// `PodExecOptions`, `ServiceProxyOptions` and the like.
fn options(info: &RequestInfo, query: &Query) -> StatusResult<Value> {
    let kind = match &*info.subresource {
        "exec" => "PodExecOptions".to_owned(),
        "attach" => "PodAttachOptions".to_owned(),
        "portforward" => "PodPortForwardOptions".to_owned(),
        _ => format!("{}ProxyOptions", info.entry.kind.name),
    };
    let mut options = json!({"apiVersion": info.entry.kind.api_version(), "kind": kind});
    match &*info.subresource {
        "exec" | "attach" => {
            for flag in ["stdin", "stdout", "stderr", "tty"] {
                if query.flag(flag) {
                    options[flag] = true.into();
                }
            }
            if let Some(container) = query.text("container") {
                options["container"] = container.into();
            }
            let command: Vec<&str> = query.all("command").collect();
            if info.subresource == "exec" {
                options["command"] = json!(command);
            }
        }
        "portforward" => {
            let ports = query.all("ports").flat_map(|ports| ports.split(','));
            options["ports"] = ports.filter_map(|port| port.parse::<u16>().ok()).collect();
        }
        _ => options["path"] = query.text("path").unwrap_or_default().into(),
    }
    Ok(options)
}
