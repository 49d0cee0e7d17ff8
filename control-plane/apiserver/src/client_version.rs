//! Refuses Copepod's own client if it is too old, and reports the cluster level to it. Other clients are not affected.

use std::sync::Arc;

use axum::{
    extract::{Request, State},
    middleware::{self, Next},
    response::Response,
};
use copepod_api::{ClusterLevel, Status};
use copepod_upgrades::{LEVEL_HEADER, precedes_previous_release};
use http::{Method, header::USER_AGENT};

use crate::{
    connections::routes::{DirectHandler, ServerRoutes},
    frontend::ApiFrontend,
    requests::{negotiation::Encoding, response},
};

/// What `copepod version` reads. It works with a client of any version.
const VERSION_PATHS: [&str; 2] = ["/version", "/copepod/v1/upgrade"];

/// Adds the check to all routes.
pub fn checked(routes: ServerRoutes, front: Arc<ApiFrontend>) -> ServerRoutes {
    let layer = |State(front), request: Request, next: Next| check(front, request, |request| next.run(request));
    let router = routes.router.layer(middleware::from_fn_with_state(front.clone(), layer));
    let api = routes.api.map(|api| -> DirectHandler {
        Arc::new(move |request| {
            if client_version(&request).is_none() {
                return api(request);
            }
            let api = api.clone();
            Box::pin(check(front.clone(), request, move |request| api(request)))
        })
    });
    ServerRoutes { router, api }
}

async fn check<F: Future<Output = Response>>(
    front: Arc<ApiFrontend>,
    request: Request,
    answer: impl FnOnce(Request) -> F,
) -> Response {
    let Some(version) = client_version(&request) else { return answer(request).await };

    let asks_for_version = request.method() == Method::GET && VERSION_PATHS.contains(&request.uri().path());
    if precedes_previous_release(version) && !asks_for_version {
        let message = format!(
            "this client is Copepod {version}, and the server needs {} or later; install Copepod {}",
            ClusterLevel::PREVIOUS_RELEASE,
            env!("CARGO_PKG_VERSION")
        );
        // Those clients take 400 to 405 for a missing feature, and repeat a request after 409, 410, 429 and 5xx.
        return response::from_status(&Status::new(412, "ClientTooOld", message), Encoding::Json);
    }

    // A lower stored level lasts only until the leader has converted the data.
    let level = front.store.view().level().max(ClusterLevel::OLDEST);
    let mut response = answer(request).await;
    response.headers_mut().insert(LEVEL_HEADER, level.0.into());
    response
}

fn client_version(request: &Request) -> Option<&str> {
    let (name, version) = request.headers().get(USER_AGENT)?.to_str().ok()?.split_once('/')?;
    matches!(name, "copepod" | "copepod-run").then_some(version)
}
