//! Checks whether extension API servers are available, while this server leads.

use std::{sync::Arc, time::Duration};

use copepod_api::{Key, Timestamp, User};
use copepod_apiserver::{API_SERVICES, Tunnels, availability};
use copepod_base::task;
use copepod_store::ClusterStore;
use futures::future::{BoxFuture, join_all};
use serde_json::Value;

use super::status;

/// How often they are checked. Requests to one that has died are answered with errors for as long.
const LOOK_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps the status of their APIServices up to date, until dropped.
pub fn run(store: Arc<dyn ClusterStore>, tunnels: Arc<dyn Tunnels>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let user = User::system("system:kube-aggregator");
        let mut cursor = store.watch(Some(API_SERVICES), store.view().revision());
        loop {
            let view = store.view();
            let remotes = availability::registered_versions(&view);
            let has_some = !remotes.is_empty();
            let looks = remotes.into_iter().map(|(group, version)| {
                let (view, tunnels) = (view.clone(), tunnels.clone());
                task::contain_async("API service check", format!("{version}.{group}"), async move {
                    let finding = availability::check_availability(&view, &*tunnels, &group, &version).await?;
                    let name = format!("{version}.{group}");
                    let before = view.object(&Key::new(API_SERVICES, "", name.as_str()))?;
                    let before: Value = serde_json::from_slice(&before.bytes()).ok()?;
                    Some((name, before, finding))
                })
            });
            for (name, before, finding) in join_all(looks).await.into_iter().flatten().flatten() {
                let condition = (finding.is_available, finding.reason, finding.message.as_str());
                if let Some(request) = status(&user, &name, &before, condition, Timestamp::now())
                    && let Err(status) = store.submit(vec![request]).await
                {
                    tracing::debug!(name, %status, "the state of a program could not be told");
                }
            }
            tokio::select! {
                // A Service may come or go without an event of its APIService.
                () = tokio::time::sleep(LOOK_INTERVAL), if has_some => (),
                events = cursor.next() => if events.is_err() {
                    cursor = store.watch(Some(API_SERVICES), store.view().revision());
                },
            }
        }
    })
}
