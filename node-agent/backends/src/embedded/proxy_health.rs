//! Health checks for load balancers: whether this node forwards service traffic, and whether it has endpoints of a
//! service.
//!
//! Load balancers use HTTP, with the ports and answers of kube-proxy.

use std::{
    collections::BTreeMap,
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use copepod_api::{Timestamp, time::rfc3339};
use copepod_base::{lock, task};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::Semaphore,
    task::AbortHandle,
};

/// The ports of kube-proxy's health check, which is public, and of its status, which is for programs of the machine.
const HEALTH: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::UNSPECIFIED), 10256);
const STATUS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 10249);

/// How long a change may be pending until the node counts as unhealthy; the same as in kube-proxy.
const CHANGE_MAX: Duration = Duration::from_secs(60);

/// Anybody can connect, so requests are limited in size, time and number.
const QUESTION_BYTES_MAX: usize = 4096;
const QUESTION_MAX: Duration = Duration::from_secs(5);
const QUESTIONS_MAX: usize = 64;

/// The pause after an error of the socket.
const REST: Duration = Duration::from_millis(100);

/// A service with a health check port of its own (`healthCheckNodePort`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceHealthCheck {
    pub namespace: String,
    pub name: String,
    /// The number of its ready endpoints on this node.
    pub n_local: usize,
}

pub struct ProxyHealthServer {
    state: Arc<Mutex<State>>,
    /// The health check ports of services.
    ports: Mutex<BTreeMap<u16, AbortHandle>>,
    is_dual_stack: bool,
}

#[derive(Default)]
struct State {
    /// Since when a change has been pending.
    changing: Option<Instant>,
    changed: Option<Timestamp>,
    /// The cluster has this node's routes: it was not deleted.
    is_member: bool,
    checks: BTreeMap<u16, ServiceHealthCheck>,
}

impl State {
    fn is_well(&self) -> bool {
        self.changing.is_none_or(|since| since.elapsed() < CHANGE_MAX)
    }

    /// The status, the body and additional headers.
    fn answer(&self, path: &str, port: u16) -> (u16, String, String) {
        let is_well = self.is_well();
        let status = |is_well| if is_well { 200 } else { 503 };
        if let Some(ServiceHealthCheck { namespace, name, n_local }) = self.checks.get(&port) {
            let body = json!({
                "service": {"namespace": namespace, "name": name},
                "localEndpoints": n_local, "serviceProxyHealthy": is_well,
            });
            let weight = format!("X-Load-Balancing-Endpoint-Weight: {n_local}\r\n");
            return (status(is_well && *n_local > 0), body.to_string(), weight);
        }
        let now = Timestamp::now();
        let updated = if is_well { Some(now) } else { self.changed };
        let mut body = json!({
            "lastUpdated": updated.map(rfc3339), "currentTime": rfc3339(now), "healthy": is_well,
        });
        match path {
            "/healthz" if port == STATUS.port() => (200, "ok".to_owned(), String::new()),
            "/proxyMode" => (200, "nftables".to_owned(), String::new()),
            "/healthz" => {
                body["nodeEligible"] = self.is_member.into();
                (status(is_well && self.is_member), body.to_string(), String::new())
            }
            "/livez" => (status(is_well), body.to_string(), String::new()),
            _ => (404, "404 page not found\n".to_owned(), String::new()),
        }
    }
}

impl ProxyHealthServer {
    /// If a port is taken, perhaps by a kube-proxy, that port is not served.
    pub async fn open(is_dual_stack: bool) -> ProxyHealthServer {
        let health = ProxyHealthServer { state: Arc::default(), ports: Mutex::default(), is_dual_stack };
        for address in [HEALTH, STATUS] {
            if let Err(error) = health.listen(address).await {
                tracing::info!(%address, %error, "cannot listen for service proxy health checks");
            }
        }
        health
    }

    async fn listen(&self, mut address: SocketAddr) -> io::Result<AbortHandle> {
        if self.is_dual_stack && address.ip().is_unspecified() {
            address.set_ip(Ipv6Addr::UNSPECIFIED.into());
        }
        let listener = TcpListener::bind(address).await?;
        Ok(task::essential_until_done("proxy health listener", serve(listener, self.state.clone())).abort_handle())
    }

    pub fn begins_to_change(&self) {
        lock(&self.state).changing.get_or_insert_with(Instant::now);
    }

    /// The data path has been applied.
    pub async fn has_changed(&self, is_member: bool, checks: BTreeMap<u16, ServiceHealthCheck>) {
        let (new, gone) = {
            let mut ports = lock(&self.ports);
            let gone: Vec<AbortHandle> =
                ports.extract_if(.., |port, _| !checks.contains_key(port)).map(|(_, task)| task).collect();
            (checks.keys().filter(|port| !ports.contains_key(port)).copied().collect::<Vec<_>>(), gone)
        };
        gone.iter().for_each(AbortHandle::abort);
        *lock(&self.state) = State { changing: None, changed: Some(Timestamp::now()), is_member, checks };
        for port in new {
            match self.listen((Ipv4Addr::UNSPECIFIED, port).into()).await {
                Ok(task) => drop(lock(&self.ports).insert(port, task)),
                Err(error) => tracing::warn!(port, %error, "cannot listen on the healthCheckNodePort of a Service"),
            }
        }
    }
}

async fn serve(listener: TcpListener, state: Arc<Mutex<State>>) {
    let room = Arc::new(Semaphore::new(QUESTIONS_MAX));
    let port = listener.local_addr().map_or(0, |address| address.port());
    loop {
        let Ok(place) = room.clone().acquire_owned().await else { return };
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(REST).await;
            continue;
        };
        let state = state.clone();
        task::isolated("proxy health check", async move {
            let _ = tokio::time::timeout(QUESTION_MAX, answer(stream, port, &state)).await;
            drop(place);
        });
    }
}

/// Answers one HTTP/1 request, and closes the connection.
async fn answer(mut stream: TcpStream, port: u16, state: &Mutex<State>) -> io::Result<()> {
    let mut head = Vec::new();
    while !head.windows(4).any(|end| end == b"\r\n\r\n") {
        if head.len() >= QUESTION_BYTES_MAX || stream.read_buf(&mut head).await? == 0 {
            return Ok(());
        }
    }
    let head = String::from_utf8_lossy(&head);
    let mut words = head.split(' ');
    let (method, path) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
    let path = path.split('?').next().unwrap_or_default();
    let (status, body, more) = lock(state).answer(path, port);
    let reason = match status {
        200 => "OK",
        404 => "Not Found",
        _ => "Service Unavailable",
    };
    let kind = if body.starts_with('{') { "application/json" } else { "text/plain; charset=utf-8" };
    let answer = format!(
        "HTTP/1.1 {status} {reason}\r\nContent-Type: {kind}\r\nX-Content-Type-Options: nosniff\r\n{more}\
         Content-Length: {}\r\nConnection: close\r\n\r\n{}",
        body.len(),
        if method == "HEAD" { "" } else { &body },
    );
    stream.write_all(answer.as_bytes()).await?;
    stream.shutdown().await
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn check(n_local: usize) -> ServiceHealthCheck {
        ServiceHealthCheck { namespace: "d".into(), name: "web".into(), n_local }
    }

    async fn asked(port: u16, path: &str) -> Option<(String, String)> {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.ok()?;
        stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: test\r\n\r\n").as_bytes()).await.ok()?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.ok()?;
        let (head, body) = answer.split_once("\r\n\r\n")?;
        Some((head.to_owned(), body.to_owned()))
    }

    #[tokio::test]
    async fn a_load_balancer_hears_whether_there_are_pods() {
        // Stays bound without listening, so that no other test gets the port.
        let reservation = tokio::net::TcpSocket::new_v4().unwrap();
        reservation.set_reuseaddr(true).unwrap();
        reservation.bind((Ipv4Addr::UNSPECIFIED, 0).into()).unwrap();
        let free = reservation.local_addr().unwrap().port();
        let health = ProxyHealthServer { state: Arc::default(), ports: Mutex::default(), is_dual_stack: false };
        health.has_changed(true, BTreeMap::from([(free, check(2))])).await;
        let (head, body) = asked(free, "/").await.unwrap();
        assert!(head.starts_with("HTTP/1.1 200 OK") && head.contains("X-Load-Balancing-Endpoint-Weight: 2"), "{head}");
        let body: Value = serde_json::from_str(&body).unwrap();
        assert_eq!(
            body,
            json!({"service": {"namespace": "d", "name": "web"}, "localEndpoints": 2, "serviceProxyHealthy": true})
        );
        health.has_changed(true, BTreeMap::from([(free, check(0))])).await;
        assert!(asked(free, "/healthz").await.unwrap().0.starts_with("HTTP/1.1 503 "));
        health.has_changed(true, BTreeMap::new()).await;
        while asked(free, "/").await.is_some() {
            tokio::task::yield_now().await;
        }
    }

    #[test]
    fn a_node_is_well_while_it_keeps_up_and_belongs_to_the_cluster() {
        let mut state = State { is_member: true, ..State::default() };
        let told = |state: &State, path: &str| state.answer(path, HEALTH.port()).0;
        assert_eq!([told(&state, "/healthz"), told(&state, "/livez"), told(&state, "/x")], [200, 200, 404]);
        assert_eq!(state.answer("/proxyMode", STATUS.port()).1, "nftables");
        state.is_member = false;
        assert_eq!([told(&state, "/healthz"), told(&state, "/livez")], [503, 200]);
        state.changing = Instant::now().checked_sub(CHANGE_MAX);
        assert_eq!([told(&state, "/healthz"), told(&state, "/livez")], [503, 503]);
    }
}
