//! Ingresses with annotations, and the rules that come of them.

use serde_json::{Value, json};

use super::convert;

/// For `a.test`, to the service of its own name. Annotations are `NAME=VALUE`, divided by spaces.
fn ingress(name: &str, path: &str, annotations: &str) -> Value {
    let annotations = annotations.split(' ').filter_map(|pair| pair.split_once('='));
    let annotations: Value =
        annotations.map(|(name, value)| (format!("nginx.ingress.kubernetes.io/{name}"), value)).collect();
    let backend = json!({"service": {"name": name, "port": {"number": 80}}});
    let paths = json!([{"path": path, "pathType": "ImplementationSpecific", "backend": backend}]);
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": name, "annotations": annotations},
        "spec": {"ingressClassName": "nginx", "rules": [{"host": "a.test", "http": {"paths": paths}}]},
    })
}

/// A line for each listener and rule.
fn lines(objects: &[Value]) -> String {
    let converted = convert(objects).unwrap().objects;
    let lists = converted.iter().flat_map(|object| ["listeners", "rules"].map(|list| object["spec"][list].as_array()));
    lists.flatten().flatten().map(|item| item.to_string().replace('"', "") + "\n").collect()
}

#[test]
fn a_host_with_tls_is_redirected_and_its_prefix_replaced() {
    let mut shop = ingress("shop", "/shop(/|$)(.*)", "rewrite-target=/$2");
    shop["spec"]["tls"] = json!([{"hosts": ["*.test"], "secretName": "all"}]);
    insta::assert_snapshot!(lines(&[shop]), @r"
    {hostname:a.test,name:a.test-http,port:80,protocol:HTTP}
    {hostname:a.test,name:a.test-https,port:443,protocol:HTTPS,tls:{certificateRefs:[{name:all}]}}
    {filters:[{requestRedirect:{scheme:https,statusCode:308},type:RequestRedirect}],matches:[{path:{type:PathPrefix,value:/shop}}]}
    {backendRefs:[{name:shop,port:80}],filters:[{type:URLRewrite,urlRewrite:{path:{replacePrefixMatch:/,type:ReplacePrefixMatch}}}],matches:[{path:{type:PathPrefix,value:/shop}}]}
    ");
}

#[test]
fn a_canary_is_chosen_by_header_then_cookie_then_weight() {
    let canary = ingress("new", "/", "canary=true canary-weight=5 canary-by-header=X-New canary-by-cookie=new");
    insta::assert_snapshot!(lines(&[ingress("old", "/", ""), canary, ingress("alone", "/alone", "canary=true")]), @r"
    {hostname:a.test,name:a.test-http,port:80,protocol:HTTP}
    {backendRefs:[{name:new,port:80}],matches:[{headers:[{name:x-new,value:always}],path:{type:PathPrefix,value:/}}]}
    {backendRefs:[{name:old,port:80}],matches:[{headers:[{name:x-new,value:never}],path:{type:PathPrefix,value:/}}]}
    {backendRefs:[{name:new,port:80}],matches:[{headers:[{name:cookie,type:RegularExpression,value:(?:.*; *)?new=always(?:;.*)?}],path:{type:PathPrefix,value:/}}]}
    {backendRefs:[{name:old,port:80}],matches:[{headers:[{name:cookie,type:RegularExpression,value:(?:.*; *)?new=never(?:;.*)?}],path:{type:PathPrefix,value:/}}]}
    {backendRefs:[{name:old,port:80,weight:95},{name:new,port:80,weight:5}],matches:[{path:{type:PathPrefix,value:/}}]}
    ");
}

#[test]
fn a_named_port_takes_its_number_from_the_service() {
    let mut web = ingress("web", "/", "");
    web["spec"]["rules"][0]["http"]["paths"][0]["backend"]["service"]["port"] = json!({"name": "http"});
    let service =
        json!({"kind": "Service", "metadata": {"name": "web"}, "spec": {"ports": [{"name": "http", "port": 81}]}});
    assert!(lines(&[web.clone(), service]).contains("{name:web,port:81}"));
    assert!(convert(&[web]).unwrap_err().contains("add the manifest of the Service web"));
}

#[test]
fn what_has_no_counterpart_is_named_and_no_guard_is_dropped() {
    for (annotations, why) in [
        ("auth-url=http://a/", "cannot enforce"),
        ("whitelist-source-range=192.0.2.0/24", "cannot enforce"),
        ("server-snippet=a", "cannot enforce"),
        ("permanent-redirect=https://b.test/x$uri", "cannot express"),
        ("rewrite-target=/$1/x", "replaces prefixes only"),
    ] {
        assert!(convert(&[ingress("web", "/(.*)", annotations)]).unwrap_err().contains(why), "{annotations}");
    }
    assert_eq!(convert(&[ingress("web", "/", "server-alias=b.test proxy-body-size=1m")]).unwrap().warnings.len(), 2);
}
