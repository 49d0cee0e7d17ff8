//! Accepts the GatewayClasses whose Gateways nodes serve, and says what they can do.

use copepod_api::{Key, Plan, Timestamp, User};
use copepod_gateways::{
    listeners::is_served_class,
    objects::{self, GATEWAY_CLASSES, GatewayClass},
    references::GatewayFault,
};
use copepod_store::{View, WatchEvent};
use serde_json::{Value, json};

use super::{
    USER,
    conditions::{ConditionWriter, merged},
};
use crate::{Controller, requests};

pub const CONTROLLER: Controller =
    Controller { name: "gatewayclass-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

/// By their names in the Gateway API, in alphabetical order as it wants them.
const FEATURES: &[&str] = &[
    "BackendTLSPolicy",
    "BackendTLSPolicySANValidation",
    "GRPCRoute",
    "GRPCRouteNamedRouteRule",
    "Gateway",
    "GatewayAddressEmpty",
    "GatewayBackendClientCertificate",
    "GatewayFrontendClientCertificateValidation",
    "GatewayFrontendClientCertificateValidationInsecureFallback",
    "GatewayHTTPListenerIsolation",
    "GatewayHTTPSListenerDetectMisdirectedRequests",
    "GatewayInfrastructurePropagation",
    "GatewayPort8080",
    "GatewayStaticAddresses",
    "HTTPRoute",
    "HTTPRoute303RedirectStatusCode",
    "HTTPRoute307RedirectStatusCode",
    "HTTPRoute308RedirectStatusCode",
    "HTTPRouteBackendProtocolH2C",
    "HTTPRouteBackendProtocolWebSocket",
    "HTTPRouteBackendRequestHeaderModification",
    "HTTPRouteBackendTimeout",
    "HTTPRouteCORS",
    "HTTPRouteDestinationPortMatching",
    "HTTPRouteHostRewrite",
    "HTTPRouteMethodMatching",
    "HTTPRouteNamedRouteRule",
    "HTTPRouteParentRefPort",
    "HTTPRoutePathRedirect",
    "HTTPRoutePathRewrite",
    "HTTPRoutePortRedirect",
    "HTTPRouteQueryParamMatching",
    "HTTPRouteRequestMirror",
    "HTTPRouteRequestMultipleMirrors",
    "HTTPRouteRequestPercentageMirror",
    "HTTPRouteRequestTimeout",
    "HTTPRouteResponseHeaderModification",
    "HTTPRouteRetry",
    "HTTPRouteRetryBackendTimeout",
    "HTTPRouteRetryConnectionError",
    "HTTPRouteSchemeRedirect",
    "ListenerSet",
    "ReferenceGrant",
    "TCPRoute",
    "TLSRoute",
    "TLSRouteModeMixed",
    "TLSRouteModeTerminate",
    "UDPRoute",
];

fn all(view: &View) -> Vec<Key> {
    view.keys(&GATEWAY_CLASSES)
}

fn wakes(_: &View, event: &WatchEvent) -> Vec<Key> {
    let key = &event.object.key;
    (key.resource == GATEWAY_CLASSES && super::is_change(event)).then(|| key.clone()).into_iter().collect()
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let Some(object) = view.object(key).filter(|_| is_served_class(view, key.name())) else { return plan };
    let class = objects::read::<GatewayClass>(object);
    let writer = ConditionWriter { object, now };
    let parameters = class.spec.parameters_ref.as_ref().map(|parameters| {
        let message =
            format!("GatewayClass parameters are not supported; remove the parametersRef to {}", parameters.name);
        GatewayFault::new("InvalidParameters", message)
    });
    let fresh = vec![
        writer.result("Accepted", parameters.as_ref().map_or(Ok(()), Err)),
        writer.result("SupportedVersion", Ok(())),
    ];
    let features: Vec<Value> = FEATURES.iter().map(|name| json!({"name": name})).collect();
    let status = json!({"conditions": merged(&class.status.conditions, fresh), "supportedFeatures": features});
    plan.requests.extend(requests::set_status_fields(&User::system(USER), object, &status));
    plan
}
