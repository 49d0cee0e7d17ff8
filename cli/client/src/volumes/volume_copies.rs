//! Asks the leader which copies of local volumes the nodes have.

use copepod_api::volume_copies::{CopyQuery, CopyReport};
use serde_json::json;

use crate::{
    connection::Client,
    error::{CliResult, ErrorContext},
    output::with_progress,
    volumes::volume_operations,
};

pub async fn report(client: &Client, query: &CopyQuery) -> CliResult<CopyReport> {
    let asked = volume_operations::query(client, "/copepod/v1/volume-copies", json!(query));
    let response = with_progress(|| "the nodes are listing their volumes".to_owned(), asked).await?;
    serde_json::from_value(response?).context("the server's list of copies")
}
