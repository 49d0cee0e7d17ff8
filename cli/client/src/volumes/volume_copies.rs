//! Asks the leader which copies of local volumes the nodes have.

use copepod_api::volume_copies::{CopyQuery, CopyReport};
use serde_json::json;

use crate::{
    connection::Client,
    error::{CliResult, ErrorContext, if_found},
    output::with_progress,
    volumes::volume_operations,
};

/// `None` if the leader's version knows no copies.
pub async fn report(client: &Client, query: &CopyQuery) -> CliResult<Option<CopyReport>> {
    let asked = volume_operations::query(client, "/copepod/v1/volume-copies", json!(query));
    let response = with_progress(|| "the nodes are listing their volumes".to_owned(), asked).await?;
    let Some(report) = if_found(response)? else { return Ok(None) };
    serde_json::from_value(report).context("the server's list of copies")
}
