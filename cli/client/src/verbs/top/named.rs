//! Resolves the name in `copepod top web` and `copepod top node n1` to the rows that it selects.

use k8s_openapi::api::core::v1::{Node, Pod};

use crate::{
    cluster::targets::pods::{self, PodSelection},
    connection::Client,
    error::{CliError, CliResult},
};

/// Returns the name of a node, after checking that it exists.
pub(super) async fn node(client: &Client, name: &str) -> CliResult<Vec<String>> {
    client.api::<Node>(None).get(name).await??;
    Ok(vec![name.to_owned()])
}

/// Returns the names of the pods that a name refers to.
pub(super) async fn pods(client: &Client, namespace: &str, name: &str) -> CliResult<Vec<String>> {
    let source = pods::source(name, client, namespace).await?;
    let selection = PodSelection::of(&source.what, client, namespace).await?;
    let mut listed = client.api::<Pod>(namespace).list(selection.params.clone()).await?;
    listed.retain(|pod| selection.has(pod));
    if listed.is_empty() {
        return Err(CliError::new(format!("no pods found for {}", source.what)));
    }

    Ok(listed.iter().map(|pod| copepod_api::json::text_at(pod, "metadata.name").to_owned()).collect())
}
