//! Bearer tokens: issued, used, reviewed, and invalid once an object that they are bound to is gone.

use copepod_api::Timestamp;
use copepod_identity::{AccountKeys, Jwt, KeyRotation};
use http::Method;
use serde_json::{Value, json};

use super::{
    MAPS, PODS,
    client::{As, Http, TestApiServer, TestResponse},
    cluster, pod,
};

const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const SECRETS: &str = "/api/v1/namespaces/kube-system/secrets";
const WHO: &str = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

/// A cluster with signing keys and the service account `bot`; an administrator, and a client without a certificate.
async fn world() -> (TestApiServer, Http, Http) {
    let (server, admin) = cluster().await;
    assert_eq!(admin.post(SECRETS, &AccountKeys::create().unwrap()).await.code, 201);
    assert_eq!(admin.post(ACCOUNTS, &json!({"metadata": {"name": "bot"}})).await.code, 201);
    let bearer = server.client(As::Nobody);
    (server, admin, bearer)
}

async fn request(admin: &Http, spec: Value) -> TestResponse {
    admin.post(&format!("{ACCOUNTS}/bot/token"), &json!({ "spec": spec })).await
}

fn token(answer: &TestResponse) -> String {
    assert_eq!(answer.code, 201, "{}", answer.text);
    answer.json()["status"]["token"].as_str().unwrap().to_owned()
}

async fn with(http: &Http, method: Method, path: &str, token: &str, body: &str) -> TestResponse {
    http.send(method, path, &[("authorization", &format!("Bearer {token}"))], body).await
}

/// The user of a token, or the code of the error.
async fn who(http: &Http, token: &str) -> Result<Value, u16> {
    let answer = with(http, Method::POST, WHO, token, "{}").await;
    if answer.code == 201 { Ok(answer.json()["status"]["userInfo"].clone()) } else { Err(answer.code) }
}

async fn review(admin: &Http, token: &str, audiences: Value) -> Value {
    let review = json!({"spec": {"token": token, "audiences": audiences}});
    admin.post("/apis/authentication.k8s.io/v1/tokenreviews", &review).await.json()["status"].clone()
}

#[tokio::test]
async fn a_token_is_its_service_account() {
    let (_server, admin, http) = world().await;
    let issued = request(&admin, json!({})).await;
    assert_eq!(issued.json()["spec"], json!({"audiences": [ISSUER], "expirationSeconds": 3600}));
    let token = token(&issued);
    let me = who(&http, &token).await.unwrap();
    assert_eq!(me["username"], "system:serviceaccount:default:bot");
    assert_eq!(
        me["groups"],
        json!(["system:serviceaccounts", "system:serviceaccounts:default", "system:authenticated"])
    );
    assert!(me["extra"]["authentication.kubernetes.io/credential-id"][0].as_str().unwrap().starts_with("JTI="));
    // Roles decide what the service account may do.
    let refusal = with(&http, Method::GET, MAPS, &token, "").await.refusal();
    assert!(refusal.contains("User \"system:serviceaccount:default:bot\" cannot list resource"), "{refusal}");
    assert_eq!(who(&http, &format!("{token}x")).await, Err(401));
    assert_eq!(who(&http, "nonsense").await, Err(401));

    let keys = with(&http, Method::GET, "/openid/v1/jwks", &token, "").await;
    assert_eq!((keys.code, &keys.json()["keys"][0]["alg"]), (200, &json!("ES256")));
    let issuer = with(&http, Method::GET, "/.well-known/openid-configuration", &token, "").await;
    assert_eq!(issuer.json()["issuer"], ISSUER);
}

#[tokio::test]
async fn who_comes_with_a_token_may_begin_with_much() {
    let (server, admin, _) = world().await;
    let token = token(&request(&admin, json!({})).await);
    let large = json!({"more": "x".repeat(1 << 20)}).to_string();
    for protocol in [&b"h2"[..], b"http/1.1"] {
        let http = server.client_with(As::Nobody, &[protocol]);
        assert_eq!(with(&http, Method::POST, WHO, &token, &large).await.code, 201);
    }
    let http = server.client(As::Nobody);
    for _ in 0..3 {
        assert_eq!(with(&http, Method::POST, WHO, "nonsense", &large).await.code, 401);
    }
    assert_eq!(with(&http, Method::POST, WHO, &token, &large).await.code, 201, "nonsense is forgotten");
}

#[tokio::test]
async fn a_token_ends_with_what_it_is_bound_to() {
    let (server, admin, http) = world().await;
    let mut own = pod("p");
    own["spec"]["serviceAccountName"] = json!("bot");
    let made = admin.post(PODS, &own).await.json();
    let bound = |uid: &Value| json!({"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": uid}});
    let of_pod = token(&request(&admin, bound(&made["metadata"]["uid"])).await);
    let me = who(&http, &of_pod).await.unwrap();
    assert_eq!(me["extra"]["authentication.kubernetes.io/pod-name"], json!(["p"]));
    assert_eq!(me["extra"]["authentication.kubernetes.io/node-name"], json!(["n1"]));
    let node = server.client(As::Node);
    token(&request(&node, bound(&made["metadata"]["uid"])).await);
    let mut for_vault = bound(&made["metadata"]["uid"]);
    for_vault["audiences"] = json!(["vault"]);
    let strange = request(&node, for_vault).await.refusal();
    assert!(strange.ends_with("the pod has no projected token volume for the audience \"vault\""), "{strange}");
    let unbound = request(&node, json!({})).await.refusal();
    assert!(unbound.ends_with("node requested token not bound to a pod"), "{unbound}");
    let other = request(&admin, bound(&json!("another"))).await;
    assert!(other.refusal().starts_with("409 Conflict"), "{}", other.text);

    let delete = async |path: String| {
        let code = admin.send(Method::DELETE, &format!("{path}?gracePeriodSeconds=0"), &[], "").await.code;
        assert_eq!(code, 200, "{path}");
    };
    delete(format!("{PODS}/p")).await;
    assert_eq!(who(&http, &of_pod).await, Err(401));

    let free = token(&request(&admin, json!({})).await);
    delete(format!("{ACCOUNTS}/bot")).await;
    assert_eq!(who(&http, &free).await, Err(401));
    // A service account that is created again with the same name is another one.
    admin.post(ACCOUNTS, &json!({"metadata": {"name": "bot"}})).await;
    assert_eq!(who(&http, &free).await, Err(401));
}

#[tokio::test]
async fn what_makes_no_sense_is_refused() {
    let (_server, admin, _) = world().await;
    let refused = async |spec: Value| request(&admin, spec).await.refusal();
    assert_eq!(
        refused(json!({"expirationSeconds": 60})).await,
        "422 Invalid: TokenRequest.authentication.k8s.io \"\" is invalid: spec.expirationSeconds: Invalid value: 60: \
         may not specify a duration less than 10 minutes"
    );
    let bound = |kind: &str, name: &str| json!({"boundObjectRef": {"apiVersion": "v1", "kind": kind, "name": name}});
    assert_eq!(
        refused(bound("ConfigMap", "a")).await,
        "400 BadRequest: cannot bind token to object of type /v1, Kind=ConfigMap"
    );
    assert_eq!(refused(bound("Pod", "gone")).await, "404 NotFound: pods \"gone\" not found");
    admin.post(PODS, &pod("other")).await;
    assert!(refused(bound("Pod", "other")).await.contains("running with different serviceaccount name"));
    let unknown = admin.post(&format!("{ACCOUNTS}/gone/token"), &json!({})).await;
    assert_eq!(unknown.refusal(), "404 NotFound: serviceaccounts \"gone\" not found");
}

#[tokio::test]
async fn a_token_is_reviewed_for_those_it_is_meant_for() {
    let (_server, admin, http) = world().await;
    let vault = token(&request(&admin, json!({"audiences": ["vault"]})).await);
    assert_eq!(who(&http, &vault).await, Err(401));
    let good = review(&admin, &vault, json!(["vault", "other"])).await;
    assert_eq!((&good["authenticated"], &good["audiences"]), (&json!(true), &json!(["vault"])));
    assert_eq!(good["user"]["username"], "system:serviceaccount:default:bot");
    let bad = review(&admin, &vault, json!(["other"])).await;
    assert!(bad.get("authenticated").is_none() && !bad["error"].as_str().unwrap().is_empty(), "{bad}");
}

#[tokio::test]
async fn a_token_in_a_secret_is_good_as_long_as_the_secret_holds_it() {
    let (server, admin) = cluster().await;
    let keys = AccountKeys::create().unwrap();
    admin.post(SECRETS, &keys).await;
    let account = admin.post(ACCOUNTS, &json!({"metadata": {"name": "bot"}})).await.json();
    let claims = copepod_identity::legacy_claims("default", "bot", account["metadata"]["uid"].as_str().unwrap(), "s");
    let token = AccountKeys::read(&keys).unwrap().sign(&claims).unwrap();
    let http = server.client(As::Nobody);
    assert_eq!(who(&http, &token).await, Err(401));
    let secrets = "/api/v1/namespaces/default/secrets";
    admin.post(secrets, &json!({"metadata": {"name": "s"}, "stringData": {"token": token}})).await;
    assert_eq!(who(&http, &token).await.unwrap()["username"], "system:serviceaccount:default:bot");
    let empty = json!({"data": {"token": null}});
    admin.patch(&format!("{secrets}/s"), "application/merge-patch+json", &empty).await;
    assert_eq!(who(&http, &token).await, Err(401));
}

#[tokio::test]
async fn machines_begin_with_tokens_of_their_own() {
    let (_server, admin, http) = world().await;
    let secret = |more: Value| {
        let mut data = json!({
            "token-id": "abcdef", "token-secret": "0123456789abcdef", "usage-bootstrap-authentication": "true",
            "auth-extra-groups": "system:bootstrappers:workers",
        });
        for (name, value) in more.as_object().unwrap() {
            data[name] = value.clone();
        }
        json!({"metadata": {"name": "bootstrap-token-abcdef"}, "type": "bootstrap.kubernetes.io/token", "stringData": data})
    };
    let token = "abcdef.0123456789abcdef";
    assert_eq!(who(&http, token).await, Err(401));
    assert_eq!(admin.post(SECRETS, &secret(json!({}))).await.code, 201);
    let me = who(&http, token).await.unwrap();
    assert_eq!(me["username"], "system:bootstrap:abcdef");
    assert_eq!(me["groups"], json!(["system:bootstrappers", "system:bootstrappers:workers", "system:authenticated"]));
    assert_eq!(who(&http, "abcdef.0123456789abcdee").await, Err(401));
    let own = format!("{SECRETS}/bootstrap-token-abcdef");
    for wrong in [
        json!({"expiration": "2020-01-01T00:00:00Z"}),
        json!({"usage-bootstrap-authentication": "false"}),
        json!({"auth-extra-groups": "system:masters"}),
    ] {
        assert_eq!(admin.send(Method::DELETE, &own, &[], "").await.code, 200);
        assert_eq!(admin.post(SECRETS, &secret(wrong.clone())).await.code, 201);
        assert_eq!(who(&http, token).await, Err(401), "{wrong}");
    }
}

#[tokio::test]
async fn tokens_stay_good_while_the_key_is_rotated_until_it_is_dropped() {
    let (_server, admin, http) = world().await;
    let path = format!("{SECRETS}/{}", AccountKeys::SECRET);
    let old = token(&request(&admin, json!({})).await);
    let mut rotation = KeyRotation::of(admin.get(&path).await.json());
    let (first, _) = rotation.keys().pop_first().unwrap();
    rotation.rotate(Timestamp::now()).unwrap();
    let put = admin.send(Method::PUT, &path, &[], &rotation.into_secret().to_string()).await;
    assert_eq!(put.code, 200, "{}", put.text);
    let new = token(&request(&admin, json!({})).await);
    assert!(who(&http, &old).await.is_ok() && who(&http, &new).await.is_ok());
    let keys = with(&http, Method::GET, "/openid/v1/jwks", &new, "").await;
    assert_eq!(keys.json()["keys"].as_array().unwrap().len(), 2);

    let mut rotation = KeyRotation::of(admin.get(&path).await.json());
    rotation.remove(&first).unwrap();
    admin.send(Method::PUT, &path, &[], &rotation.into_secret().to_string()).await;
    assert_eq!(who(&http, &old).await, Err(401));
    assert!(who(&http, &new).await.is_ok());
}

#[tokio::test]
async fn the_default_token_of_a_pod_lasts_a_year_but_no_longer_than_the_pod() {
    let (_server, admin, http) = world().await;
    let mut bound = pod("p");
    bound["spec"]["serviceAccountName"] = json!("bot");
    admin.post(PODS, &bound).await;
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "name": "p"});
    let lifetime = |token: &str| {
        let claims = Jwt::parse(token).unwrap().claims;
        claims["exp"].as_i64().unwrap() - claims["iat"].as_i64().unwrap()
    };
    for (spec, seconds) in [
        (json!({"expirationSeconds": 3607}), 3607),
        (json!({"expirationSeconds": 3600, "boundObjectRef": pod}), 3600),
        (json!({"expirationSeconds": 3607, "boundObjectRef": pod, "audiences": ["vault"]}), 3607),
    ] {
        assert_eq!(lifetime(&token(&request(&admin, spec).await)), seconds);
    }
    let issued = request(&admin, json!({"expirationSeconds": 3607, "boundObjectRef": pod})).await;
    let extended = token(&issued);
    assert_eq!(lifetime(&extended), 365 * 24 * 3600);
    let renewal: Timestamp = issued.json()["status"]["expirationTimestamp"].as_str().unwrap().parse().unwrap();
    assert_eq!(Jwt::parse(&extended).unwrap().claims["kubernetes.io"]["warnafter"], renewal.as_second());
    assert!(who(&http, &extended).await.is_ok());
    admin.send(Method::DELETE, &format!("{PODS}/p?gracePeriodSeconds=0"), &[], "").await;
    assert_eq!(who(&http, &extended).await, Err(401));
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn another_issuer_and_an_rsa_key_are_published_and_earlier_tokens_stay_good() {
    let (_server, admin, http) = world().await;
    let path = format!("{SECRETS}/{}", AccountKeys::SECRET);
    let rsa = std::process::Command::new("openssl").args(["genrsa", "2048"]).output().unwrap().stdout;
    let change = async |issuer: Option<&str>| {
        let mut rotation = KeyRotation::of(admin.get(&path).await.json());
        let name = rotation.import(&rsa).unwrap();
        rotation.activate(&name, Timestamp::now());
        rotation.set_issuer(issuer);
        admin.send(Method::PUT, &path, &[], &rotation.into_secret().to_string()).await
    };

    let mut tokens = vec![token(&request(&admin, json!({})).await)];
    for issuer in [Some("https://a.example.org/"), Some("https://b.example.org/c"), None] {
        assert_eq!(change(issuer).await.code, 200);
        let issuer = issuer.unwrap_or(ISSUER);
        let new = token(&request(&admin, json!({})).await);
        let discovery = admin.get("/.well-known/openid-configuration").await.json();
        assert_eq!(discovery["issuer"], issuer);
        assert_eq!(discovery["jwks_uri"], format!("{}/openid/v1/jwks", issuer.trim_end_matches('/')));
        assert_eq!(discovery["id_token_signing_alg_values_supported"], json!(["ES256", "RS256"]));
        let keys = admin.get("/openid/v1/jwks").await.json();
        let rsa: Vec<Value> =
            keys["keys"].as_array().unwrap().iter().filter(|key| key["kty"] == "RSA").cloned().collect();
        let parsed = Jwt::parse(&new).unwrap();
        assert!(parsed.is_signed_by(&rsa) && parsed.claims["iss"] == issuer);
        tokens.push(new);
        for token in &tokens {
            assert!(who(&http, token).await.is_ok(), "{issuer}");
        }
    }
}
