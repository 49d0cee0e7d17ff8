//! The part of `copepod why node/NAME` that shows how the node reaches the pods of the others.

use std::time::Duration;

use copepod_api::percent_encoding::encode;
use serde_json::{Value, json};

use crate::{
    connection::Client,
    output::{list, plain, say, table, text},
};

/// The node probes its peers for some seconds before it answers.
const ANSWER_MAX: Duration = Duration::from_secs(15);

/// Returns `None` if the request is refused, for example because the user may not read `nodes/proxy`.
pub async fn fetch(client: &Client, node: &str) -> Option<Value> {
    let path = format!("/api/v1/nodes/{}/proxy/network/peers", encode(node));
    match tokio::time::timeout(ANSWER_MAX, client.get(&path)).await {
        Ok(Ok(Ok(report))) => Some(report),
        Ok(Ok(Err(status))) if status.code() != 503 => None,
        _ => Some(json!({"problem": "the node's agent does not answer, so its paths to other nodes are unknown"})),
    }
}

pub fn print(report: &Value) {
    let row = |peer: &Value| {
        let handshake = peer["handshakeSecondsAgo"].as_u64().map_or("-".to_owned(), |ago| format!("{ago}s ago"));
        let mtu = peer["mtu"].as_u64().map_or("-".to_owned(), |mtu| mtu.to_string());
        let [node, path, encryption] = ["node", "path", "encryption"].map(|field| plain(text(&peer[field])));
        let probe = peer["probe"].as_str().map_or("-".to_owned(), plain);
        [node, path, encryption, handshake, mtu, probe]
    };
    let mut rows: Vec<[String; 6]> = list(&report["peers"]).iter().map(row).collect();
    if !rows.is_empty() {
        rows.sort();
        rows.insert(0, ["PEER", "PATH", "ENCRYPTION", "HANDSHAKE", "MTU", "PROBE"].map(str::to_owned));
        say!("pod traffic to other nodes:");
        table(&rows).lines().for_each(|line| say!("  {line}"));
    }
    if let Some(problem) = report["problem"].as_str() {
        say!("{}", plain(problem));
    }
}
