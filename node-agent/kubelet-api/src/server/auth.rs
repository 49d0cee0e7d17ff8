//! Authentication and authorization at the node's port. Servers of the cluster decide both, and their answers are
//! cached as long as in a kubelet. A review also reports its request for the audit log, so one that must be recorded is
//! never allowed from the cache.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use copepod_api::{
    CollectMap, Status, User,
    audit::{KUBELET_CLIENT_ANNOTATION, KUBELET_URI_ANNOTATION},
};
use copepod_base::lock;
use copepod_cluster_client::{ApiClient, collection};
use http::{HeaderMap, header::AUTHORIZATION};
use k8s_openapi::api::{authentication::v1::TokenReview, authorization::v1::SubjectAccessReview};
use kube_core::{Request, params::PostParams};
use serde_json::{Value, json};
use tokio::{sync::Semaphore, time::Instant};

/// How long answers are cached: the user of a token, that a user is allowed to do something, and that a user is not.
const KNOWN: Duration = Duration::from_secs(120);
const ALLOWED: Duration = Duration::from_secs(300);
const REFUSED: Duration = Duration::from_secs(30);

/// The most cached answers of each kind. A node has few clients, and each makes few kinds of requests.
const ANSWERS_MAX: usize = 256;

/// Longer tokens cannot be valid.
const TOKEN_BYTES_MAX: usize = 16 << 10;

/// The most reviews at a time, so that a client with a new token in each request cannot overload the servers.
const QUESTIONS_MAX: usize = 4;
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// Sends reviews to the cluster.
#[tonic::async_trait]
pub trait ReviewClient: Send + Sync {
    /// Posts a review, and returns it with its status.
    async fn ask(&self, reviews: Request, question: Value) -> Result<Value, String>;
}

/// What a server's audit log learns of a request.
pub struct ReportedRequest<'a> {
    /// Its path and query.
    pub uri: &'a str,
    pub client: Option<IpAddr>,
    /// It is recorded each time, and not only when it is refused.
    pub is_sensitive: bool,
}

pub struct DelegatedAuth {
    tokens: Answers<Option<Arc<User>>>,
    rights: Answers<bool>,
    questions: Semaphore,
}

impl Default for DelegatedAuth {
    fn default() -> DelegatedAuth {
        DelegatedAuth {
            tokens: Answers::default(),
            rights: Answers::default(),
            questions: Semaphore::new(QUESTIONS_MAX),
        }
    }
}

impl DelegatedAuth {
    /// The user of a request without a client certificate.
    pub async fn by_token(&self, cluster: &dyn ReviewClient, headers: &HeaderMap) -> Result<Arc<User>, Status> {
        let token = headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok()).and_then(bearer);
        let token = token.filter(|token| token.len() <= TOKEN_BYTES_MAX).ok_or_else(unauthorized)?;
        if let Some(known) = self.tokens.get(token) {
            return known.ok_or_else(unauthorized);
        }
        let question = json!({
            "apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": token},
        });
        let status = self.ask(cluster, collection::<TokenReview>(None), question).await?;
        let user = (status["authenticated"] == true).then(|| Arc::new(user(&status["user"])));
        self.tokens.put(token, user.clone(), KNOWN);
        user.ok_or_else(unauthorized)
    }

    /// Whether a user has a right to one of these subresources of the node.
    pub async fn may(
        &self,
        cluster: &dyn ReviewClient,
        user: &User,
        node: &str,
        verb: &str,
        parts: &[&str],
        request: Option<&ReportedRequest<'_>>,
    ) -> Result<(), Status> {
        for part in parts {
            // Only the last review refuses the request.
            let reported = request.filter(|_| parts.last() == Some(part));
            let spec = json!({
                "user": user.name, "uid": user.uid, "groups": user.groups, "extra": user.extra,
                "resourceAttributes": {"verb": verb, "version": "v1", "resource": "nodes", "subresource": part, "name": node},
            });
            let name = spec.to_string();
            let must_report = reported.is_some_and(|request| request.is_sensitive);
            let allowed = match self.rights.get(&name).filter(|allowed| !(*allowed && must_report)) {
                Some(known) => known,
                None => {
                    let question = access_review(spec, reported);
                    let allowed =
                        self.ask(cluster, collection::<SubjectAccessReview>(None), question).await?["allowed"] == true;
                    if !(allowed && is_node(user)) {
                        self.rights.put(&name, allowed, if allowed { ALLOWED } else { REFUSED });
                    }
                    allowed
                }
            };
            if allowed {
                return Ok(());
            }
        }
        let parts = parts.join(" ");
        let words = format!("Forbidden (user={}, verb={verb}, resource=nodes, subresource(s)=[{parts}])", user.name);
        Err(Status::new(403, "Forbidden", words))
    }

    async fn ask(&self, cluster: &dyn ReviewClient, reviews: Request, question: Value) -> Result<Value, Status> {
        let asked = async {
            let _turn = self.questions.acquire().await.map_err(|error| error.to_string())?;
            cluster.ask(reviews, question).await
        };
        match tokio::time::timeout(ANSWER_MAX, asked).await {
            Ok(Ok(mut answer)) => Ok(answer.get_mut("status").map(Value::take).unwrap_or_default()),
            Ok(Err(why)) => Err(Status::unavailable(format!(
                "failed to authenticate and authorize the request with a server: {why}"
            ))),
            Err(_) => Err(Status::unavailable("timed out authenticating and authorizing the request with a server")),
        }
    }
}

fn access_review(spec: Value, reported: Option<&ReportedRequest<'_>>) -> Value {
    let annotations = reported.map(|request| {
        let client = request.client.map(|address| address.to_string()).unwrap_or_default();
        json!({KUBELET_URI_ANNOTATION: request.uri, KUBELET_CLIENT_ANNOTATION: client})
    });
    json!({
        "apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview",
        "metadata": {"annotations": annotations}, "spec": spec,
    })
}

/// The key of a node ends at once with its Node, so a permission of one is never cached.
pub fn is_node(user: &User) -> bool {
    user.is_in(copepod_identity::NODES_GROUP)
}

fn unauthorized() -> Status {
    Status::new(401, "Unauthorized", "Unauthorized")
}

fn bearer(value: &str) -> Option<&str> {
    let (scheme, token) = value.trim().split_once(' ')?;
    Some(token.trim()).filter(|token| scheme.eq_ignore_ascii_case("bearer") && !token.is_empty())
}

fn texts(value: &Value) -> Vec<Arc<str>> {
    value.as_array().into_iter().flatten().filter_map(Value::as_str).map(Arc::from).collect()
}

fn user(status: &Value) -> User {
    let extra = status["extra"].as_object().into_iter().flatten();
    User {
        name: status["username"].as_str().unwrap_or_default().into(),
        uid: status["uid"].as_str().map(Arc::from),
        groups: texts(&status["groups"]).into(),
        extra: Arc::new(extra.map(|(name, values)| (name.as_str().into(), texts(values))).collect_map()),
    }
}

/// Cached answers with their time of expiry.
struct Answers<T>(Mutex<BTreeMap<String, (Instant, T)>>);

impl<T> Default for Answers<T> {
    fn default() -> Answers<T> {
        Answers(Mutex::default())
    }
}

impl<T: Clone> Answers<T> {
    fn get(&self, question: &str) -> Option<T> {
        let answers = lock(&self.0);
        answers.get(question).filter(|(until, _)| Instant::now() < *until).map(|(_, answer)| answer.clone())
    }

    fn put(&self, question: &str, answer: T, counts_for: Duration) {
        let (mut answers, now) = (lock(&self.0), Instant::now());
        if answers.len() >= ANSWERS_MAX {
            answers.retain(|_, (until, _)| now < *until);
        }
        // Beyond the limit, answers are not cached.
        if answers.len() < ANSWERS_MAX {
            answers.insert(question.to_owned(), (now + counts_for, answer));
        }
    }
}

#[tonic::async_trait]
impl ReviewClient for ApiClient {
    async fn ask(&self, reviews: Request, question: Value) -> Result<Value, String> {
        let request = reviews.create(&PostParams::default(), question.to_string().into());
        self.json(request, ANSWER_MAX).await.map_err(|error| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Knows the token `good` as Ann's, who may read `metrics`. Records the reviews.
    #[derive(Default)]
    struct Town(Mutex<Vec<String>>);

    #[tonic::async_trait]
    impl ReviewClient for Town {
        async fn ask(&self, reviews: Request, question: Value) -> Result<Value, String> {
            let spec = &question["spec"];
            let (wish, is_token) = (&spec["resourceAttributes"], reviews.url_path.ends_with("/v1/tokenreviews"));
            let asked = if is_token { &spec["token"] } else { &wish["subresource"] }.as_str().unwrap().to_owned();
            lock(&self.0).push(asked.clone());
            let ann = json!({"username": "ann", "groups": ["people"], "extra": {"of": ["here"]}});
            Ok(match (is_token, &*asked) {
                (_, "down") => return Err("nobody answers".to_owned()),
                (true, token) => json!({"status": {"authenticated": token == "good", "user": ann}}),
                (false, part) => {
                    assert_eq!((&spec["groups"], &spec["extra"]), (&ann["groups"], &ann["extra"]));
                    json!({"status": {"allowed": part == "metrics" && wish["name"] == "n1"}})
                }
            })
        }
    }

    async fn comes(callers: &DelegatedAuth, town: &Town, header: &str) -> Result<String, u16> {
        let headers = HeaderMap::from_iter([(AUTHORIZATION, header.parse().unwrap())]);
        let user = callers.by_token(town, &headers).await;
        user.map(|user| user.name.to_string()).map_err(|refusal| refusal.code())
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_is_asked_once_for_a_while() {
        let (callers, town) = (DelegatedAuth::default(), Town::default());
        for _ in 0..3 {
            assert_eq!(comes(&callers, &town, "Bearer good").await, Ok("ann".to_owned()));
            assert_eq!(comes(&callers, &town, "bearer bad").await, Err(401));
        }
        assert_eq!(*lock(&town.0), ["good", "bad"]);
        tokio::time::advance(KNOWN).await;
        assert_eq!(comes(&callers, &town, "Bearer good").await, Ok("ann".to_owned()));
        assert_eq!(lock(&town.0).len(), 3);
        for header in ["Basic good", "Bearer", "Bearer  ", &format!("Bearer {}", "x".repeat(TOKEN_BYTES_MAX + 1))] {
            assert_eq!(comes(&callers, &town, header).await, Err(401), "{header}");
        }
        assert_eq!(lock(&town.0).len(), 3, "none of these is a token");
        assert_eq!(comes(&callers, &town, "Bearer down").await, Err(503));
        assert_eq!(comes(&callers, &town, "Bearer down").await, Err(503));
        assert_eq!(lock(&town.0).len(), 5, "that nobody answers is no answer");
    }

    #[tokio::test(start_paused = true)]
    async fn a_right_to_one_of_the_parts_is_enough() {
        let (callers, town) = (DelegatedAuth::default(), Town::default());
        let headers = HeaderMap::from_iter([(AUTHORIZATION, "Bearer good".parse().unwrap())]);
        let ann = callers.by_token(&town, &headers).await.unwrap();
        let may = async |parts: &[&str]| {
            callers.may(&town, &ann, "n1", "get", parts, None).await.map_err(|no| no.message().to_owned())
        };
        may(&["proxy", "metrics"]).await.unwrap();
        let refusal = may(&["pods", "proxy"]).await.unwrap_err();
        assert_eq!(refusal, "Forbidden (user=ann, verb=get, resource=nodes, subresource(s)=[pods proxy])");
        assert_eq!(*lock(&town.0), ["good", "proxy", "metrics", "pods"], "what was refused is known, too");
        tokio::time::advance(REFUSED).await;
        may(&["pods"]).await.unwrap_err();
        may(&["metrics"]).await.unwrap();
        assert_eq!(lock(&town.0).len(), 5, "what is allowed is believed for longer");
    }

    #[tokio::test]
    async fn the_permission_of_a_node_is_reviewed_each_time() {
        struct AllowsOnce(Mutex<bool>);

        #[tonic::async_trait]
        impl ReviewClient for AllowsOnce {
            async fn ask(&self, _: Request, _: Value) -> Result<Value, String> {
                Ok(json!({"status": {"allowed": std::mem::take(&mut *lock(&self.0))}}))
            }
        }

        let node = User { name: "system:node:n2".into(), groups: ["system:nodes".into()].into(), ..User::default() };
        let callers = DelegatedAuth::default();
        let cluster = AllowsOnce(Mutex::new(true));
        callers.may(&cluster, &node, "n1", "get", &["metrics"], None).await.unwrap();
        assert_eq!(callers.may(&cluster, &node, "n1", "get", &["metrics"], None).await.unwrap_err().code(), 403);
    }

    #[tokio::test]
    async fn each_command_is_reported_and_a_scrape_is_not() {
        #[derive(Default)]
        struct Allows(Mutex<Vec<Value>>);

        #[tonic::async_trait]
        impl ReviewClient for Allows {
            async fn ask(&self, _: Request, question: Value) -> Result<Value, String> {
                lock(&self.0).push(question["metadata"]["annotations"][KUBELET_URI_ANNOTATION].clone());
                Ok(json!({"status": {"allowed": true}}))
            }
        }

        let callers = DelegatedAuth::default();
        let cluster = Allows::default();
        for (uri, is_sensitive) in [("/run/a", true), ("/run/b", true), ("/other", false)] {
            let request = ReportedRequest { uri, client: None, is_sensitive };
            callers.may(&cluster, &User::default(), "n1", "create", &["proxy"], Some(&request)).await.unwrap();
        }
        assert_eq!(*lock(&cluster.0), ["/run/a", "/run/b"]);
    }

    #[test]
    fn answers_are_few() {
        let answers = Answers::default();
        (0..ANSWERS_MAX * 2).for_each(|number| answers.put(&number.to_string(), number, KNOWN));
        let n_answers = lock(&answers.0).len();
        assert_eq!((n_answers, answers.get("0"), answers.get("999")), (ANSWERS_MAX, Some(0), None));
    }
}
